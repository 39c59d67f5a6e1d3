"""Measures the current cost of a *blind seek*: a LevelDB seek for history entries of a key that may have none.

The cost depends on how many deleted entries LevelDB still stores, which LevelDB does not report. The measurement is
used only to choose between two ways of reading the same changes; see `raftkv.state.reading.key_history`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.server.tasks import Clock

SCAN_S_PER_COST: Final = 3e-6
"""The CPU time for scanning one small change, which converts a measured time to units of cost."""
SLOW_S: Final = 0.001
TRIALS_SHARE: Final = 0.05
"""The largest fraction of time that may be spent on slow trial seeks.

The trials must be repeated, because seeks become fast again as soon as LevelDB has dropped the deleted entries.
"""


class SeekTimer:
    """Estimates the cost of a LevelDB seek by timing a trial seek. Only one thread may use it at a time."""

    def __init__(self, clock: Clock, thread_clock: Clock) -> None:
        self._clock = clock
        self._thread_clock = thread_clock
        self._slow_s = 0.0
        self._next_trial_at = float("-inf")

    def cost_of(self, seek: Callable[[], object]) -> float:
        """Return the estimated cost of a seek, in the units of `raftkv.state.steps`.

        If a recent trial was slow, return the cost of that trial. Otherwise run and time `seek`. A seek that is faster
        than `SLOW_S` costs 0.
        """
        if self._clock() >= self._next_trial_at:
            started_at = self._thread_clock()
            seek()
            if (took_s := self._thread_clock() - started_at) < SLOW_S:
                return 0
            self._slow_s = took_s
            self._next_trial_at = self._clock() + took_s / TRIALS_SHARE
        return self._slow_s / SCAN_S_PER_COST
