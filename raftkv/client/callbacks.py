"""Calls the user's callbacks, such as those for the loss of a lease, a lock or leadership."""

from __future__ import annotations

import asyncio
import inspect
import logging
import threading
from collections.abc import Callable
from typing import Final

LOG: Final = logging.getLogger("raftkv")


class Callbacks:
    """A set of one-shot callbacks. If a callback raises, the error is logged and the other callbacks still run."""

    __slots__ = ("_callbacks",)

    def __init__(self) -> None:
        self._callbacks: dict[object, Callable[[], None]] = {}

    def add(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Add a callback, which takes no arguments. Return a function that removes the callback."""
        key = object()
        self._callbacks[key] = callback

        def remove() -> None:
            self._callbacks.pop(key, None)

        return remove

    def clear(self) -> None:
        """Remove all callbacks."""
        self._callbacks.clear()

    def fire(self) -> None:
        """Call and remove all callbacks."""
        callbacks, self._callbacks = self._callbacks, {}
        for callback in callbacks.values():
            call_and_log_errors(callback)


def call_and_log_errors(callback: Callable[[], None]) -> None:
    """Call `callback` and log its exception, if any."""
    call_logged("raftkv client: the callback %r for a lost lease, lock or leadership failed", callback, callback)


def call_logged(text: str, subject: object, callback: Callable[..., object], *arguments: object) -> None:
    """Call `callback` with `arguments`. If it raises, log the exception with the message `text % subject`."""
    try:
        if inspect.iscoroutine(result := callback(*arguments)):
            result.close()
            LOG.error("%s: it is an `async def`, so it has not run; pass a plain function", text % (subject,))
    except Exception, asyncio.CancelledError:
        # A callback raises CancelledError if it asks a cancelled task for its result. That error would end the client's
        # own task without a message. It is never a real cancellation, because a callback cannot await.
        LOG.exception(text, subject)
    except SystemExit:
        if threading.current_thread() is threading.main_thread():
            raise
        LOG.exception("%s: sys.exit ends a process only in its main thread", text % (subject,))
