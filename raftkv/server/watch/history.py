"""Reads past changes for watches that are catching up, and limits the rate at which they are delivered.

A watch is *unsynced* while it is behind the current revision, because it started in the past or its client was slow.
The *hub* (`WatchHub`) owns all watches of a node. It uses this module to bring unsynced watches up to date.

A *chunk* is the unit of reading: a run of consecutive revisions, read once for all the watches that it reaches.
A revision that is too large for a chunk is *packed*: its events are encoded at once, and kept in no other form.
A *slice* is the unit of rate limiting: the work of reading and delivering about `SLICE_BYTES` of changes.

Sending a thousand clients their whole backlog at once would delay puts. So while the node is *busy* with writes, it
pauses after each slice. It is busy while a write is in flight, and afterwards for a time that grows with the number of
recent writes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from raftkv.common.unreadable import Unreadable
from raftkv.server.watch.change import PackedChanges, WatchChange
from raftkv.server.watch.matcher import Matcher
from raftkv.state.layout.keys import CHANGE_ID
from raftkv.state.reading.key_history import SeekCost
from raftkv.state.steps import TooMuchWork

if TYPE_CHECKING:
    from raftkv.server.watch.hub import Watcher
    from raftkv.state.reading.mvcc import Reader

LOOP_REVISIONS_MAX = 64
"""The maximum number of revisions in a chunk read on the event loop. Reading them takes about half a millisecond."""

THREAD_REVISIONS_MAX = 4096
"""The maximum number of revisions in a chunk that is read in a thread."""

REVISIONS_PER_LOOKUP = 64
"""The number of revisions whose scan costs about as much as looking up the history of one key.

The watched keys are looked up one by one only if that saves scanning at least this many revisions per key.
"""

CHUNK_BYTES_MAX = 64 * 1024
"""A chunk of history (a run of revisions read together) is full once its changes to watched keys exceed this size."""

LOOP_COST_MAX = 1_000
THREAD_COST_MAX = 20_000
"""The maximum work for reading one chunk of history on the event loop (`LOOP_COST_MAX`) or in a thread
(`THREAD_COST_MAX`). One unit is about one small key; see `raftkv.state.steps`.
"""
PACKED_BYTES_MAX = 16 << 20
"""The limit on the total size of the events that one read of a very large revision collects for its watches.

The events of the first watch do not count. A watch whose events do not fit waits for a later read.
"""

CHUNK_WATCHES_MAX = 1_024
"""The maximum number of watches that are served by one read of the history."""

READ_COST_BYTES = 8 * 1024
"""Reading a chunk counts as delivering this many bytes, so a read is rate-limited even if it finds no changes."""
WATCH_COST_BYTES = 16
"""The bytes that each watch adds to `READ_COST_BYTES`, the rate-limiting cost of reading a chunk for a group of
watches.
"""

SHARED_BYTES_PER_COST = 16
EVENT_COST_BYTES = 16
"""The fixed rate-limiting cost, in bytes, of delivering an event that was already read and encoded for another watch.

Such an event also costs its size divided by `SHARED_BYTES_PER_COST`.
"""

SLICE_BYTES = 64 * 1024
"""The amount of history that is delivered between two pauses, which is called a *slice*.

That much data fills four watch responses, and takes about a millisecond to build and send.
"""

PAUSE_S = 0.010
"""The pause after each `SLICE_BYTES` of history while writes are arriving. It caps the reading of events
at 6.5 MB/s.
"""
PAUSE_HALVES_EVERY_S = 120.0
"""The interval at which the rate limiter's pause (`PAUSE_S`) halves, for as long as any watch is still catching up.

With a fixed pause, the catch-up rate would stay capped, and even a fast client would never catch up if writes arrived
faster than that cap.
"""

BUSY_PER_WRITE_S = 0.01
"""Each applied write extends the rate limiting by this time.

