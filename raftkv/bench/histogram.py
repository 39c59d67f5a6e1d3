"""A histogram that records any number of latencies in a bounded amount of memory."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final

# The ratio between the bounds of consecutive buckets. With this ratio, 2,800 buckets cover the range from a microsecond
# to a week.
GROWTH: Final = 1.01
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
        """Count `count` durations that start at `shortest_s` and increase in steps of `step_s`.

        The running time depends on the number of buckets that the durations fall into, and not on `count`.
        """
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
        # Subtracting 1e-6 keeps a floating-point error from raising the rank by one.
        left = percent * self.count / 100 - 1e-6
        for bucket in sorted(self._buckets):
            left -= self._buckets[bucket]
            if left <= 0:
                return min(GROWTH**bucket, self.max_s)
        return self.max_s


def _bucket_of(seconds: float) -> int:
    return math.ceil(math.log(max(seconds, SHORTEST_S)) * _BUCKETS_PER_LOG)
