"""Forecasts when the data that compaction cannot free will reach the storage quota. This module does no I/O.

The recent past is divided into equal periods, and the growth rate is that of the period with the slowest growth. A bulk
import falls into only one or two periods, so it does not count. Several lengths are tried: short periods detect new
growth soon, and long periods bridge nights and weekends.

A forecast therefore needs one day of steady growth, or three days if the growth pauses at night. Beyond `NEARLY_FULL`
of the quota, the last hour's rate is also used if it would fill the rest of the quota within a day.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple

from raftkv.server.settings.retention import Retention

DAY_S = 86_400.0
"""The length of a day. Every period in the forecast derives from it, so that a test can scale them together."""
SAMPLES_PER_DAY: Final = 24
WARNING_DAYS: Final = 14
"""The node warns if the quota is forecast to be full within this many days.

This is twice the notice that an operator needs, because the forecast underestimates uneven growth.
"""
NEARLY_FULL: Final = 0.8
"""Beyond this fraction of the quota, the forecast also uses the latest growth rate.

There may then be no time to see whether the growth is steady.
"""
_EVEN_RATIO: Final = 1.5
_KEPT_DAYS: Final = 24
_WEEK_DAYS: Final = 7


class Sample(NamedTuple):
    """One measurement of the size of a node's data."""

    # The wall-clock time, because monotonic times cannot be compared across a restart.
    time: float
    revision: int
    # The size of the current keys, the leases and the sessions.
    live_bytes: int
    # The size of the history that the retention setting protects from compaction.
    history_bytes: int

    @property
    def kept_bytes(self) -> int:
        """The size of the data that compaction cannot free."""
        return self.live_bytes + self.history_bytes


class Forecast(NamedTuple):
    """The estimated growth rate of the data, and the time at which it will reach the quota."""

    kept_bytes: int
    bytes_per_s: float = 0.0
    full_at: float | None = None
    """The wall-clock time at which the quota will be full; None if it is not expected to fill up."""

    def is_due(self, now: float) -> bool:
        """Return whether the quota is forecast to be full within `WARNING_DAYS`, so that a warning is due."""
        return self.full_at is not None and self.full_at - now <= WARNING_DAYS * DAY_S


_Size = Callable[[Sample], int]


