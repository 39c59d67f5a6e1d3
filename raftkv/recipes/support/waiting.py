"""Helpers for timeouts and for waiting on watch events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftkv.client import DEFAULT, Compacted, Event, TimeoutArg, Watch


class Deadline:
    """The time `timeout_s` seconds from now. If `timeout_s` is None, the deadline never passes."""

    def __init__(self, timeout_s: float | None) -> None:
        self.timeout_s = timeout_s
        # With a timeout of 0, a call does not wait. It makes one attempt, within the client's own timeout.
        self.may_wait = timeout_s != 0
        self._expires_at = None if timeout_s is None else asyncio.get_running_loop().time() + timeout_s

    def remaining(self) -> float | None:
        """Return the remaining seconds, or None without a timeout.

        The minimum is 1 ms, because SDK calls reject a timeout of 0.
        """
        return None if self._expires_at is None else max(0.001, self._expires_at - asyncio.get_running_loop().time())

    def for_request(self) -> TimeoutArg:
        """Return the timeout for one request: the remaining time, or the client's default if `timeout_s` is 0."""
        return self.remaining() if self.may_wait else DEFAULT

    @property
    def passed(self) -> bool:
        """Whether no time is left."""
        return self._expires_at is not None and asyncio.get_running_loop().time() >= self._expires_at


async def wait_for_event(watch: Watch, wanted: Callable[[Event], bool]) -> bool:
    """Wait for an event that satisfies `wanted`, and return True. Always stop `watch` before returning.

    Return False if `watch` ends first, or if compaction has removed events that it has not delivered yet. In both
    cases, a wanted event may have been missed.
    """
    try:
        async for event in watch:
            if wanted(event):
                return True
    except Compacted:
        return False
    finally:
        watch.stop()
    return False


def is_put(event: Event) -> bool:
    """Return whether a key was written."""
    return event.kind == "put"


def is_delete(event: Event) -> bool:
    """Return whether a key was deleted, explicitly or because its lease expired."""
    return event.kind == "delete"


def is_any_event(event: Event) -> bool:
    """Return True for every event."""
    return True
