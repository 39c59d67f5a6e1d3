"""Keeps Ctrl-C working on Windows while the main thread waits.

On Windows, a signal does not interrupt a wait for a lock, nor a wait for an event, a queue or a thread, which all use
locks. Python runs the signal handler only after the wait. Every long wait of the SDK therefore goes through `wait`,
which splits it into short waits.
"""

from __future__ import annotations

import asyncio
import math
import signal
import sys
import threading
from collections.abc import Callable
from typing import Final, TypeVar

from raftkv.host_process import real_time

T = TypeVar("T")
NEEDS_SLICES: Final = sys.platform.startswith("win")
SLICE_S: Final = 0.1


def _is_at_risk() -> bool:
    return NEEDS_SLICES and threading.current_thread() is threading.main_thread()


def slice_of(timeout_s: float) -> float:
    """Return the timeout for the next wait of a caller that repeats its waits in its own loop.

    This is `timeout_s`, but at most `SLICE_S` in the main thread on Windows, so that Ctrl-C can take effect.
    """
    return min(timeout_s, SLICE_S) if _is_at_risk() else timeout_s


def wait(wait_once: Callable[[float | None], T], timeout_s: float | None = None) -> T:
    """Call `wait_once(timeout_s)` and return its result, but keep Ctrl-C working during the wait.

    In the main thread on Windows, `wait_once` is called repeatedly with short timeouts. It must return a false value
    after a timeout, as `Event.wait` does.
    """
    if not _is_at_risk():
        return wait_once(timeout_s)
    deadline = math.inf if timeout_s is None else real_time.monotonic() + timeout_s
    while True:
        result = wait_once(max(0.0, min(SLICE_S, deadline - real_time.monotonic())))
        if result or real_time.monotonic() >= deadline:
            return result


def join(thread: threading.Thread) -> None:
    """Wait for `thread` to end, in a way that Ctrl-C can interrupt even on Windows."""

    def has_ended(timeout_s: float | None) -> bool:
        thread.join(timeout_s)
        return not thread.is_alive()

    wait(has_ended)


class Event(threading.Event):
    """A `threading.Event` whose `wait` can be interrupted with Ctrl-C, even on Windows."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to `timeout` seconds for the event. Return whether it is set."""
        return wait(super().wait, timeout)


def new_background_loop() -> asyncio.AbstractEventLoop:
    """Create an event loop for another thread, without changing the process's signal wake-up descriptor.

    On Windows, a new loop would otherwise replace the socket through which a signal wakes the application's own loop.
    """
    if not _is_at_risk():
        return asyncio.new_event_loop()
    wakeup_fd = signal.set_wakeup_fd(-1)
    try:
        return asyncio.new_event_loop()
    finally:
        signal.set_wakeup_fd(wakeup_fd)
