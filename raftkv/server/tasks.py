"""Runs a node's work in turns, background tasks and threads.

A *turn* is one run of the node's driver, which executes all of Raft's pending actions, such as writing entries and
sending messages. A turn is not an iteration of the event loop: an iteration runs a turn only if one is due.
`raftkv.server.runtime.runtime` describes the steps of a turn.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from typing import Any, ParamSpec, TypeVar

from raftkv.common.shield import shield
from raftkv.storage.errors import SnapshotFailed

P = ParamSpec("P")
T = TypeVar("T")

Spawn = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
"""A function that starts a background task from a coroutine and a task name. Stopping the node cancels the task."""
Clock = Callable[[], float]
"""A function that returns a time in seconds. Unless documented otherwise, a `Clock` is `Environment.clock`."""
NewExecutor = Callable[[int, str], Executor]
"""A function that creates a thread pool, given the number of threads and a name for them."""


class TurnScheduler:
    """Schedules a node's turns. A turn is one pass in which `Runtime` executes the node's pending I/O effects."""

    def __init__(self, run: Callable[[], None]) -> None:
        """Create a scheduler whose `schedule` method has the event loop call `run`.

        `run` must clear `is_scheduled` before it does any work.
        """
        self._run = run
        self._loop = asyncio.get_running_loop()
        self.is_scheduled = False
        # One call of `run` serves many requests, so it must not inherit the tracing context of the request that
        # scheduled it.
        self.context = contextvars.copy_context()

    def schedule(self) -> None:
        """Schedule a call of `run`, unless one is scheduled already.

        That one call handles all the work that arrives in this iteration of the event loop.
        """
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._run, context=self.context)


class Tasks:
    """The background tasks of one node. If a task raises an exception, the task group `group` fails."""

    def __init__(self) -> None:
        self.group = asyncio.TaskGroup()
        # This flag is set once the node has begun to stop.
        self.stopping = False
        self._is_cancelled = False
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task. The node's owner must already have entered `async with tasks.group`."""
        if self._is_cancelled:
            # After `cancel`, the node may still call `spawn` until it is closed, but the task group may have ended
            # already. So create the task outside the group, and cancel it at once.
            task = asyncio.create_task(coroutine, name=name)
            task.cancel()
            return task
        task = self.group.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def cancel(self) -> None:
        """Cancel all tasks, including any that `spawn` starts later."""
        self._is_cancelled = True
        for task in self._tasks:
            task.cancel()


async def to_thread_uncancellable(call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `call` in a thread. On cancellation, wait for the thread, because it may be writing files."""
    return await in_stoppable_thread(lambda: None, call, *args, **kwargs)


async def in_stoppable_thread(stop: Callable[[], None], call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `call` in a thread. On cancellation, call `stop` and wait for the thread.

    `stop` must make `call` finish early. If `call` works on a snapshot, stopping it makes it raise `SnapshotFailed`.
    After a cancellation, that exception is therefore suppressed.
    """
    thread_task = asyncio.ensure_future(asyncio.to_thread(call, *args, **kwargs))
    try:
        return await shield(thread_task)
    except asyncio.CancelledError:
        stop()
        while not thread_task.done():
            # Ignore further cancellations until the thread ends. Otherwise the caller would close resources that the
            # thread is still using.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait((thread_task,))
        error = None if thread_task.cancelled() else thread_task.exception()
        if error is not None and not isinstance(error, SnapshotFailed):
            raise error from None
        raise