From 100 writes a second on, the rate limiting therefore never ends, but a trickle leaves most of the time unlimited.
"""
BUSY_AFTER_WRITE_S = 0.25
"""Rate limiting stays in effect for at most this long after the last write."""


class HistoryPacer:
    """Rate-limits the delivery of past changes to watches, by deciding when to pause and for how long.

    Events that several watches share cost less than other events, so the total rate can reach about 100 MB/s if many
    watches receive the same events.
    """

    def __init__(self, time: Callable[[], float], has_writes_in_flight: Callable[[], bool]) -> None:
        self._time = time
        self._has_writes_in_flight = has_writes_in_flight
        self._busy_until = 0.0
        self._paused_until = 0.0
        # The time since which there have always been watches that are catching up, or infinity while there are none.
        self._unsynced_since = float("inf")
        # The cost, in bytes, of the work since the last pause. A pause starts when this cost reaches `SLICE_BYTES`.
        self._slice_bytes = 0
        # The bytes delivered since the last `end_step`. Events that several watches share count at their full size for
        # each watch.
        self._step_bytes = 0

    def set_any_unsynced(self, any_unsynced: bool) -> None:
        """Record whether there are unsynced watches now."""
        self._unsynced_since = min(self._unsynced_since, self._time()) if any_unsynced else float("inf")

    def on_writes(self, count: int) -> None:
        """Record that the node has applied `count` writes."""
        now = self._time()
        self._busy_until = min(max(self._busy_until, now) + count * BUSY_PER_WRITE_S, now + BUSY_AFTER_WRITE_S)

    def count_delivered(self, size: int) -> None:
        """Count `size` bytes as delivered."""
        self._slice_bytes += size
        self._step_bytes += size

    def count_shared(self, size: int, events: int) -> None:
        """Count the delivery of events that were already read and encoded for another watch, at a reduced cost."""
        self._slice_bytes += min(size, size // SHARED_BYTES_PER_COST + events * EVENT_COST_BYTES)
        self._step_bytes += size

    def step_is_full(self) -> bool:
        """Return whether the hub has delivered enough for one event-loop iteration, and must let other work run.

        That work includes the writers that drain the watches' buffers.
        """
        return max(self._slice_bytes, self._step_bytes) >= SLICE_BYTES

    def end_step(self) -> None:
        """Start a pause if the deliveries since the last pause have cost `SLICE_BYTES` or more.

        The hub calls this after each *step*, a batch of deliveries.
        """
        self._step_bytes = 0
        if self._slice_bytes >= SLICE_BYTES:
            now = self._time()
            halvings = max(0.0, now - self._unsynced_since) / PAUSE_HALVES_EVERY_S
            # After two days with unsynced watches, `factor` harmlessly underflows to 0. Do not write
            # `1 / 2.0**halvings`, which would raise OverflowError.
            factor = 0.5**halvings
            self._paused_until = now + self._slice_bytes / SLICE_BYTES * PAUSE_S * factor
            self._slice_bytes = 0

    def pause_s(self) -> float:
        """Return the number of seconds to wait before delivering more history."""
        now = self._time()
        # The rate of writes alone would miss a writer that is slow only because of its disk, or of this catching up.
        is_busy = now < self._busy_until or self._has_writes_in_flight()
        return max(0.0, self._paused_until - now) if is_busy else 0.0


Shape = tuple[bytes, bytes | None, bool, bool, bool]
"""The range and options of a watch: (key, stop, prev_kv, no_put, no_delete). Watches with the same shape get the same
events.
"""


def _shape_of(watch: Watcher) -> Shape:
    return watch.key, watch.stop, watch.prev_kv, watch.no_put, watch.no_delete


class HistoryChunk(NamedTuple):
    """The changes to watched keys within a run of consecutive revisions."""

    last_revision: int
    """The last revision that was read, whether or not it had matching changes."""
    changes: dict[tuple[bytes, bytes | None], list[WatchChange]]
    """The changes for each watched (key, stop) range, in revision order. `stop` is the exclusive end, or None for no
    upper bound."""
    packed: dict[Shape, list[WatchChange] | None] | None = None
    """The encoded events for each `Shape` of watch, if the chunk is one very large revision. `changes` is then empty.

    A value of None means that the events for that shape exceed the size limit of a response.
    """
    size: int = 0
    """The approximate total size of the chunk's events in bytes. An event that several watches share
    is counted once.
    """

    def covers(self, watch: Watcher) -> bool:
        """Return whether the chunk contains the next revision that `watch` needs.

        Unless the chunk is one very large revision (`packed`), `watch` must be one of the watches for which the chunk
        was read.
        """
        if self.packed is None:
            return watch.next_revision <= self.last_revision
        return _shape_of(watch) in self.packed and watch.next_revision == self.last_revision

    def is_too_large_for(self, watch: Watcher, bytes_max: int) -> bool:
        if self.packed is None:
            return False
        changes = self.packed[_shape_of(watch)]
        return changes is None or sum([len(change.encoded(watch.prev_kv)) for change in changes]) > bytes_max

    def candidates_for(self, watch: Watcher) -> int:
        """Return how many changes `changes_for` has to look at."""
        return len(self.changes.get((watch.key, watch.stop), ()))

    def changes_for(self, watch: Watcher) -> list[WatchChange]:
        """Return the changes in the watch's range that pass its filters and have not been delivered to it yet."""
        if self.packed is not None:
            return self.packed[_shape_of(watch)] or []
        changes = self.changes.get((watch.key, watch.stop), ())
        return [change for change in changes if change.revision >= watch.next_revision and watch.wants(change.event)]


