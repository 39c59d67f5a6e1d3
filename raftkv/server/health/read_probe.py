"""Checks that this node can really serve requests, by issuing a linearizable read about once a second.

A node may receive the leader's heartbeats but be unable to send to the leader. Or it may reach the leader but never
receive its missing entries. In both cases the node appears healthy, yet every request times out. Only a completed read
proves that neither problem exists. The probe repeats these steps:

1. Pause for `PAUSE_S`, and then start a read.
2. Wait until the leader returns a read index.
3. Wait until this node has applied the log up to that index.

The node drives these steps by calling `ReadProbe.update` periodically. A read is not charged for time in which this
process was suspended or blocked, or was applying one large command.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.raft.types import Index, NodeId
from raftkv.server.health.verdict import BEHIND, NO_QUORUM, UNREACHABLE
from raftkv.server.pending_requests import Waiter
from raftkv.server.settings.config import NodeConfig
from raftkv.server.tasks import Clock

PAUSE_S: Final = 1.0
"""The pause between two reads."""
STALL_S: Final = 2.0
STALL_ELECTION_TIMEOUTS: Final = 5
"""The probe reports a problem after max(STALL_S, STALL_ELECTION_TIMEOUTS * election timeout) seconds
without progress."""
UPDATE_GAP_MAX_S: Final = 0.2
"""A long gap between two `update` calls means that the process was not running. So when the probe measures a read,
each gap counts for at most max(UPDATE_GAP_MAX_S, 2 * update interval) seconds."""
LAG_FRACTION: Final = 0.5
"""A follower counts as lagging if a read waits this fraction of `stall_timeout_s` for entries to reach the follower's
disk. A majority already has those entries, so this test identifies a slow follower even if the whole cluster is slow.
"""
DEPOSED_S: Final = 0.3
"""The time within which a former leader must get a read index from the new leader, or the election timeout if that is
longer. The limit is short because the node may have lost its leadership when its messages stopped reaching the others.
"""


def stall_timeout_s(config: NodeConfig) -> float:
    """Return the number of seconds without progress after which a node reports a problem."""
    return max(STALL_S, STALL_ELECTION_TIMEOUTS * config.election_ms / 1000)


class ReadProbe:
    """Issues the probe reads, and receives their results through the future-like `Waiter` interface."""

    def __init__(
        self,
        config: NodeConfig,
        node_id: NodeId,
        read: Callable[[Waiter], None],
        update_interval_s: float,
        clock: Clock,
    ) -> None:
        """
        Args:
            config: provides the election and request timeouts.
            node_id: this node.
            read: starts a linearizable read; the waiter gets its result.
            update_interval_s: how often `update` is called.
        """
        self._clock = clock
        self._node_id = node_id
        self._start_read = read
        self._update_gap_max_s = max(UPDATE_GAP_MAX_S, 2 * update_interval_s)
        self._stall_timeout_s = stall_timeout_s(config)
        self._lag_timeout_s = LAG_FRACTION * self._stall_timeout_s
        self._deposed_timeout_s = max(DEPOSED_S, config.election_ms / 1000)
        # Once a read has its read index, a total duration above this timeout is reported as a problem, even if the node
        # keeps applying entries.
        self._total_timeout_s = max(self._stall_timeout_s, config.request_timeout_s)
        self._updated_at = self._clock()
        self._is_reading = False
        # The duration of the current read or pause.
        self._elapsed_s = 0.0
        # The time since the current read last made progress.
        self._stalled_s = 0.0
        # `_progress` is (leader, applied index), and a change of either counts as progress. Until the leader has
        # returned the read index, applying entries does not advance the read, so -1 stands in for the applied index.
        self._progress: tuple[NodeId, Index] = (0, 0)
        # The applied index at the last `update`.
        self._applied: Index = 0
        # The time for which the current read has waited for entries to reach this node's disk.
        self._lagged_s = 0.0
        # This flag is set if this node has been the leader since the last completed read.
        self._has_led = False
        self.passed_s = 0.0
        """The time between the last two calls of `update`. It is capped, so that it omits most of a suspension."""
        self.is_excused = False
        """Whether the node is still applying the same batch of entries as at the previous `update`. Once a read has its
        read index, that time does not count toward the read's timeouts.
        """
        self.reason = ""
        """The reason why requests are not completing, or "" if they are."""
        self.delay = ""
        """The reason why this follower is slower to serve clients than other nodes, or "" if it is not. This is an
        earlier warning than `reason`.
        """

    def update(
        self,
        leader: NodeId,
        applied: Index,
        read_index: Index,
        is_applying: bool = False,
        *,
        lacks_entries: bool = False,
    ) -> None:
        """Start a read if one is due, or set `reason` if the read in flight is taking too long.

        Args:
            leader: the leader that this node knows, or 0.
            applied: the index up to which this node has applied the log.
            read_index: the read index of the read in flight, or 0 if the leader has not returned it yet.
            is_applying: whether the node is in the middle of a batch of entries.
            lacks_entries: whether the log on this node's disk ends before `read_index`.
        """
        self.is_excused = is_applying and applied == self._applied
        self._applied = applied
        now = self._clock()
        self.passed_s = min(now - self._updated_at, self._update_gap_max_s)
        # The pause between two reads counts with its real duration, not the capped `passed_s`, because an idle node
        # calls `update` less often.
        waited_s = self.passed_s if self._is_reading else now - self._updated_at
        self._updated_at = now
        if leader == self._node_id:
            self._has_led = True
            self.delay = ""
        follows = leader not in (0, self._node_id)
        is_deposed = follows and self._has_led
        if self.is_excused and read_index:
            return
        self._elapsed_s += waited_s
        self._stalled_s += waited_s
        if not self._is_reading:
            if self._elapsed_s >= PAUSE_S or is_deposed or self.delay:
                self._is_reading = True
                self._elapsed_s = self._stalled_s = 0.0
                self._start_read(self)
            return
        if not leader:
            # Do not time the read while there is no leader. The module `serving_status` reports that problem.
            self._elapsed_s = self._stalled_s = 0.0
            return
        progress = (leader, applied if read_index else -1)
        if progress != self._progress:
            self._progress = progress
            self._stalled_s = 0.0
        if follows and lacks_entries:
            self._lagged_s += waited_s
            if self._lagged_s >= self._lag_timeout_s:
                self.delay = BEHIND
        elif is_deposed and not read_index and self._stalled_s >= self._deposed_timeout_s:
            self.delay = UNREACHABLE
        if read_index and (self._stalled_s >= self._stall_timeout_s or self._elapsed_s >= self._total_timeout_s):
            self.reason = BEHIND
        elif not read_index and self._stalled_s >= self._stall_timeout_s:
            self.reason = NO_QUORUM if leader == self._node_id else UNREACHABLE

    # The methods of a `Waiter`.

    def done(self) -> bool:
        """Return False, because the probe never gives up on its read."""
        return False

    def set_result(self, _: object, /) -> None:
        """Record that the read has completed, which shows that the node can serve requests."""
        # A follower that has lagged stays unready until one of its reads completes with little lag.
        if self._lagged_s < self._lag_timeout_s / 2:
            self.delay = ""
        self._is_reading = self._has_led = False
        self._elapsed_s = self._stalled_s = self._lagged_s = 0.0
        self.reason = ""

    def set_exception(self, _: Exception, /) -> None:
        """Do nothing. This is never called, because the read has no deadline and cannot fail."""

    def cancel(self) -> None:
        """Do nothing. This is never called, because the read is never abandoned."""
