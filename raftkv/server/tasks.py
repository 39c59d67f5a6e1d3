"""Runs a node's work in turns, background tasks and threads.

A *turn* is one pass of the node's driver, which executes all pending effects. It is not an iteration of the event loop:
an iteration runs a turn only if one is due. `raftkv.server.runtime.runtime` describes the steps of a turn.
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
"""Returns seconds. Unless its user says otherwise, it is `Environment.clock`."""
NewExecutor = Callable[[int, str], Executor]
"""Creates a pool from the number of its threads and their name."""


class TurnScheduler:
    """Schedules the turns of one node; see `Runtime`."""

    def __init__(self, run: Callable[[], None]) -> None:
        """`run` runs a scheduled turn, and must first clear `is_scheduled`."""
        self._run = run
        self._loop = asyncio.get_running_loop()
        self.is_scheduled = False
        # A turn serves many requests, so it must not inherit the tracing context of the request that scheduled it.
        self.context = contextvars.copy_context()

    def schedule(self) -> None:
        """Run a turn soon, together with whatever else arrives in this iteration of the event loop."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self._loop.call_soon(self._run, context=self.context)


class Tasks:
    """The background tasks of one node. If one of them fails, `group` fails."""

    def __init__(self) -> None:
        self.group = asyncio.TaskGroup()
        self.stopping = False  # whether the node has begun to stop
        self._is_cancelled = False
        self._tasks: set[asyncio.Task[None]] = set()

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Start a background task. `group` must have been entered."""
        if self._is_cancelled:  # turns go on until the node is closed, but the group may have ended already
            task = asyncio.create_task(coroutine, name=name)
            task.cancel()
            return task
        task = self.group.create_task(coroutine, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def cancel(self) -> None:
        """Cancel all tasks, and those that are started later."""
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
            with contextlib.suppress(asyncio.CancelledError):  # the caller would close what the thread is using
                await asyncio.wait((thread_task,))
        error = None if thread_task.cancelled() else thread_task.exception()
        if error is not None and not isinstance(error, SnapshotFailed):
            raise error from None
        raise
