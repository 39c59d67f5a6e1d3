"""Measures what a blind seek costs at present; see `raftkv.state.key_history`.

That depends on how many deleted entries LevelDB still has, which it does not tell. The cost only chooses between two
ways of reading the same changes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.server.tasks import Clock

SCAN_S_PER_COST: Final = 3e-6
"""The processor time of scanning one small change."""
SLOW_S: Final = 0.001
TRIALS_SHARE: Final = 0.05
"""Slow trials take at most this share of the time. They must recur, because LevelDB drops the deleted entries soon."""


class SeekTimer:
    """Times trial seeks, for one thread at a time."""

    def __init__(self, clock: Clock, thread_clock: Clock) -> None:
        self._clock = clock
        self._thread_clock = thread_clock
        self._slow_s = 0.0
        self._next_trial_at = float("-inf")

    def cost_of(self, seek: Callable[[], object]) -> float:
        """Return the cost of a recent slow seek, or else try `seek`. The units are those of `raftkv.state.steps`."""
        if self._clock() >= self._next_trial_at:
            started_at = self._thread_clock()
            seek()
            if (took_s := self._thread_clock() - started_at) < SLOW_S:
                return 0
            self._slow_s = took_s
            self._next_trial_at = self._clock() + took_s / TRIALS_SHARE
        return self._slow_s / SCAN_S_PER_COST
