"""Cancels the ASGI application's handling of one request, and detects when all of its work has ended.

- A thread cannot be stopped, so nothing is cancelled while a task of the request waits for a thread. Cancelling would
  only lose the response, and asgiref 3.11 would block the event loop until the thread has ended.
- A framework that runs the view in a child task and awaits it with `asyncio.wait` cancels it only on `http.disconnect`.
  So such a framework first gets that message.
- Other applications are cancelled through anyio if it is loaded, to respect its shielded scopes. But anyio also cancels
  every later `await`, such as one that returns a connection to its pool. So the first cancellation interrupts only
  the current `await`, and a second cancellation interrupts all that follow.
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

# This context variable identifies the tasks that belong to a request, because child tasks inherit it. It holds a tuple
# of markers, because the middleware can be nested.
_REQUESTS: Final[ContextVar[tuple[object, ...]]] = own_variable("raftkv_asgi_requests", default=())
# Tasks that run code of these modules do not count as part of a request, because an SDK client's connections outlive
# the request that happened to open them.
_CONNECTION_MODULES: Final = ("raftkv.client.connections.", "raftkv.rpc.")


class Canceller:
    """Cancels the code that runs inside `with canceller.scope()`. That block then exits without an exception."""

    def __init__(self) -> None:
        self._mark = object()
        # The outer and inner `anyio.CancelScope`, if anyio is loaded. They are typed as `Any` because raftkv does not
        # depend on anyio.
        self._scopes: tuple[Any, Any] | None = None
        self._is_cancelled = False
        self._was_in_thread = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._jobs: set[concurrent.futures.Future[Any]] = set()
        self._listeners = 0
        self._may_hear = asyncio.Event()
        self.has_disconnected = False

    @property
    def has_interrupted(self) -> bool:
        """Whether the application has been cancelled, or has been notified that the caller disconnected."""
        return self._is_cancelled or self.has_disconnected

    @contextlib.contextmanager
    def scope(self) -> Iterator[None]:
        """Mark the enclosed code as the code that `cancel` interrupts. Enter this in the application's task."""
        _REQUESTS.set((*_REQUESTS.get(), self._mark))
        try:
            # If anyio has not been imported, the application does not use it.
            if (anyio := sys.modules.get("anyio")) is None:
                yield
            else:
                with anyio.CancelScope() as outer, anyio.CancelScope() as inner:
                    self._scopes = outer, inner
                    yield
        except asyncio.CancelledError:
            if not self.has_interrupted:
                raise

    async def hold_listener(self) -> None:
        """Block a `receive` call of the application until `release_listeners` allows it to learn of a disconnect."""
        self._listeners += 1
        try:
            await self._may_hear.wait()
        finally:
            self._listeners -= 1

    def release_listeners(self) -> None:
        """Make all current and future calls of `hold_listener` return."""
        self._may_hear.set()

    def cancel(self, task: asyncio.Task[None]) -> bool:
        """Cancel `task`, which runs inside `scope`.

        Return False without cancelling if the request is waiting for a thread, or if it was waiting for a thread when
        this method was last called.
        """
        tasks = self._find_tasks()
        if not task.done() and task not in tasks:
            raise RuntimeError(f"cannot read the context of {task!r}")
        was_in_thread, self._was_in_thread = self._was_in_thread, any(map(_waits_for_thread, tasks))
        # Also postpone the cancellation if the request was waiting for a thread at the previous call. A thread that has
        # just ended thus gets time to deliver its response.
        if was_in_thread or self._was_in_thread:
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
        # When all known tasks have ended, search again, because they may have started other tasks.
        if self._tasks and all(task.done() for task in self._tasks):
            self._tasks.clear()
            self._follow(self._find_tasks())
        return [*(task for task in self._tasks if not task.done()), *(job for job in self._jobs if not job.done())]

    def close(self) -> None:
        """Stop tracking the request's tasks, some of which can outlive the request."""
        self._tasks.clear()

    def _find_tasks(self) -> set[asyncio.Task[Any]]:
        tasks = [task for task in asyncio.all_tasks() if self._mark in task.get_context().get(_REQUESTS, ())]
        # Add the tasks that these tasks await. A cancellation reaches an awaited task even if it has a different
        # context.
        for task in tasks:
            if isinstance(awaited := waits.future_of(task), asyncio.Task) and awaited not in tasks:
                tasks.append(awaited)
        return {task for task in tasks if not waits.module_of(task).startswith(_CONNECTION_MODULES)}

    def _follow(self, tasks: set[asyncio.Task[Any]]) -> None:
        for task in tasks - self._tasks:
            self._tasks.add(task)
            self._note_jobs(task)

    def _note_jobs(self, task: asyncio.Task[Any]) -> None:
        """Record the executor jobs that `task` waits for, and repeat this after each of its steps.

        The repetition is needed because the task can start a thread before the cancellation reaches it.
        """
        if task.done() or task not in self._tasks:
            return
        self._jobs = {job for job in (*self._jobs, *waits.executor_jobs(task)) if not job.done()}
        if (future := waits.future_of(task)) is None:
            task.get_loop().call_soon(self._note_jobs, task)
        else:
            future.add_done_callback(lambda _: self._note_jobs(task))


def _waits_for_thread(task: asyncio.Task[Any]) -> bool:
    return waits.is_in_thread_call(task) or any(not job.done() for job in waits.executor_jobs(task))
