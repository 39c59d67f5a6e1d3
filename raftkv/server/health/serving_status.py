"""Determines whether a node is serving requests, and gives the gRPC health service the reasons if it is not."""

from __future__ import annotations

import math
from collections.abc import Callable

import structlog

from raftkv.raft.types import NodeId
from raftkv.server.health.service import STOPPING
from raftkv.server.tasks import Clock

DISK_FULL = "disk full"
"""The reason of a node that gets no entries until its disk has room; see `raftkv.raft.room`."""
DISK_STALLED_S = 1.0
"""A disk write becomes *late* once it has taken several times as long as the average write. A node reports
"disk stalled" when a write has been late for this long. `RaftLogWriter.late_since` computes when a write is late."""
NO_LEADER_GRACE_FRACTION = 0.5
"""A node reports "no leader" once it has had no leader for this fraction of the election timeout. A normal election
finishes sooner."""


class ServingStatus:
    """Tracks the reasons why this node is not serving."""

    def __init__(self, election_s: float, clock: Clock) -> None:
        """
        Args:
            election_s: the election timeout.
        """
        self._clock = clock
        self._no_leader_grace_s = election_s * NO_LEADER_GRACE_FRACTION
        self._leaderless_since = self._clock()  # inf while there is a leader
        self._had_leader = False
        self.on_change: Callable[[frozenset[str]], None] = lambda reasons: None
        """Called with the new reasons when they change."""
        self.reasons: frozenset[str] = frozenset(("starting",))
        """Empty while the node serves."""

    def update(
        self,
        leader: NodeId,
        disk_late_since: float | None,
        *,
        stopping: bool,
        restoring: bool,
        replica_problem: str,
        read_probe_problem: str,
    ) -> None:
        """Recompute the reasons.

        Args:
            leader: the leader that this node knows, or 0.
            disk_late_since: the monotonic time at which the current disk write becomes late. None if the disk is idle.
            stopping: whether the node is stopping.
            restoring: whether the state machine lags far behind the log, or is being replaced by a snapshot.
            replica_problem: the reason to report if this node's state is corrupt, or if the cluster ignores its votes
                (the node was removed, or its data directory is not the registered one). Otherwise "".
            read_probe_problem: the reason to report if the node's periodic test read fails (see the module
                `read_probe`). Otherwise "".
        """
        reasons = {reason for reason in (replica_problem, read_probe_problem) if reason}
        if stopping:
            reasons.add(STOPPING)
        if self._lacks_leader(leader):
            reasons.add("no leader")
        if disk_late_since is not None and self._clock() - disk_late_since > DISK_STALLED_S:
            reasons.add("disk stalled")
        if restoring:
            reasons.add("restoring")
        if reasons != self.reasons:
            self.reasons = frozenset(reasons)
            structlog.get_logger().info("health", serving=not reasons, reasons=sorted(reasons))
            self.on_change(self.reasons)

    @property
    def leaderless_s(self) -> float:
        """Seconds since this node lost its leader, or since startup if it never had one. 0 if it has a leader."""
        return max(0.0, self._clock() - self._leaderless_since)

    def _lacks_leader(self, leader: NodeId) -> bool:
        """Return whether to report "no leader".

        A normal election merely delays requests, so a lost leader is reported only after a grace period. Startup has no
        grace period.
        """
        if leader:
            self._leaderless_since = math.inf
            self._had_leader = True
            return False
        self._leaderless_since = min(self._leaderless_since, self._clock())
        return not self._had_leader or self.leaderless_s >= self._no_leader_grace_s
