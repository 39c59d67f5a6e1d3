"""Cancels an application, and tells when all of its work has ended.

- A thread cannot be stopped, so nothing is cancelled while a task of the request waits for one. That would only lose
  the response, and asgiref 3.11 would block the event loop until the thread has ended.
- Django and Quart run the view in a child task, which they cancel only for `http.disconnect`. They get that first.
- Other applications are cancelled through anyio if it is loaded, to respect its shields. But anyio cancels every later
  `await` too, such as the one that returns a connection to its pool. So the first cancellation interrupts only the
  current wait, and the second one all that follow.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import sys
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Final

from raftkv.common.context_variables import own_variable
from raftkv.integrations.asgi import waits

# Marks the tasks of a request, as child tasks inherit it. Middleware can be nested.
_REQUESTS: Final[ContextVar[tuple[object, ...]]] = own_variable("raftkv_asgi_requests", default=())
# A client's connections outlive the request that happened to open them.
_CONNECTION_MODULES: Final = ("raftkv.client.connections.", "raftkv.rpc.")


class Canceller:
    """Cancels the code inside `scope`, which then ends without an exception."""

    def __init__(self) -> None:
        self._mark = object()
        self._scopes: tuple[Any, Any] | None = None  # anyio's, which is not a dependency
        self._is_cancelled = False
        self._was_in_thread = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._jobs: set[concurrent.futures.Future[Any]] = set()
        self._listeners = 0
        self._may_hear = asyncio.Event()
        self.has_disconnected = False

    @property
    def has_interrupted(self) -> bool:
        """Whether the application was cancelled, or was told of the disconnect."""
        return self._is_cancelled or self.has_disconnected

    @contextlib.contextmanager
    def scope(self) -> Iterator[None]:
        """Enter this in the application's task."""
        _REQUESTS.set((*_REQUESTS.get(), self._mark))
        try:
            if (anyio := sys.modules.get("anyio")) is None:  # the application does not use it
                yield
            else:
                with anyio.CancelScope() as outer, anyio.CancelScope() as inner:
                    self._scopes = outer, inner
                    yield
        except asyncio.CancelledError:
            if not self.has_interrupted:
                raise

    async def hold_listener(self) -> None:
        """Wait until the application may learn of a disconnect."""
        self._listeners += 1
        try:
            await self._may_hear.wait()
        finally:
            self._listeners -= 1

    def release_listeners(self) -> None:
        """End `hold_listener`, now and from now on."""
        self._may_hear.set()

    def cancel(self, task: asyncio.Task[None]) -> bool:
        """Cancel `task`, which is inside `scope`. Return False if a thread stands in the way."""
        tasks = self._find_tasks()
        if not task.done() and task not in tasks:
            raise RuntimeError(f"cannot read the context of {task!r}")
        was_in_thread, self._was_in_thread = self._was_in_thread, any(map(_waits_for_thread, tasks))
        if was_in_thread or self._was_in_thread:  # a thread that has just ended gets time to deliver its response
            return False
        self._follow(tasks)
        if self._listeners and (task.done() or any(map(waits.is_in_asyncio_wait, tasks))):
            self.has_disconnected = True
            self.release_listeners()
            return True
        if self._scopes is None or self.has_disconnected or task.done():
            task.cancel()
        else:
            outer, inner = self._scopes
            outer.cancel()
            inner.shield = not self._is_cancelled
        self._is_cancelled = True
        return True

    def survivors(self) -> list[object]:
        """Return the tasks and executor jobs of an interrupted request that have not ended."""
        if self._tasks and all(task.done() for task in self._tasks):  # they may have started others
            self._tasks.clear()
            self._follow(self._find_tasks())
        return [*(task for task in self._tasks if not task.done()), *(job for job in self._jobs if not job.done())]

    def close(self) -> None:
        """Stop following tasks, which can outlive the request."""
        self._tasks.clear()

    def _find_tasks(self) -> set[asyncio.Task[Any]]:
        tasks = [task for task in asyncio.all_tasks() if self._mark in waits.context_of(task).get(_REQUESTS, ())]
        for task in tasks:  # a cancellation also reaches an awaited task that has another context
            if isinstance(awaited := waits.future_of(task), asyncio.Task) and awaited not in tasks:
                tasks.append(awaited)
        return {task for task in tasks if not waits.module_of(task).startswith(_CONNECTION_MODULES)}

    def _follow(self, tasks: set[asyncio.Task[Any]]) -> None:
        for task in tasks - self._tasks:
            self._tasks.add(task)
            self._note_jobs(task)

    def _note_jobs(self, task: asyncio.Task[Any]) -> None:
        """Look at `task` after each of its steps, as it can start a thread before the cancellation reaches it."""
        if task.done() or task not in self._tasks:
            return
        self._jobs = {job for job in (*self._jobs, *waits.executor_jobs(task)) if not job.done()}
        if (future := waits.future_of(task)) is None:
            task.get_loop().call_soon(self._note_jobs, task)
        else:
            future.add_done_callback(lambda _: self._note_jobs(task))


def _waits_for_thread(task: asyncio.Task[Any]) -> bool:
    return waits.is_in_thread_call(task) or any(not job.done() for job in waits.executor_jobs(task))
