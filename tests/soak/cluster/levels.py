"""Samples memory, open files and disk use, and judges whether they level off."""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

import psutil

MEMORY, FILES, DISK = "MiB of memory", "open files", "MiB on disk"
SLACK = {MEMORY: 1.5, FILES: 5.0, DISK: 8.0}
"""How much a level may rise from one quarter of a series to the next."""
SAMPLES_MIN = 100
"""With fewer rounds, a quarter is shorter than the cycle in which a node fills its buffers and reclaims space."""


def quarters(series: Sequence[float]) -> list[Sequence[float]]:
    return [series[len(series) * number // 4 : len(series) * (number + 1) // 4] for number in range(4)]


def keeps_growing(series: Sequence[float], slack: float) -> bool:
    """Tell a leak from a warm-up, a sawtooth, a spike and a single step.

    After the first quarter, a leak raises the median twice in a row, and the peak too. One that begins late counts if
    it doubles the earlier peak.
    """
    first, second, third, last = quarters(series)
    rises = all(median(later) > median(earlier) + slack for earlier, later in pairwise((second, third, last)))
    return (rises and max(last) > max(second) + slack) or median(last) > 2 * max(*first, *second, *third) + slack


class Levels:
    def __init__(self) -> None:
        self.series: dict[tuple[str, str], list[float]] = defaultdict(list)  # by process and unit

    def sample(self, name: str, pid: int, directory: Path | None = None) -> str:
        """Add a sample of a process, and return it as text."""
        process = psutil.Process(pid)
        values = {MEMORY: process.memory_info().rss / 2**20, FILES: process.num_fds()}
        if directory is not None:
            values[DISK] = _size_of(directory) / 2**20
        for unit, value in values.items():
            self.series[name, unit].append(value)
        return f"{name} " + "/".join(f"{value:.0f}" for value in values.values())

    def judge(self) -> int:
        """Print the levels. Return how many series were long enough to judge, and fail if one of those grows."""
        judged, growing = 0, []
        for (name, unit), series in self.series.items():
            if len(series) < 4:
                continue
            levels = ", ".join(f"{median(part):.1f} ({max(part):.1f})" for part in quarters(series))
            line = f"{name}, {unit}, median (peak) by quarter of {len(series)} rounds: {levels}"
            is_long = len(series) >= SAMPLES_MIN
            print(f"cluster: {line}{'' if is_long else '; too few to judge'}", flush=True)
            judged += is_long
            if is_long and keeps_growing(series, SLACK[unit]):
                growing.append(line)
        assert not growing, f"no levelling off: {'; '.join(growing)}"
        return judged


def _size_of(directory: Path) -> int:
    size = 0
    for folder, _, files in os.walk(directory):
        for file in files:
            with contextlib.suppress(FileNotFoundError):  # the node is running
                size += Path(folder, file).stat().st_size
    return size
