"""The leader's replication state for one follower. A follower is in one of three states:

PROBE: the leader does not know how far the logs match, so it sends one append at a time.
REPLICATE: the leader knows where the logs match and pipelines appends, so `next` runs ahead of `match`.
SNAPSHOT: the follower needs entries that are compacted, so the leader sends it a snapshot first.

    PROBE     -> REPLICATE   the follower accepts an append
    REPLICATE -> PROBE       the follower rejects an append or is unreachable
    PROBE     -> SNAPSHOT    the follower needs a compacted entry
    SNAPSHOT  -> PROBE       the snapshot transfer completes or fails

Invariant: 0 <= match < next.

See: Ongaro 3.5, 10.2.2; invariants R15 and D8 in docs/internals/invariants.md.
"""

from __future__ import annotations

import enum
from collections import deque

from raftkv.raft.types import UNKNOWN_DIRECTORY, Index


class ProgressState(enum.Enum):
    """How the leader sends entries to a follower. The docstring of this module explains the states."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Inflights:
    """The unacknowledged appends to one follower, in order of their last index."""

    __slots__ = ("_appends", "appends_max", "bytes", "bytes_max")

    def __init__(self, appends_max: int, bytes_max: int) -> None:
        self.appends_max = appends_max
        self.bytes_max = bytes_max
        # The last index and the size in bytes of each append.
        self._appends: deque[tuple[Index, int]] = deque()
        self.bytes = 0  # total size of _appends

    def __len__(self) -> int:
        return len(self._appends)

    @property
    def full(self) -> bool:
        """Whether the next append must wait."""
        return len(self._appends) >= self.appends_max or self.bytes >= self.bytes_max

    def add(self, last: Index, size: int) -> None:
        """Record a sent append of `size` bytes whose last entry has the index `last`."""
        assert len(self._appends) < self.appends_max, "too many appends in flight"
        self._appends.append((last, size))
        self.bytes += size

    def free_to(self, index: Index) -> None:
        """Release the appends covered by an acknowledgement of `index`."""
        appends = self._appends
        while appends and appends[0][0] <= index:
            _, size = appends.popleft()
            self.bytes -= size

    def clear(self) -> None:
        """Forget all appends."""
        self._appends.clear()
        self.bytes = 0


class Progress:
    """The replication state of one follower."""

    __slots__ = (
        "acked_since_heartbeat",
        "acked_token",
        "commit_sent",
        "commit_to_announce",
        "directory",
        "inflights",
        "last_reply_tick",
        "match",
        "next",
        "on_record",
        "paused",
        "pending_snapshot",
        "rejections_of_acked",
        "state",
        "wants_commit_notice",
    )

    def __init__(self, next_index: Index, tick: int, inflights: Inflights) -> None:
        self.state = ProgressState.PROBE
        # The last index known to be replicated on the follower's disk.
        self.match: Index = 0
        # The index of the next entry to send.
        self.next: Index = next_index
        # While this is True, the leader sends no appends until the follower replies.
        self.paused = False
        # The snapshot that is being sent reaches at least this index. It is 0 if no snapshot is being sent.
        self.pending_snapshot: Index = 0
        self.inflights = inflights
        # The tick of the follower's latest reply in this term.
        self.last_reply_tick = tick
        # True if the follower has acknowledged entries since its last heartbeat reply.
        self.acked_since_heartbeat = False
        # The greatest commit index sent to the follower.
        self.commit_sent: Index = 0
        # A commit index to announce once the entry at that index has been sent to the follower, or 0 if none.
        self.commit_to_announce: Index = 0
        # True if the follower has asked to be notified of each commit immediately.
        self.wants_commit_notice = False
        # The number of consecutive rejections of an index that the follower had already acknowledged.
        self.rejections_of_acked = 0
        # The sequence number of the latest heartbeat round to which the follower has replied.
        self.acked_token = 0
        # The identity of the follower's data directory.
        self.directory = UNKNOWN_DIRECTORY
        # True if the membership registers `directory` as this follower's data directory. Otherwise the follower's
        # acknowledgements do not count.
        self.on_record = True

    def become_probe(self) -> None:
        """Go back to probing for the last matching index. After a snapshot, start at the snapshot's last index."""
        if self.state is ProgressState.SNAPSHOT:
            self.next = max(self.match + 1, self.pending_snapshot + 1)
        else:
            self.next = self.match + 1
        self._enter_state(ProgressState.PROBE)

    def become_replicate(self) -> None:
        """Start pipelining appends after `match`."""
        self.next = self.match + 1
        self._enter_state(ProgressState.REPLICATE)

    def become_snapshot(self, index: Index) -> None:
        """Pause appends during a snapshot transfer. The snapshot reaches at least `index`."""
        self._enter_state(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.paused = True

    def _enter_state(self, state: ProgressState) -> None:
        self.state = state
        self.paused = False
        self.pending_snapshot = 0
        self.commit_sent = 0
        self.inflights.clear()

    def record_sent(self, last: Index, size: int) -> None:
        """Record that an append was sent.

        Args:
            last: the index of its last entry.
            size: the size of its entries; 0 if it has none.
        """
        if self.state is ProgressState.PROBE:
            self.paused = True
        elif size:
            assert last >= self.next
            self.next = last + 1
            self.inflights.add(last, size)
            self.paused = self.inflights.full

    def record_accepted(self, index: Index) -> bool:
        """Record an acknowledgement of all entries up to `index`. Return whether `match` advanced."""
        self.rejections_of_acked = 0
        if index <= self.match:
            return False
        self.match = index
        self.next = max(self.next, index + 1)
        self.inflights.free_to(index)
        self.paused = False
        return True

    def record_rejected(self, index: Index, match_hint: Index) -> bool:
        """Handle the rejection of an append. Return whether to probe again immediately.

        `match` never decreases, because acknowledged entries are on the follower's disk. (If a follower has lost its
        disk, the leader creates a new `Progress`; see `raftkv.raft.directories`.)

        Args:
            index: the `prev_index` of the rejected append.
            match_hint: the last index at which the logs can match, according to the follower.
        """
        if self.state is ProgressState.REPLICATE:
            # The follower may have restarted, or the reply may be stale. Probing is safe in both cases.
            self.become_probe()
            return True
        if self.state is ProgressState.SNAPSHOT or index != self.next - 1:
            # The rejection is not a response to the current probe, so ignore it.
            return False
        if self.next == self.match + 1:
            # The follower rejects an index that it has already acknowledged. Retrying immediately could loop forever.
            # So from the second rejection on, the follower stays `paused`, and each probe waits for a heartbeat reply.
            self.rejections_of_acked += 1
            if self.rejections_of_acked > 1:
                return False
        self.next = max(min(index, match_hint + 1), self.match + 1)
        self.paused = False
        return True
