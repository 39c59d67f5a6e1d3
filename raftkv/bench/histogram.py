"""Latencies in bounded memory, whatever their number."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

GROWTH: Final = 1.01  # from one bucket to the next, so that 2,800 buckets reach from a microsecond to a week
SHORTEST_S: Final = 1e-6
_BUCKETS_PER_LOG: Final = 1 / math.log(GROWTH)


class Histogram:
    """Counts durations in buckets. Bucket n holds those from `GROWTH ** (n - 1)` to `GROWTH ** n` seconds."""

    def __init__(self) -> None:
        self.count = 0
        self.max_s = 0.0
        self._total_s = 0.0
        self._buckets: defaultdict[int, int] = defaultdict(int)

    def add(self, seconds: float) -> None:
        """Count one duration."""
        self._buckets[_bucket_of(seconds)] += 1
        self.count += 1
        self._total_s += seconds
        if seconds > self.max_s:
            self.max_s = seconds

    def add_series(self, shortest_s: float, step_s: float, count: int) -> None:
        """Count `count` durations that lie `step_s` apart. The cost depends on their buckets, not on their number."""
        added = 0
        while added < count:
            bucket = _bucket_of(shortest_s + added * step_s)
            fitting = min(count, max(added, math.floor((GROWTH**bucket - shortest_s) / step_s)) + 1)
            self._buckets[bucket] += fitting - added
            added = fitting
        if count:
            longest_s = shortest_s + (count - 1) * step_s
            self.count += count
            self._total_s += count * (shortest_s + longest_s) / 2
            self.max_s = max(self.max_s, longest_s)

    @property
    def mean_s(self) -> float:
        """The mean, or 0.0 if the histogram is empty."""
        return self._total_s / max(1, self.count)

    def percentile_s(self, percent: float) -> float:
        """Return the nearest-rank percentile, rounded up by at most 1 %. Return 0.0 if the histogram is empty."""
        left = percent * self.count / 100 - 1e-6  # the 1e-6 keeps a rounding error from raising the rank by one
        for bucket in sorted(self._buckets):
            left -= self._buckets[bucket]
            if left <= 0:
                return min(GROWTH**bucket, self.max_s)
        return self.max_s


def _bucket_of(seconds: float) -> int:
    return math.ceil(math.log(max(seconds, SHORTEST_S)) * _BUCKETS_PER_LOG)
