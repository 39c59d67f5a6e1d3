"""Clocks and timeouts that keep running when a test of the user's program freezes the time.

freezegun and `unittest.mock` replace the functions of the `time` module for all threads. A timer that is set according
to a frozen clock would be due decades after the freeze has ended, while the cluster's time keeps running.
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

FROZEN_OFFSET_MIN_S: Final = 1e8
"""An event loop's clock counts as frozen if it differs from the real monotonic clock by more than this.

A frozen monotonic clock counts from 1970, whereas the real clock counts from the start of the system.
"""

# Create a private instance of the `time` module. It has the original functions, even if a test has already replaced
# them in the shared instance.
_spec: Final = BuiltinImporter.find_spec("time")
assert _spec is not None, "time is a built-in module"
_time: Final = importlib.util.module_from_spec(_spec)
BuiltinImporter.exec_module(_time)
monotonic: Final[Callable[[], float]] = _time.monotonic
perf_counter: Final[Callable[[], float]] = _time.perf_counter


def protect(loop: asyncio.AbstractEventLoop) -> None:
    """Make an event loop that raftkv has created use the real clock, even if a test freezes the `time` module."""
    # Only asyncio's own loops need this, because uvloop does not use the `time` module.
    if isinstance(loop, asyncio.BaseEventLoop):
        # Assign the method directly, because using `vars(loop)` would slow down every attribute lookup on the loop.
        loop.time = monotonic  # type: ignore[method-assign]


def is_frozen(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop's clock has been replaced by a test's fake clock, such as freezegun's."""
    return abs(loop.time() - monotonic()) > FROZEN_OFFSET_MIN_S


def timeout(seconds: float) -> contextlib.AbstractAsyncContextManager[object, None]:
    """Return a context manager like `asyncio.timeout` that expires even if a test has frozen the loop's clock."""
    return _ThreadTimeout(seconds) if is_frozen(asyncio.get_running_loop()) else asyncio.timeout(seconds)


class _ThreadTimeout:
    """An asyncio timeout that uses a timer thread instead of the event loop's clock, which a test has frozen."""

    def __init__(self, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._scope = asyncio.timeout(None)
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
    """Sleep like `asyncio.sleep`, but wake up on time even if a test has frozen the event loop's clock."""
    loop = asyncio.get_running_loop()
    if not is_frozen(loop):
        return await asyncio.sleep(seconds)
    with contextlib.suppress(TimeoutError):
        async with timeout(seconds):
            await loop.create_future()
    return None
