"""Clocks that a test of the user's program cannot freeze.

freezegun and `unittest.mock` replace the functions of the `time` module for all threads. A timer that is set by a
frozen clock is due decades after the freeze has ended. Meanwhile, the cluster's time goes on.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import math
import threading
from collections.abc import AsyncIterator, Callable
from importlib.machinery import BuiltinImporter
from typing import Final

from raftkv.common import time_limits

FROZEN_OFFSET_MIN_S: Final = 1e8  # a frozen monotonic clock counts from 1970, and a real one from the system's start

# A private instance of the module has the original functions, even if it is created during a freeze.
_spec: Final = BuiltinImporter.find_spec("time")
assert _spec is not None, "time is a built-in module"
_time: Final = importlib.util.module_from_spec(_spec)
BuiltinImporter.exec_module(_time)
monotonic: Final[Callable[[], float]] = _time.monotonic
perf_counter: Final[Callable[[], float]] = _time.perf_counter


def protect(loop: asyncio.AbstractEventLoop) -> None:
    """Make a loop of our own run in real time."""
    if isinstance(loop, asyncio.BaseEventLoop):  # uvloop does not use the `time` module
        loop.time = monotonic  # type: ignore[method-assign]  # `vars(loop)` would slow down every attribute lookup


def is_frozen(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop's clock shows a date that a test has chosen."""
    return abs(loop.time() - monotonic()) > FROZEN_OFFSET_MIN_S


@contextlib.asynccontextmanager
async def timeout(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but it also works in the user's loop while that is frozen."""
    loop = asyncio.get_running_loop()
    if not is_frozen(loop):
        async with time_limits.timeout(seconds):
            yield
        return

    def expire() -> None:
        if not timer_is_cancelled:
            scope.reschedule(-math.inf)

    def wake_loop() -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(expire)

    timer, timer_is_cancelled = threading.Timer(seconds, wake_loop), False
    timer.daemon = True
    async with time_limits.timeout(None) as scope:
        timer.start()
        try:
            yield
        finally:
            timer_is_cancelled = True
            timer.cancel()


async def sleep(seconds: float) -> None:
    """Like `asyncio.sleep`; see `timeout`."""
    loop = asyncio.get_running_loop()
    if not is_frozen(loop):
        return await asyncio.sleep(seconds)
    with contextlib.suppress(TimeoutError):
        async with timeout(seconds):
            await loop.create_future()
    return None
