"""Callbacks for the loss of a lease, a lock or leadership."""

from __future__ import annotations

import logging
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
    try:
        callback()
    except Exception:
        LOG.exception("raftkv client: the callback %r for a lost lease, lock or leadership failed", callback)
