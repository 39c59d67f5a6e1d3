"""Transfers leadership away from a node whose disk is steadily much slower than those of a majority.

A node applies only entries that are durable in its own log, so the leader's clients wait for its disk even if the
followers committed their writes long ago. A disk write of the leader is *late* if a majority of the voters completed it
earlier, on clearly faster disks. Once nearly all writes have been late for a few seconds, the leader transfers its
leadership to one of those voters.

The slowness may be caused by the leader's role, for example by a load that moves to whichever node leads. Each new
leader then becomes slow and transfers the leadership in turn. Once the leadership returns to a former leader whose disk
was fast while it was a follower, that node waits much longer before it transfers the leadership again.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from raftkv.raft import transfer
from raftkv.raft.disk_latencies import SLOW_WRITE_TICKS
from raftkv.raft.errors import InvalidTransferee
from raftkv.raft.quorum import quorum_size
from raftkv.raft.types import NodeId

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

STEADY_TIMEOUTS = 8
"""The leader's writes must lag behind those of a majority for this many election timeouts (3.2 s by default) before it
transfers the leadership. Each transfer doubles this time.
"""
DOUBLINGS_AFTER_CIRCLE = 10
"""The wait before a leadership transfer is doubled this many more times if the leadership has returned to this node and
its disk is slow again. The next transfer then needs two hours of slow writes, and months if the leadership returns in
the same way again.
"""
FORGET_TIMEOUTS = 1500
"""The wait before a leadership transfer returns to its initial length after this many election timeouts without a
series of slow writes: 10 minutes by default.
"""
SCORE_MIN = 3
"""The leader transfers its leadership only if `SlowLeader.score`, which counts its recent slow writes, is at least this
high.
"""
SCORE_MAX = 12
TIMELY_WEIGHT = 3
"""Each write that lags behind a majority adds 1 to `SlowLeader.score`, and any other write subtracts this much."""


class SlowLeader:
    """Tracks a leader's *late* writes, which a majority with clearly faster disks has completed before the leader.

    All times are in ticks.
    """

    __slots__ = (
        "_doublings",
        "_is_back",
        "_last_late_at",
        "_last_slow_at",
        "_late_since",
        "_raft",
        "_successor",
        "_write_ticks_then",
        "score",
    )

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.score = 0
        """A measure of how many recent writes lagged behind a majority. While it is 0, callers may skip `record_write`
        for writes that are not slow.
        """
        # The tick at which `score` last rose above 0.
        self._late_since = 0
        self._last_late_at = 0
        # The last tick at which a write lagged behind a majority and left `score` at `SCORE_MIN` or more.
        self._last_slow_at = 0
        self._doublings = 0
        # True if the leadership was transferred back to this node after its disk had been fast while it was a follower.
        self._is_back = False
        # The voter to which the next tick transfers the leadership, or 0 if none.
        self._successor: NodeId = 0
        # This disk's write latency when the node gave up the leadership. It is reset to 0 once the node leads again.
        self._write_ticks_then = 0

    def elected(self, *, by_transfer: bool) -> None:
        """Reset the tracking of slow writes, because this node has just become leader."""
        self._is_back = by_transfer and 2 * self._raft.disk_latencies.write_ticks < self._write_ticks_then
        self.score = self._successor = self._write_ticks_then = 0

    def record_write(self, duration_ticks: int) -> None:
        """Update `score` for a completed disk write. Call this before the log counts the write as durable."""
        raft = self._raft
        now = raft.now
        timeout_ticks = raft.config.election_ticks
        if now == self._last_late_at:
            # The previous write lagged behind a majority and completed in this same tick. This write shared its sync,
            # so do not count it again.
            return
        faster = raft.disk_latencies.voters_faster_than(duration_ticks) if duration_ticks >= SLOW_WRITE_TICKS else []
        if len(faster) < quorum_size(len(raft.conf.voters)):
            self.score = max(0, self.score - TIMELY_WEIGHT)
            return
        if now - self._last_late_at > FORGET_TIMEOUTS * timeout_ticks:
            self.score = 0
        if not self.score:
            self._late_since = now
        self._last_late_at = now
        self.score = min(SCORE_MAX, self.score + 1)
        if self.score >= SCORE_MIN:
            self._choose_successor(faster)

    def _choose_successor(self, faster: list[NodeId]) -> None:
        """Choose the next leader among the voters `faster`, if this leader's writes have been slow for long enough."""
        raft = self._raft
        steady_ticks = STEADY_TIMEOUTS * raft.config.election_ticks
        # If the writes became slow again soon after the leadership returned to this node, the leader's role causes the
        # slowness. Another transfer would not help, so wait much longer.
        if self._is_back and self._late_since - raft.leader_since < steady_ticks << self._doublings:
            self._doublings += DOUBLINGS_AFTER_CIRCLE
        if raft.now - self._last_slow_at > FORGET_TIMEOUTS * raft.config.election_ticks:
            self._doublings = 0
        self._is_back = False
        self._last_slow_at = raft.now
        # Skip voters whose disks are full, because they would transfer the leadership back.
        with_room = [peer for peer in faster if not raft.room.verdict_for(peer)]
        if with_room and raft.now - self._late_since >= steady_ticks << self._doublings:
            # `_doublings` grows with each attempt, so the attempt after a failed transfer tries another voter.
            self._successor = with_room[self._doublings % len(with_room)]

    def tick(self) -> None:
        """Start the leadership transfer if a successor has been chosen. Call this only on a leader."""
        if not self._successor:
            return
        raft = self._raft
        successor = self._successor
        self.score = self._successor = 0
        self._doublings += 1
        if not raft.lead_transferee:
            with contextlib.suppress(InvalidTransferee):
                transfer.start(raft, successor, "this node's disk is much slower than those of a majority")
                self._write_ticks_then = raft.disk_latencies.write_ticks
