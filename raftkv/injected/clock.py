"""Lets the clocks of this process run at another rate, or show another time of day."""

from __future__ import annotations

import time
from typing import Any

import uvloop

_monotonic, _time = time.monotonic, time.time


class Clock:
    """Replaces `time.monotonic`, `time.time`, and the event loop's clock and timers."""

    def __init__(self) -> None:
        # Since when (by the true clock) which rate holds, and how far ahead the clock was then. One tuple, because
        # other threads read it. None until the first fault.
        self._drift: tuple[float, float, float] | None = None
        self._offset_s = 0.0
        # Parts of a node keep these functions from their start on, so they cannot be replaced later.
        time.monotonic = lambda: _monotonic() if self._drift is None else self._shown(_monotonic())
        time.time = lambda: _time() + self._offset_s

    def set(self, rate: float, offset_s: float) -> None:
        """Run at `rate` from now on, without a jump. The time of day is wrong by `offset_s`."""
        self._offset_s = offset_s
        if rate == self._rate():
            return
        if self._drift is None:
            self._replace_in_loop()
        now = _monotonic()
        self._drift = (now, rate, self._shown(now) - now)

    def _rate(self) -> float:
        return 1.0 if self._drift is None else self._drift[1]

    def _shown(self, now: float) -> float:
        since, rate, ahead_s = self._drift or (now, 1.0, 0.0)
        return now + ahead_s + (now - since) * (rate - 1)

    def _replace_in_loop(self) -> None:
        loop_type: Any = uvloop.Loop
        loop_time, call_later = loop_type.time, loop_type.call_later
        # The loop's clock may count from another moment than `time.monotonic`.
        loop_type.time = lambda loop: loop_time(loop) + self._shown(now := _monotonic()) - now
        # uvloop's `call_at` uses these two methods.
        loop_type.call_later = lambda loop, delay, *rest, **named: call_later(
            loop, delay / self._rate(), *rest, **named
        )
