"""A node's counters and latency histograms. `raftkv.server.http.metrics` exports them as Prometheus metrics.

Each value is a plain number that only one thread writes. The prometheus-client classes lock on every update, and would
cost ten times as much per put.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import Final

from raftkv.raft.types import NodeId
from raftkv.server.tasks import Clock
from raftkv.state.writing.operations import Operations

BOUNDS_S: Final = tuple(0.001 * 2.0**power for power in range(-3, 14))
"""Upper bounds of the histogram buckets, from 125 microseconds to 8 seconds. They include all bounds of etcd's disk
latency histograms."""


class Histogram:
    """Durations in seconds."""

    __slots__ = ("buckets", "sum")
    bounds: Final = BOUNDS_S

    def __init__(self) -> None:
        self.buckets = [0] * (len(BOUNDS_S) + 1)
        """The non-cumulative count for each bucket. The extra last bucket counts durations above all bounds."""
        self.sum = 0.0

    def observe(self, seconds: float) -> None:
        """Add one duration."""
        self.buckets[bisect_left(BOUNDS_S, seconds)] += 1
        self.sum += seconds

    @property
    def count(self) -> int:
        """How many durations were added."""
        return sum(self.buckets)


class Durations:
    """Histograms of request durations: one for requests that succeeded, and one for requests that failed."""

    __slots__ = ("failed", "succeeded")

    def __init__(self) -> None:
        self.succeeded = Histogram()
        self.failed = Histogram()

    def timer(self, clock: Clock) -> _Timer:
        """Return a context manager that times its block. An exception counts as a failure."""
        return _Timer(self, clock)


class _Timer:
    __slots__ = ("_clock", "_durations", "_started_at")

    def __init__(self, durations: Durations, clock: Clock) -> None:
        self._clock = clock
        self._durations = durations

    def __enter__(self) -> None:
        self._started_at = self._clock()

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        histogram = self._durations.succeeded if error_type is None else self._durations.failed
        histogram.observe(self._clock() - self._started_at)


@dataclass(slots=True)
class LinkMeasures:
    """Statistics for the outgoing stream to one peer."""

    sent_bytes: int = 0
    dropped: int = 0
    """Messages that were not sent because no stream was open."""
    # The round-trip times of HTTP/2 pings.
    round_trips: Histogram = field(default_factory=Histogram)


class Measures:
    """Statistics for one node since it started."""

    def __init__(self) -> None:
        self.writes = Histogram()
        """The time from a write's arrival at this node until the write is applied."""
        self.reads = Histogram()
        """The time from a linearizable read's arrival until the read may be served."""
        self.writes_failed = 0
        """The number of writes that timed out, or whose outcome is not known."""
        # The time to write and fsync the Raft log.
        self.fsyncs = Histogram()
        # The time to apply each batch of committed entries.
        self.applies = Histogram()
        self.slow_applies = 0
        self.requests: defaultdict[str, Durations] = defaultdict(Durations)
        """The time from a request's arrival until its response, by etcd's name for the type of request."""
        # The time to read a range of keys from the state.
        self.ranges = Durations()
        # The counts of key operations. They do not include the reads that `ranges` counts.
        self.operations = Operations()
        self.running_defragmentations = 0
        # The number of requests for /health that passed (True) and that failed (False).
        self.health_checks: Counter[bool] = Counter()
        self.late_heartbeats = 0
        self._last_heartbeat = (0, 0.0)  # term, monotonic time
        self.loop_lag = Histogram()
        """How late the event loop ran each Raft tick."""
        self.failovers = Histogram()
        """The time from the old leader's last message until a new leader is known."""
        # The number of leader changes. The first leader that this node learns of also counts as a change.
        self.leader_changes = 0
        self.events: Counter[str] = Counter()
        """The number of Raft events of each kind, such as "became_leader"."""
        self.snapshots: Counter[str] = Counter()
        """The number of snapshots with each outcome: "sent", "failed" or "installed"."""
        self.leader_heard_at = 0.0
        """The monotonic time of the last contact with the leader, or 0 if there has been no leader yet."""
        # The term of the last leader that `record_leader` has recorded.
        self._leader_term = 0

    def record_heartbeats(self, term: int, count: int, interval_s: float, now: float) -> None:
        """Record that a heartbeat was sent to each of `count` peers.

        As in etcd, the heartbeats count as late if the previous ones were sent more than two intervals ago.
        """
        last_term, last_at = self._last_heartbeat
        if term == last_term and now - last_at > 2 * interval_s:
            self.late_heartbeats += count
        self._last_heartbeat = (term, now)

    def record_leader(self, leader: NodeId, term: int, now: float) -> None:
        """Record the current leader (0 if none). Regaining contact within the same term is not a leader change."""
        if leader and term != self._leader_term:
            if self._leader_term:
                self.failovers.observe(now - self.leader_heard_at)
            self.leader_changes += 1
            self._leader_term = term
            self.leader_heard_at = now
