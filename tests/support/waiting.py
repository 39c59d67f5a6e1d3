"""Waiting for a state. A test never sleeps for one, because no fixed time is enough on a busy machine."""

from __future__ import annotations

import asyncio
import inspect
import time

TIMEOUT_S = 60.0
_PAUSE_S_MIN, _PAUSE_S_MAX = 0.002, 0.1


def until(condition, what="", timeout_s=TIMEOUT_S, *, pause_s_max=_PAUSE_S_MAX):
    """Call `condition` until its result is true, and return that result."""
    pauses = _pauses(condition, what, timeout_s)
    while not (result := condition()):
        time.sleep(min(next(pauses), pause_s_max))
    assert not inspect.iscoroutine(result), "use `await eventually(...)`"
    return result


async def eventually(condition, what="", timeout_s=TIMEOUT_S):
    """Like `until`, on an event loop. `condition` may be a coroutine function."""
    pauses = _pauses(condition, what, timeout_s)
    while True:
        result = condition()
        if result := await result if inspect.iscoroutine(result) else result:
            return result
        await asyncio.sleep(next(pauses))


def _pauses(condition, what, timeout_s):
    """Yield pauses that grow with the time waited, so that short waits end soon and long ones cost little."""
    began = time.monotonic()
    while (waited_s := time.monotonic() - began) < timeout_s:
        yield min(max(waited_s / 10, _PAUSE_S_MIN), _PAUSE_S_MAX)
    raise AssertionError(f"waited {timeout_s:g} s in vain for {what or condition}")
