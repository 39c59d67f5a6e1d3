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
from collections.abc import Callable
from importlib.machinery import BuiltinImporter
from typing import Any, Final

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


def timeout(seconds: float) -> contextlib.AbstractAsyncContextManager[object, None]:
    """Like `asyncio.timeout`, but it also works in the user's loop while that is frozen."""
    return _ThreadTimeout(seconds) if is_frozen(asyncio.get_running_loop()) else time_limits.timeout(seconds)


class _ThreadTimeout:
    """A timeout that a thread measures."""

    def __init__(self, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._scope = time_limits.timeout(None)
        self._timer = threading.Timer(seconds, self._wake_loop)
        self._timer.daemon = True
        self._has_ended = False

    async def __aenter__(self) -> None:
        self._timer.start()
        await self._scope.__aenter__()

    async def __aexit__(self, *details: Any) -> None:
        self._has_ended = True
        self._timer.cancel()
        await self._scope.__aexit__(*details)

    def _wake_loop(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._expire)

    def _expire(self) -> None:
        if not self._has_ended:
            self._scope.reschedule(-math.inf)


async def sleep(seconds: float) -> None:
    """Like `asyncio.sleep`; see `timeout`."""
    loop = asyncio.get_running_loop()
    if not is_frozen(loop):
        return await asyncio.sleep(seconds)
    with contextlib.suppress(TimeoutError):
        async with timeout(seconds):
            await loop.create_future()
    return None
