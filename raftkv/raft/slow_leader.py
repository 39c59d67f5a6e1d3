"""Transfers leadership away from a node whose disk is steadily much slower than those of a majority.

A node applies only entries that are durable in its own log, so the leader's callers wait for its disk even if the
followers have long committed their writes. A write of the leader is *late* if a majority of the voters completed it
earlier, on clearly faster disks. Once nearly all writes have been late for a few seconds, one of them takes over.

The slowness may come with the role, for example from a load that follows the leader. Leadership then returns to a node
that was quick as a follower, and stays there.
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
"""Writes must be late for this many election timeouts: 3.2 s by default. Each transfer doubles the time."""
DOUBLINGS_AFTER_CIRCLE = 10
"""If leadership has gone round, the next attempt takes two hours of late writes, and the one after that, months."""
FORGET_TIMEOUTS = 1500
"""The doublings are forgotten after this many election timeouts without a run of late writes: 10 minutes by default."""
SCORE_MIN = 3
"""A transfer of the leadership needs this score."""
SCORE_MAX = 12
TIMELY_WEIGHT = 3
"""A late write adds 1 to the score, and any other write subtracts this much."""


class SlowLeader:
    """Tracks the late writes of one node. All times are in ticks."""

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
        """While this is 0, callers may skip `record_write` for writes that are not slow."""
        self._late_since = 0  # when the score rose above 0
        self._last_late_at = 0
        self._last_slow_at = 0  # when a late write last left the score at `SCORE_MIN` or more
        self._doublings = 0
        self._is_back = False  # leadership was handed back after this node had been quick as a follower
        self._successor: NodeId = 0  # takes over at the next tick
        self._write_ticks_then = 0  # this disk's latency when the node handed over; 0 once it leads again

    def elected(self, *, by_transfer: bool) -> None:
        """Begin a term as leader."""
        self._is_back = by_transfer and 2 * self._raft.disk_latencies.write_ticks < self._write_ticks_then
        self.score = self._successor = self._write_ticks_then = 0

    def record_write(self, duration_ticks: int) -> None:
        """Record a completed write, before the log counts it as durable."""
        raft = self._raft
        now = raft.now
        timeout_ticks = raft.config.election_ticks
        if now == self._last_late_at:
            return  # it shared the sync of the previous write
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
        """Choose one of the voters `faster`, if writes have been late for long enough."""
        raft = self._raft
        steady_ticks = STEADY_TIMEOUTS * raft.config.election_ticks
        # The role is to blame only if the slowness came back with it.
        if self._is_back and self._late_since - raft.leader_since < steady_ticks << self._doublings:
            self._doublings += DOUBLINGS_AFTER_CIRCLE
        if raft.now - self._last_slow_at > FORGET_TIMEOUTS * raft.config.election_ticks:
            self._doublings = 0
        self._is_back = False
        self._last_slow_at = raft.now
        with_room = [peer for peer in faster if not raft.room.verdict_for(peer)]  # a full voter would hand back
        if with_room and raft.now - self._late_since >= steady_ticks << self._doublings:
            self._successor = with_room[self._doublings % len(with_room)]  # after a failed transfer, try another

    def tick(self) -> None:
        """Start the transfer if it is due. Call this only on a leader."""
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