class Growth:
    """Forecasts the data's growth from the hourly size samples of the last weeks, and from the latest measurement."""

    def __init__(self, quota_bytes: int, retention: Retention | None, samples: Iterable[Sample] = ()) -> None:
        self._quota_bytes = quota_bytes
        self._retention = retention
        self.samples = sorted(samples)
        self._latest = self.samples[-1] if self.samples else None

    def wants_sample(self, now: float) -> bool:
        """Return whether `add` would keep a measurement taken at `now` as one of the hourly `samples`."""
        return not self.samples or not 0 <= now - self.samples[-1].time < DAY_S / SAMPLES_PER_DAY

    def add(self, sample: Sample) -> bool:
        """Record `sample` as the latest measurement. Return whether it was also added to the hourly `samples`."""
        self._latest = sample
        if not self.wants_sample(sample.time):
            return False
        if self.samples and (set_back_s := self.samples[-1].time - sample.time) > 0:
            self.samples = [each._replace(time=each.time - set_back_s) for each in self.samples[:-1]]
        self.samples = [*self.samples[-_KEPT_DAYS * SAMPLES_PER_DAY :], sample]
        return True

    def forecast(self) -> Forecast | None:
        """Return the forecast as of the latest measurement, if there is one."""
        if (latest := self._latest) is None:
            return None
        room_bytes = max(0, self._quota_bytes - self._peak_bytes(latest))
        wait_s = self._time_to_fill(latest, room_bytes, self._steady_pace)
        if latest.kept_bytes >= NEARLY_FULL * self._quota_bytes:
            hasty_wait_s = self._time_to_fill(latest, room_bytes, self._latest_pace)
            wait_s = min(wait_s, hasty_wait_s) if hasty_wait_s < DAY_S else wait_s
        if wait_s == math.inf:
            return Forecast(latest.kept_bytes)
        return Forecast(latest.kept_bytes, room_bytes / wait_s if wait_s else 0.0, latest.time + wait_s)

    def _time_to_fill(self, latest: Sample, room_bytes: int, pace_of: Callable[[Sample, _Size], float]) -> float:
        live_pace = pace_of(latest, lambda sample: sample.live_bytes)
        history_pace = pace_of(latest, lambda sample: sample.history_bytes)
        if not live_pace and not history_pace:
            return math.inf
        wait_s = room_bytes / (live_pace + history_pace)
        if history_pace and (retention_s := self._retention_s(latest)) < math.inf:
            # The history grows for at most one retention period. After that, compaction drops it as fast as it is
            # written.
            before = self._at(latest.time - retention_s)
            final_bytes = (before.history_bytes if before else 0) + history_pace * retention_s
            if (growth_bytes := max(0, final_bytes - latest.history_bytes)) < history_pace * wait_s:
                return (room_bytes - growth_bytes) / live_pace if live_pace else math.inf
        return wait_s

    def _retention_s(self, latest: Sample) -> float:
        if self._retention is None or not self._retention.amount:
            return math.inf
        if self._retention.mode == "periodic":
            return self._retention.amount
        earlier = self._at(latest.time - DAY_S) or self.samples[0]
        return self._retention.amount * (latest.time - earlier.time) / max(1, latest.revision - earlier.revision)

    def _latest_pace(self, latest: Sample, size: _Size) -> float:
        earlier = self._at(latest.time - DAY_S / SAMPLES_PER_DAY) or self.samples[0]
        return _slowest([(each.time, size(each)) for each in (latest, earlier)]) if earlier.time < latest.time else 0.0

    def _steady_pace(self, latest: Sample, size: _Size) -> float:
        # The first estimate of the growth rate requires growth in each eighth of the last day. Random variation hardly
        # ever gives eight rises in a row, and a daily cycle never does.
        paces = [_slowest([(each.time, size(each)) for each in self._ends(latest, 8, DAY_S / 8)])]
        for days in range(1, _WEEK_DAYS + 1):
            ends = self._ends(latest, 3, days * DAY_S)
            paces.append(_slowest([(end.time, min(map(size, self._day_until(end)))) for end in ends]))
        pace = max(paces)
        weeks_ago = [self._at(latest.time - weeks * _WEEK_DAYS * DAY_S) for weeks in (1, 2)]
        is_weekly_cycle = all(each and size(each) >= size(latest) - pace * DAY_S for each in weeks_ago)
        return 0.0 if is_weekly_cycle else pace

    def _peak_bytes(self, latest: Sample) -> int:
        """Return the size of the data at the peak of its daily cycle, because the peak reaches the quota first."""

        def fall(end: Sample) -> int:
            sizes = [each.kept_bytes for each in self._day_until(end)]
            return max(peak - size for peak, size in zip(itertools.accumulate(sizes, max), sizes, strict=True))

        daily_fall = min(map(fall, self._ends(latest, 2, DAY_S)), default=0)
        return max(latest.kept_bytes, min(each.kept_bytes for each in self._day_until(latest)) + daily_fall)

    def _ends(self, latest: Sample, parts: int, part_s: float) -> list[Sample]:
        """Return the samples at the boundaries of the last `parts` periods of `part_s` seconds, the latest first.

        A gap in the samples lengthens its period. The list is empty if the samples do not go back far enough.
        """
        ends = [latest]
        for _ in range(parts):
            if (end := self._at(ends[-1].time - part_s)) is None:
                return []
            ends.append(end)
        return ends

    def _day_until(self, end: Sample) -> Iterator[Sample]:
        yield from self.samples[self._count_until(end.time - DAY_S) : self._count_until(end.time)]
        yield end

    def _at(self, time: float) -> Sample | None:
        count = self._count_until(time)
        return self.samples[count - 1] if count else None

    def _count_until(self, time: float) -> int:
        return bisect.bisect_right(self.samples, time, key=lambda sample: sample.time)


def _slowest(points: list[tuple[float, int]]) -> float:
    """Return the lowest growth per second between two adjacent (time, bytes) points, or 0 if any pair does not grow.

    If the overall growth rate is nearly the same, return that rate instead, because it is more exact.
    """

    def pace(one: tuple[float, int], other: tuple[float, int]) -> float:
        return (one[1] - other[1]) / (one[0] - other[0])

    slowest = min(itertools.starmap(pace, itertools.pairwise(points)), default=0.0)
    if slowest <= 0:
        return 0.0
    overall = pace(points[0], points[-1])
    return overall if overall <= _EVEN_RATIO * slowest else slowest


def encode(samples: Iterable[Sample]) -> str:
    """Return a line of four whole numbers for each sample. The time is in milliseconds."""
    return "".join(" ".join(map(str, (int(time * 1000), *rest))) + "\n" for time, *rest in samples)


def decode(text: str) -> list[Sample]:
    """Parse the samples that `encode` has written, and skip damaged lines."""
    rows = (line.split() for line in text.split("\n")[:-1])
    numbers = (map(int, row) for row in rows if len(row) == 4 and all(n.isdecimal() and len(n) < 20 for n in row))
    return [Sample(time_ms / 1000, revision, live, history) for time_ms, revision, live, history in numbers]
