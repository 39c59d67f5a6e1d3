"""Reads past changes for watches that are catching up, and limits the rate at which they are delivered.

A watch is *unsynced* while it is behind the current revision, because it started in the past or its client was slow.
The *hub* (`WatchHub`) owns all watches of a node. It uses this module to bring unsynced watches up to date.

A *chunk* is the unit of reading: a run of consecutive revisions, read once for a group of watches at similar revisions.
A *slice* is the unit of rate limiting: about `SLICE_BYTES` of delivered changes.

Sending a thousand clients their whole backlog at once would delay puts. So while the node is receiving writes, it
pauses after each slice. The hub serves unsynced watches round-robin, but for every second chunk it prefers a watch
that has nearly caught up. A short backlog thus clears quickly, even if many other watches are far behind.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.server.watch.change import WatchChange
from raftkv.server.watch.matcher import Matcher

if TYPE_CHECKING:
    from raftkv.server.watch.hub import Watcher
    from raftkv.state.mvcc import Reader

LOOP_REVISIONS_MAX = 64
"""The maximum number of revisions in a chunk read on the event loop. Reading them takes about half a millisecond."""

THREAD_REVISIONS_MAX = 4096
"""The maximum number of revisions in a chunk that is read in a thread."""

CHUNK_BYTES_MAX = 64 * 1024
"""A chunk is full once its changes to watched keys exceed this size."""

CHUNK_WATCHES_MAX = 1_024
"""The maximum number of watches that share one chunk."""

READ_COST_BYTES = 8 * 1024
"""Reading a chunk counts as delivering this many bytes, so a read is rate-limited even if it finds no changes."""

SLICE_BYTES = 64 * 1024
"""The size of a slice. That much data fills four watch responses, and takes about a millisecond to build and send."""

PAUSE_S = 0.010
"""The pause after each slice while writes are arriving. It caps the total catch-up rate at 6.5 MB/s."""
PAUSE_HALVES_EVERY_S = 120.0
"""While any watch remains unsynced, the pause halves each time this many seconds pass. With a fixed pause, the
catch-up rate would stay capped, and even a fast client would never catch up if writes arrived faster than that cap."""

BUSY_AFTER_WRITE_S = 0.25
"""Rate limiting stays in effect for this long after the last write."""


class HistoryPacer:
    """Rate-limits the delivery of history, by deciding when a slice is full and when the next one may start."""

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._busy_until = 0.0
        self._paused_until = 0.0
        self._unsynced_since = float("inf")  # infinite while there are no unsynced watches
        self._slice_bytes = 0  # bytes delivered in the current slice

    def set_any_unsynced(self, any_unsynced: bool) -> None:
        """Record whether there are unsynced watches now."""
        self._unsynced_since = min(self._unsynced_since, self._time()) if any_unsynced else float("inf")

    def on_write(self) -> None:
        """Record that the node has applied a write."""
        self._busy_until = self._time() + BUSY_AFTER_WRITE_S

    def count_delivered(self, size: int) -> None:
        """Count `size` bytes as delivered."""
        self._slice_bytes += size

    def slice_is_full(self) -> bool:
        """Return whether a whole slice was delivered."""
        return self._slice_bytes >= SLICE_BYTES

    def end_step(self) -> None:
        """Start a pause if the current slice is full. The hub calls this after each *step*, a batch of deliveries."""
        if self.slice_is_full():
            now = self._time()
            halvings = max(0.0, now - self._unsynced_since) / PAUSE_HALVES_EVERY_S
            # After two days with unsynced watches, `factor` harmlessly underflows to 0. Do not write
            # `1 / 2.0**halvings`, which would raise OverflowError.
            factor = 0.5**halvings
            self._paused_until = now + self._slice_bytes / SLICE_BYTES * PAUSE_S * factor
            self._slice_bytes = 0

    def pause_s(self) -> float:
        """Return the number of seconds to wait before the next slice."""
        now = self._time()
        return max(0.0, self._paused_until - now) if now < self._busy_until else 0.0


class HistoryChunk(NamedTuple):
    """The changes to watched keys within a run of consecutive revisions."""

    last_revision: int  # the last revision that was read, whether or not it had matching changes
    changes: dict[tuple[bytes, bytes | None], list[WatchChange]]
    """The changes for each watched (key, stop) range, in revision order. `stop` is the exclusive end, or None for no
    upper bound."""

    def changes_for(self, watch: Watcher) -> list[WatchChange]:
        """Return the changes in the watch's range that pass its filters and have not been delivered to it yet."""
        changes = self.changes.get((watch.key, watch.stop), ())
        return [change for change in changes if change.revision >= watch.next_revision and watch.wants(change.event)]


class ChunkPlan:
    """Describes the chunk to read for a group of watches.

    `read` may run in a thread, so it uses no data that the event loop changes.
    """

    __slots__ = ("_matcher", "_prev_kv", "_revisions_max", "first_revision", "watches")

    def __init__(self, watches: Sequence[Watcher], revisions_max: int) -> None:
        self.first_revision = min(watch.next_revision for watch in watches)  # the first revision to read
        self.watches = watches
        one_watch_per_range = {(watch.key, watch.stop): watch for watch in watches}
        self._matcher = Matcher(one_watch_per_range.values())  # finds the ranges that contain a given key
        self._prev_kv = any(watch.prev_kv for watch in watches)
        self._revisions_max = revisions_max

    def read(self, reader: Reader) -> HistoryChunk:
        """Read the chunk from `reader`, a view of the key space at one moment."""
        match, is_watched = self._matcher.match, self._matcher.watched_predicate()
        changes: dict[tuple[bytes, bytes | None], list[WatchChange]] = {}
        remaining_revisions = self._revisions_max
        matched_bytes = 0
        for revision, events in reader.changes(
            self.first_revision, remaining_revisions, prev_kv=self._prev_kv, key_filter=is_watched
        ):
            for event in events:
                change = WatchChange(revision, event)
                for watch in match(event.kv.key):
                    changes.setdefault((watch.key, watch.stop), []).append(change)
                matched_bytes += len(event.kv.key) + len(event.kv.value) + len(event.prev_kv.value)
            remaining_revisions -= 1
            if not remaining_revisions or matched_bytes > CHUNK_BYTES_MAX:
                return HistoryChunk(revision, changes)
        return HistoryChunk(reader.revision, changes)


class ChunkDelivery:
    """A chunk that is being delivered, and the watches that are still waiting for their changes from it."""

    __slots__ = ("chunk", "waiting_watches")

    def __init__(self, plan: ChunkPlan, chunk: HistoryChunk) -> None:
        self.chunk = chunk
        self.waiting_watches = deque(plan.watches)