class ChunkPlan:
    """Describes the chunk to read for a group of watches.

    `read` may run in a thread, so it uses no data that the event loop changes.
    """

    __slots__ = (
        "_first_watches",
        "_matcher",
        "_needed_from",
        "_prev_kv",
        "_revision_bytes_max",
        "_revisions_max",
        "_seek_cost",
        "first_revision",
        "watches",
    )

    def __init__(
        self,
        watches: Sequence[Watcher],
        revisions_max: int,
        revision_bytes_max: int = 1 << 30,
        seek_cost: SeekCost | None = None,
    ) -> None:
        # The first revision to read.
        self.first_revision = min(watch.next_revision for watch in watches)
        self.watches = watches
        newest_first = sorted(watches, key=attrgetter("next_revision"), reverse=True)
        oldest_per_range = {(watch.key, watch.stop): watch for watch in newest_first}.values()
        # The matcher finds the watched ranges that contain a given key.
        self._matcher = Matcher(oldest_per_range)
        self._needed_from = {watch: watch.next_revision for watch in oldest_per_range}
        self._prev_kv = any(watch.prev_kv for watch in watches)
        self._revisions_max = revisions_max
        self._revision_bytes_max = revision_bytes_max
        self._seek_cost = seek_cost
        self._first_watches = [watch for watch in watches if watch.next_revision == self.first_revision]

    def read(self, reader: Reader) -> HistoryChunk:
        """Read the chunk from `reader`, a view of the key space at one moment."""
        try:
            return self.read_small(reader, THREAD_COST_MAX)
        except TooMuchWork:
            return self._pack_first_revision(reader)

    def read_small(self, reader: Reader, cost_max: int) -> HistoryChunk:
        """Read the chunk as `read` does, but raise `TooMuchWork` if its first revision alone costs more than
        `cost_max`.
        """
        match = self._matcher.match
        is_watched = self._matcher.watched_predicate()
        changes: dict[tuple[bytes, bytes | None], list[WatchChange]] = {}
        remaining_revisions = self._revisions_max
        matched_bytes = matched_count = last_revision = 0
        try:
            for last_revision, events in reader.changes(
                self.first_revision,
                remaining_revisions,
                prev_kv=self._prev_kv,
                key_filter=is_watched,
                cost_max=cost_max / self._matcher.lookup_cost,
                keys=self._keys_to_look_up(reader),
                seek_cost=self._seek_cost,
            ):
                for event in events:
                    change = WatchChange(last_revision, event)
                    is_needed = False
                    for watch in match(event.kv.key):
                        if last_revision >= self._needed_from[watch]:
                            changes.setdefault((watch.key, watch.stop), []).append(change)
                            is_needed = True
                    if is_needed:
                        matched_bytes += len(event.kv.key) + len(event.kv.value) + len(event.prev_kv.value)
                        matched_count += 1
                remaining_revisions -= 1
                if not remaining_revisions or matched_bytes > CHUNK_BYTES_MAX:
                    break
            else:
                last_revision = reader.revision
        except TooMuchWork, Unreadable:
            if not last_revision:
                raise
        return HistoryChunk(last_revision, changes, size=matched_bytes + matched_count * EVENT_COST_BYTES)

    def _keys_to_look_up(self, reader: Reader) -> list[bytes]:
        """Return the watched keys, if looking up the history of each key may be cheaper than scanning all changes.

        Otherwise, or if any watch covers more than a single key, return an empty list.
        """
        watches = self._needed_from
        revisions = reader.revision - self.first_revision
        if len(watches) * REVISIONS_PER_LOOKUP > min(revisions, THREAD_REVISIONS_MAX):
            return []
        return [each.key for each in watches] if all(each.stop == each.key + b"\0" for each in watches) else []

    def _pack_first_revision(self, reader: Reader) -> HistoryChunk:
        revision = self.first_revision
        watches = list({_shape_of(watch): watch for watch in self._first_watches}.values())
        first_watch = watches[0]
        matcher = Matcher(watches)
        packs = {watch: _Pack(revision) for watch in watches}
        shared_bytes = 0
        for change_id, record, key in reader.changed_keys(revision, revision):
            if not (matches := matcher.match(key)):
                continue
            prev_kv = any(watch.prev_kv for watch in matches)
            change = WatchChange(revision, reader.event(revision, CHANGE_ID.unpack(change_id)[1], record, key, prev_kv))
            for watch in [watch for watch in matches if watch.wants(change.event)]:
                encoded = change.encoded(watch.prev_kv)
                packs[watch].add(encoded)
                if watch is first_watch:
                    if packs[watch].size > self._revision_bytes_max:
                        return HistoryChunk(revision, {}, {_shape_of(watch): None})
                elif (shared_bytes := shared_bytes + len(encoded)) > PACKED_BYTES_MAX:
                    shared_bytes -= packs.pop(watch).size
                    matcher.discard(watch)
        size = sum(pack.size for pack in packs.values())
        return HistoryChunk(revision, {}, {_shape_of(watch): pack.finish() for watch, pack in packs.items()}, size)


class _Pack:
    """Collects the encoded events of one very large revision, for the watches that have the same range and options."""

    def __init__(self, revision: int) -> None:
        self.size = 0
        self._revision = revision
        self._changes: list[WatchChange] = []
        self._rest = bytearray()

    def add(self, encoded: bytes) -> None:
        self._rest += encoded
        self.size += len(encoded)
        if len(self._rest) >= CHUNK_BYTES_MAX:
            self.finish()

    def finish(self) -> list[WatchChange]:
        if self._rest:
            self._changes.append(PackedChanges(self._revision, bytes(self._rest)))
            self._rest.clear()
        return self._changes


class ChunkDelivery:
    """A chunk that is being delivered, and the watches that are still waiting for their changes from it."""

    __slots__ = ("chunk", "unpaid_bytes", "waiting_watches", "watches")

    def __init__(self, watches: Sequence[Watcher], chunk: HistoryChunk) -> None:
        self.chunk = chunk
        # The bytes of the chunk that the rate limiter (`HistoryPacer`) has yet to count at full cost. Further
        # deliveries of the chunk count at a reduced cost.
        self.unpaid_bytes = chunk.size
        self.watches = watches
        self.waiting_watches = deque(watches)
