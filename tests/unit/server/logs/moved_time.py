"""A fake clock and fake timers for a real event loop, for the tests of rate-limited log lines."""

import asyncio
from collections.abc import Callable

import pytest


class Time:
    """Replaces the loop's `time` and `call_later`, so that time passes only in `go_on`."""

    def __init__(self, loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch) -> None:
        self._now = 1000.0
        self._timers: list[tuple[float, asyncio.TimerHandle, Callable[[], object]]] = []
        self._loop = loop
        monkeypatch.setattr(loop, "time", lambda: self._now)
        monkeypatch.setattr(loop, "call_later", self._call_later)

    def _call_later(self, delay: float, call: Callable[[], object]) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self._now + delay, call, (), self._loop)
        self._timers.append((self._now + delay, handle, call))
        return handle

    def go_on(self, seconds: float) -> None:
        """Advance the clock by `seconds`, and run each timer at the time when it is due."""
        end = self._now + seconds
        while due := sorted([timer for timer in self._timers if timer[0] <= end], key=lambda timer: timer[0]):
            self._timers.remove(due[0])
            self._now = due[0][0]
            if not due[0][1].cancelled():
                due[0][2]()
        self._now = end
