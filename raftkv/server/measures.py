"""What a node counts and times while it works. `raftkv.server.http.metrics` turns it into Prometheus metrics.

These are plain numbers, each written by one thread. The classes of prometheus-client take a lock for each change, which
would cost a put ten times as much.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from raftkv.raft.types import NodeId

BOUNDS_S: Final = tuple(0.001 * 2.0**power for power in range(-3, 14))
"""From 125 microseconds to 8 seconds. They include the bounds of etcd's histograms for the disk."""


class Histogram:
    """Durations in seconds."""

    __slots__ = ("buckets", "sum")
    bounds: Final = BOUNDS_S

    def __init__(self) -> None:
        self.buckets = [0] * (len(BOUNDS_S) + 1)
        """For each bound, how many durations lay between the bound before and this one. The last has all above."""
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        """Add one duration."""
        self.buckets[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum += seconds

    @property
    def count(self) -> int:
        """How many durations were added."""
        return sum(self.buckets)


@dataclass(slots=True)
class LinkMeasures:
    """The stream to one peer."""

    sent_bytes: int = 0
    dropped: int = 0
    """Messages that were not sent because no stream was open."""
    round_trips: Histogram = field(default_factory=Histogram)


class Measures:
    """The figures of one node since its start."""

    def __init__(self) -> None:
        self.writes = Histogram()
        """Commands of this node, from their arrival until they are applied."""
        self.reads = Histogram()
        """Linearizable reads of this node, from their arrival until they may be served."""
        self.writes_failed = 0
        """Commands that timed out, or whose outcome is not known."""
        self.fsyncs = Histogram()
        self.applies = Histogram()
        self.loop_lag = Histogram()
        """How late the ticks came."""
        self.failovers = Histogram()
        """From the last message of one leader until the next leader is known."""
        self.leader_changes = 0
        self.events: Counter[str] = Counter()
        """Events of consensus, by kind."""
        self.snapshots: Counter[str] = Counter()
        """By outcome: "sent", "failed" or "installed"."""
        self.leader_heard_at = 0.0
        """When the leader last gave a sign of life, by the monotonic clock; 0 before the first leader."""
        self._leader_term = 0

    def leader_known(self, leader: NodeId, term: int) -> None:
        """This node follows `leader` now. A leader that is heard again in its own term is no change."""
        if leader and term != self._leader_term:
            now = time.monotonic()
            if self._leader_term:
                self.failovers.observe(now - self.leader_heard_at)
            self.leader_changes += 1
            self._leader_term, self.leader_heard_at = term, now
