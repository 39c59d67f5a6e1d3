"""Cancels an application so that its task does not end before the thread of a `def` handler.

Starlette and FastAPI run such handlers through anyio. `Task.cancel` leaves that thread behind, whereas anyio's own
cancellation waits for it. But anyio cancels every later `await` too, such as the one that returns a connection to its
pool. So the first cancellation interrupts only the current wait, and the second one all that follow.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import sys
from collections.abc import Iterator
from typing import Any


class Canceller:
    """Cancels the code inside `scope`, which then ends without an exception."""

    def __init__(self) -> None:
        self._scopes: tuple[Any, Any] | None = None  # anyio's, which is not a dependency
        self._is_cancelled = False

    @contextlib.contextmanager
    def scope(self) -> Iterator[None]:
        """Enter this in the application's task."""
        try:
            if (anyio := sys.modules.get("anyio")) is None:  # the application does not use it
                yield
            else:
                with anyio.CancelScope() as outer, anyio.CancelScope() as inner:
                    self._scopes = outer, inner
                    yield
        except asyncio.CancelledError:
            if not self._is_cancelled:
                raise

    def cancel(self, task: asyncio.Task[None]) -> None:
        """Cancel `task`, which is inside `scope`, unless asyncio would leave its thread behind."""
        if _is_in_to_thread(task):
            return
        if self._scopes is None:
            task.cancel()
        else:
            outer, inner = self._scopes
            outer.cancel()  # delivered at once, except to a wait for a thread
            inner.shield = not self._is_cancelled
        self._is_cancelled = True


def _is_in_to_thread(task: asyncio.Task[None]) -> bool:
    awaited: Any = task.get_coro()
    while inspect.iscoroutine(awaited) and awaited.cr_code is not asyncio.to_thread.__code__:
        awaited = awaited.cr_await
    return inspect.iscoroutine(awaited)
