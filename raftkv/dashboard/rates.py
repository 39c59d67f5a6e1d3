"""Computes request rates and latencies from the latency histograms that the nodes report to the dashboard.

A report covers only the requests since the node's previous report. All `at` arguments are seconds on one clock.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable
from typing import TypedDict

from raftkv._pb.activity_pb2 import LatencyBucket

WINDOW_S = 1.0


class Summary(TypedDict):
    """The requests of the last second. Latencies are in milliseconds, or None if there was no request."""

    rate: int  # requests per second
    p50: float | None
    p99: float | None


class RateMeter:
    """The recent requests of one kind: either reads or writes."""

    def __init__(self) -> None:
        self._buckets: deque[tuple[float, LatencyBucket]] = deque()  # (arrival time, bucket)
        # A latency histogram for each second, which counts the requests of the reports that arrived in that second.
        self._seconds: defaultdict[int, Counter[tuple[float, float]]] = defaultdict(Counter)

    def add(self, at: float, buckets: Iterable[LatencyBucket]) -> None:
        """Record the histogram buckets of a report that arrived at the time `at`."""
        for bucket in buckets:
            self._buckets.append((at, bucket))
            self._seconds[int(at)][bucket.low, bucket.high] += bucket.count

    def pop_second(self, second: int) -> Summary:
        """Return the rate and latencies of a past `second`. Discard the data of that second and all earlier ones."""
        counts = self._seconds[second]
        for old_second in [each for each in self._seconds if each <= second]:
            del self._seconds[old_second]
        return _summarize(counts)

    def summary(self, at: float) -> Summary:
        """Summarize the one-second window that ends at the time `at`, and discard older buckets."""
        while self._buckets and self._buckets[0][0] <= at - WINDOW_S:
            self._buckets.popleft()
        counts: Counter[tuple[float, float]] = Counter()
        for _, bucket in self._buckets:
            counts[bucket.low, bucket.high] += bucket.count
        return _summarize(counts)


def _summarize(counts: Counter[tuple[float, float]]) -> Summary:
    return Summary(rate=round(counts.total() / WINDOW_S), p50=_quantile_ms(counts, 0.5), p99=_quantile_ms(counts, 0.99))


def _quantile_ms(counts: Counter[tuple[float, float]], quantile: float) -> float | None:
    """Estimate a quantile by linear interpolation within a bucket, as Prometheus does.

    `counts` maps (low, high) bucket bounds to request counts. The bounds are in seconds. For p99, `quantile` is 0.99.
    """
    # `rank` is the position of the quantile among all requests, when they are sorted by latency.
    rank = counts.total() * quantile
    for (low, high), count in sorted(counts.items()):
        if rank <= count:
            return round(1000 * (low + (high - low) * rank / count), 3)
        rank -= count
    return None
