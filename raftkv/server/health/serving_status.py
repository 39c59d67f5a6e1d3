"""Holds a node's current health verdict, and announces its changes.

This module also decides when a missing leader or a slow disk write has lasted long enough to be reported.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import structlog

from raftkv.raft.types import NodeId
from raftkv.server.health.verdict import STARTING, HealthVerdict
from raftkv.server.tasks import Clock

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
        # The time since which this node has had no leader, or infinity while it has one.
        self._leaderless_since = self._clock()
        self._had_leader = False
        self.on_change: Callable[[frozenset[str]], None] = lambda reasons: None
        """Called with the new reasons when they change."""
        self.verdict = HealthVerdict(frozenset((STARTING,)))

    def update(self, verdict: HealthVerdict) -> None:
        """Store the new health verdict. If its reasons have changed, log them and call `on_change`."""
        previous, self.verdict = self.verdict, verdict
        if verdict.reasons != previous.reasons:
            structlog.get_logger().info("health", serving=not verdict.reasons, reasons=sorted(verdict.reasons))
            self.on_change(verdict.reasons)

    def is_disk_stalled(self, late_since: float | None) -> bool:
        """Return whether to report "disk stalled".

        `late_since` is the time from which the current disk write counts as late, or None if no write is in progress.
        """
        return late_since is not None and self._clock() - late_since > DISK_STALLED_S

    @property
    def leaderless_s(self) -> float:
        """Seconds since this node lost its leader, or since startup if it never had one. 0 if it has a leader."""
        return max(0.0, self._clock() - self._leaderless_since)

    def lacks_leader(self, leader: NodeId) -> bool:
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
