"""Runs a coroutine without a task for as long as it needs none.

A task starts, and wakes up, one iteration of the event loop later than it could. A blocking caller has nobody to share
those iterations with. So its simple calls start at once, and the pipeline resumes them as it reads their responses.

Such a coroutine may await any future. It must await `ensure_task` before anything that uses `asyncio.current_task`,
as timeouts and task groups do.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Coroutine
from typing import Any, Final

running: Final[dict[asyncio.AbstractEventLoop, Taskless]] = {}
"""What each loop is executing right now, if that has no task."""


async def ensure_task() -> None:
    """Continue in a task."""
    if running and asyncio.get_running_loop() in running:
        await asyncio.sleep(0)


class Taskless:
    """Drives a coroutine that handles its own errors. The first `step` starts it."""

    __slots__ = ("_awaited", "_context", "_coroutine", "_loop", "_must_cancel")

    def __init__(self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, None]) -> None:
        self._loop: Final = loop
        self._coroutine: Final = coroutine
        self._context: Final = contextvars.copy_context()
        self._awaited: asyncio.Future[Any] | None = None  # or the task that has taken over
        self._must_cancel = False

    def step(self, _: object = None) -> None:
        """Run the coroutine until it waits."""
        running[self._loop], self._awaited = self, None
        try:
            if self._must_cancel:
                self._must_cancel = False
                awaited = self._context.run(self._coroutine.throw, asyncio.CancelledError())
            else:
                awaited = self._context.run(self._coroutine.send, None)
        except (StopIteration, asyncio.CancelledError):
            return
        finally:
            del running[self._loop]
        if awaited is None:
            self._awaited = self._loop.create_task(self._coroutine, context=self._context)
        else:
            awaited._asyncio_future_blocking = False  # as a task does; see `asyncio.isfuture`
            awaited.add_done_callback(self.step)
            self._awaited = awaited

    def detach_from(self, future: asyncio.Future[Any]) -> bool:
        """Return whether the coroutine waits for `future`. If so, the caller must resolve that and call `step`."""
        return future.remove_done_callback(self.step) > 0

    def cancel(self) -> None:
        """Like `Task.cancel`."""
        self._must_cancel = self._awaited is None or not self._awaited.cancel()
