"""Injects clock faults into this process: a monotonic clock that runs fast or slow, or a shifted wall clock."""

from __future__ import annotations

import time
from typing import Any

import uvloop

_real_monotonic = time.monotonic
_real_time = time.time


class Clock:
    """Monkey-patches `time.monotonic`, `time.time`, and the event loop's clock and timers."""

    def __init__(self) -> None:
        # `_drift` is None until the rate first changes. Then it holds three values, in one tuple so that threads read
        # them atomically:
        #   rate_changed_at   the real time of the last rate change
        #   rate              the faulty clock's speed, relative to real time
        #   earlier_drift_s   how far ahead the faulty clock was at the last rate change
        self._drift: tuple[float, float, float] | None = None
        # The number of seconds by which the wall clock is shifted.
        self._offset_s = 0.0
        # Patch before any fault is injected, because server code saves references to these functions at startup.
        time.monotonic = lambda: _real_monotonic() if self._drift is None else self._drifted_time(_real_monotonic())
        time.time = lambda: _real_time() + self._offset_s

    def set(self, rate: float, offset_s: float) -> None:
        """Run the monotonic clock at `rate` times real speed, without a jump. Shift the wall clock by `offset_s`."""
        self._offset_s = offset_s
        if rate == self._rate():
            return
        if self._drift is None:
            self._patch_event_loop()
        real_now = _real_monotonic()
        self._drift = (real_now, rate, self._drifted_time(real_now) - real_now)

    def _rate(self) -> float:
        if self._drift is None:
            return 1.0
        _, rate, _ = self._drift
        return rate

    def _drifted_time(self, real_now: float) -> float:
        """Convert a real monotonic time to the time that the faulty clock reports."""
        rate_changed_at, rate, earlier_drift_s = self._drift or (real_now, 1.0, 0.0)
        return real_now + earlier_drift_s + (real_now - rate_changed_at) * (rate - 1)

    def _patch_event_loop(self) -> None:
        loop_type: Any = uvloop.Loop
        # Save the original methods, which the patches below call.
        loop_time = loop_type.time
        real_call_later = loop_type.call_later
        # The loop's clock and `time.monotonic` may count from different starting points. So keep the loop's clock, and
        # add the difference between the faulty and the real monotonic time.
        loop_type.time = lambda loop: loop_time(loop) + self._drifted_time(real_now := _real_monotonic()) - real_now
        # `call_at` needs no patch, because uvloop implements it with `time` and `call_later`.
        loop_type.call_later = lambda loop, delay, *args, **kwargs: real_call_later(
            loop, delay / self._rate(), *args, **kwargs
        )
