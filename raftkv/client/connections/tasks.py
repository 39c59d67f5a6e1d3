"""`Tasks`: the background tasks of one client.

As in a TaskGroup, a task's failure is not lost, and no task outlives `close`. Unlike a TaskGroup, the tasks can be
stopped and started again, which a client needs after its program has cancelled all tasks; see `shutdown`.

    stopped --start--> started --stop--> stopped
    stopped or started --close--> ended

Each `Phase` of the pool's `lifecycle` implies one of these three states. New work waits while the tasks are stopped,
runs at once while they are started, and is dropped once they have ended.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

from raftkv.client.connections.lifecycle import Lifecycle, LifecycleEvent
from raftkv.common.cancelling import being_cancelled
from raftkv.common.context_variables import own_variable

Work: TypeAlias = Callable[[], Awaitable[None]]

is_background: Final = own_variable("raftkv background", False)
"""True in a client's background tasks, and in the tasks that they start."""


@dataclass(slots=True, eq=False)
class _Job:
    """Work that runs in a task, or waits for `Tasks.start`."""

    work: Work
    name: str
    restarts: bool = False
    on_end: Callable[[], object] | None = None
    task: asyncio.Task[None] | None = None
    is_cancelled: bool = False


class Tasks:
    """The background tasks of one `Pool`. They serve all callers, so they inherit no caller's deadline or trace.

    Attributes:
        awaited_by_close: has a future for each unfinished job that `spawn_awaited_by_close` has started.
    """

    def __init__(
        self,
        lifecycle: Lifecycle,
        *,
        on_failure: Callable[[Exception], None],
        on_interrupted: Callable[[], None],
        on_change: Callable[[], None],
        on_closed: Callable[[], None],
    ) -> None:
        """Create the set of tasks, which is stopped until `start`.

        Args:
            on_interrupted: called if the program has ended a task, either by cancelling it or with an exception from a
                signal handler.
            on_change: called after a task has ended.
            on_closed: called when the last task has ended after `close`, and by each later `close`.
        """
        self._lifecycle: Final = lifecycle
        self._on_failure = on_failure
        self._on_interrupted = on_interrupted
        self._on_change = on_change
        self._on_closed = on_closed
        self._jobs: dict[_Job, None] = {}  # an ordered set
        self._running: dict[asyncio.Task[None], _Job] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self.awaited_by_close: Final[set[asyncio.Future[None]]] = set()

    @property
    def is_started(self) -> bool:
        """Whether the tasks are started, so that `spawn` runs new work at once."""
        return self._lifecycle.phase.has_started_tasks

    @property
    def is_closed(self) -> bool:
        """Whether `close` has cancelled the tasks for good."""
        return self._lifecycle.phase.has_ended_tasks

    @property
    def is_stopping(self) -> bool:
        """Whether some tasks have yet to end after `stop` or `close`."""
        return not self.is_started and bool(self._running)

    def spawn(
        self, work: Work, name: str, *, restarts: bool = False, on_end: Callable[[], object] | None = None
    ) -> Callable[[], None]:
        """Run `work()` in the background, and return a function that cancels it.

        If `work` raises an exception, the whole client fails, and its later calls raise an error.

        Args:
            restarts: if `stop` interrupts the work, the next `start` calls it again.
            on_end: called when the work has ended for good, even if it has never begun.
        """
        job = _Job(work, name, restarts, on_end)
        self._jobs[job] = None
        if self.is_closed:
            self._remove(job)
        elif self.is_started:
            self._launch(job)
        return lambda: self._cancel(job)

    def spawn_awaited_by_close(self, work: Work, name: str) -> asyncio.Future[None]:
        """Run `work()` in the background, make `Pool.close` wait for it, and return a future for its end.

        This is for a request, such as a lock's release, that should reach the cluster even if the client or the program
        ends meanwhile. `work` must be safe to repeat, because it runs again if `stop` interrupts it.
        """
        assert self._loop is not None, "the tasks have never been started"
        self.awaited_by_close.add(ended := self._loop.create_future())

        def on_end() -> None:
            self.awaited_by_close.remove(ended)
            ended.set_result(None)

        self.spawn(work, name, restarts=True, on_end=on_end)
        return ended

    def start(self) -> None:
        """Start a task for each waiting job. From now on, `spawn` runs new work at once."""
        assert not self._running, "the earlier tasks must end first"
        self._loop = asyncio.get_running_loop()
        self._lifecycle.advance(LifecycleEvent.START)
        for job in tuple(self._jobs):
            # With an eager task factory, a job that this `for` loop has already launched may have cancelled `job`.
            if job in self._jobs:
                self._launch(job)

    def stop(self, then: Work) -> None:
        """Cancel all tasks, and run `then` when they have ended. Do nothing if they are stopped already."""
        if self.is_started:
            self._lifecycle.advance(LifecycleEvent.STOP)
            self._cancel_running()
            self.run_last(then)

    def run_last(self, work: Work) -> None:
        """Run `work()` when the tasks that `stop` or `close` has cancelled have ended."""
        self._launch(_Job(partial(_run_after, tuple(self._running), work), "cleanup"))

    def close(self) -> None:
        """Cancel all tasks for good."""
        was_started = self.is_started
        self._lifecycle.advance(LifecycleEvent.END)
        # If `stop` has run, the tasks are already cancelled, and the cleanup task that it started must not be
        # cancelled.
        if was_started:
            self._cancel_running()
        for job in tuple(self._jobs):
            if job.task is None:
                self._remove(job)
        self._finish_closing()

    async def wait_stopped(self) -> None:
        """Wait for the tasks to end after `stop` or `close`."""
        if self._running:
            await asyncio.wait(self._running)

    def _launch(self, job: _Job) -> None:
        assert self._loop is not None
        name = f"raftkv-client {job.name}"
        task = job.task = self._loop.create_task(_run(job), name=name, context=contextvars.Context())
        self._running[task] = job
        task.add_done_callback(self._on_task_done, context=contextvars.Context())

    def _cancel_running(self) -> None:
        for task in tuple(self._running):
            task.cancel()

    def _cancel(self, job: _Job) -> None:
        if job.is_cancelled:
            return
        job.is_cancelled = True
        job.restarts = False
        if job.task is None:
            self._remove(job)
        elif not (loop := job.task.get_loop()).is_closed():
            # Defer the cancellation, because the caller may be the job's own task.
            loop.call_soon(job.task.cancel)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        job = self._running[task]
        error = None if task.cancelled() else task.exception()
        was_interrupted = error is not None or (task.cancelled() and task.cancelling() > 0)
        if isinstance(error, Exception):
            self._on_failure(error)
        elif self.is_started and (error is not None or (was_interrupted and job.restarts)):
            self._on_interrupted()
        del self._running[task]
        job.task = None
        if self.is_closed or not (was_interrupted and job.restarts):
            self._remove(job)
        self._finish_closing()
        self._on_change()

    def _remove(self, job: _Job) -> None:
        if job in self._jobs:
            del self._jobs[job]
            if job.on_end is not None:
                job.on_end()

    def _finish_closing(self) -> None:
        if self.is_closed and not self._running:
            self._on_closed()


async def _run_after(tasks: tuple[asyncio.Task[None], ...], work: Work) -> None:
    if tasks:
        await asyncio.wait(tasks)
    await work()


async def _run(job: _Job) -> None:
    is_background.set(True)
    try:
        await job.work()
    except asyncio.CancelledError as error:
        if being_cancelled() or not job.restarts:
            raise
        # Other tasks rely on work that `restarts`, and would wait for ever if it ended without a message.
        raise RuntimeError(f"the task {job.name!r} awaited something that was cancelled") from error
    except SystemExit, KeyboardInterrupt:
        if not being_cancelled():
            raise
        # A signal handler raised this exception in a child task of a TaskGroup, and it has already stopped the event
        # loop once. The group is now raising it again, which would stop the loop a second time and cut short the
        # cleanup of all the program's tasks.
        raise asyncio.CancelledError from None
