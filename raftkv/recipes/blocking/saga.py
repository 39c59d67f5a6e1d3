"""Blocking wrapper for `raftkv.recipes.Saga`, a sequence of steps that is either completed or compensated.

The asyncio `Saga` runs in the client's event-loop thread (the *loop thread*), and hands each step function to another
thread as a `_Job`. One call of a step function is an *attempt*. The function gets a `StepAttempt` as its argument.

A *worker* is a `run` or `work` call, in any process. A worker *owns* a saga while running it. A saga is *stuck* if it
needs an operator's decision.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import Empty, SimpleQueue
from typing import Any, Final

from raftkv.client import Client, Closed, Duration, LockLost, Text
from raftkv.client.blocking.coordination import as_coroutine
from raftkv.client.blocking.twins import Wrapper
from raftkv.client.deadline_scope import cancel_on_caller_deadline
from raftkv.host_process import ctrl_c, sigterm
from raftkv.recipes.resilience.deadlines import raise_if_expired, remaining_s
from raftkv.recipes.support.names import check_count
from raftkv.recipes.support.shared_leases import in_background  # starts a task that may outlive its caller
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous
from raftkv.recipes.workflows.saga import saga
from raftkv.recipes.workflows.saga.execution import STORE_RESULT_WAIT_S
from raftkv.recipes.workflows.saga.saga import Resolution, SagaId
from raftkv.recipes.workflows.saga.state import SagaState
from raftkv.recipes.workflows.saga.steps import Step, StepAttempt

POLL_MAX_S: Final = 3600.0  # `SimpleQueue.get` rejects an infinite timeout
RELEASE_WAIT_S: Final = 2.0  # how long `work` waits at its end until other workers can have its sagas


class Saga(Wrapper):
    """Works like `raftkv.recipes.Saga`, with synchronous functions as steps.

    See the methods of `raftkv.recipes.Saga` for details.

    Args:
        name: the name under which the sagas are stored. Each saga under this name has its own id.
        ttl: seconds after which other workers take over the sagas of a dead worker.
        keep: seconds to retain a finished saga; None retains it forever.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        steps: Sequence[Step] = (),
        *,
        ttl: Duration = 10.0,
        keep: Duration | None = None,
    ) -> None:
        check_client(client, Client)
        self._loop_thread = client.loop_thread
        self._wrapped = saga.Saga(client.async_client, name, steps, ttl=ttl, keep=keep)
        for step in steps:
            check_synchronous("steps", step.action)
            check_synchronous("steps", step.compensate or step.action)  # `compensate` may be None
        self._is_stopping = False
        self._stopped = asyncio.Event()  # used only in the loop thread

    def start(self, id: SagaId, data: object = None) -> bool:
        """Store a new saga for `work` to run, with `data` as its input. Return False if the id already exists."""
        return self._loop_thread.run(self._wrapped.start(id, data))

    def run(self, id: SagaId, data: object = None) -> SagaState:
        """Start a saga unless it exists, and return its state when it is completed, compensated or stuck.

        The steps run in the calling thread. Inside a `with deadline(...)` block, this method raises TimeIsUp when the
        deadline passes. Most raftkv calls do so only with `deadline(..., interrupt=True)`, but this one always does.
        """
        raise_if_expired()
        initial_state = self._wrapped._initial_state(id, data)
        jobs: SimpleQueue[_Job | None] = SimpleQueue()  # None signals that the saga's task has finished
        tasks: list[asyncio.Task[SagaState]] = []  # holds the saga's task once the loop thread has created it

        async def call_step(function: Callable[[StepAttempt], object], attempt: StepAttempt) -> object:
            job = _Job(function, attempt)
            jobs.put(job)
            try:
                await asyncio.wait([job.result])
            except asyncio.CancelledError:
                if not sigterm.received():
                    job.result.cancel()
                    raise
                attempt._is_stopping = True
                await asyncio.wait([job.result])
            return await job.outcome()

        def cancel() -> None:
            self._loop_thread.schedule_release(lambda: [task.cancel() for task in tasks])

        def start_saga_task() -> None:
            tasks.append(in_background(self._wrapped._run(initial_state, call_step)))
            tasks[0].add_done_callback(lambda _: jobs.put(None))

        try:
            self._loop_thread.run(as_coroutine(start_saga_task))
            # After a successful step, allow time to store its result even if the caller's deadline has passed.
            step_succeeded = False
            with sigterm.stopping_with(cancel):
                while (job := _next_job(jobs, min_wait_s=STORE_RESULT_WAIT_S if step_succeeded else 0.0)) is not None:
                    raise_if_expired()
                    step_succeeded = job.run()
                if sigterm.received():
                    self._loop_thread.run(self._wind_down(tasks))
        except BaseException:
            cancel()
            raise
        if tasks[0].cancelled() and sigterm.received():  # the process still waits for other work
            raise LockLost(f"saga {id!r} is left to others: this worker is stopping", code="LOCK_LOST")
        return tasks[0].result()

    def work(self, *, concurrency: int = 16) -> None:
        """Run sagas that no worker owns, until `stop` is called. The steps run in up to `concurrency` new threads.

        Ctrl-C ends this call like `stop`, and so does SIGTERM if the application does not handle it.
        """
        check_count("concurrency", concurrency, saga.CONCURRENCY_MAX)
        tasks: list[asyncio.Task[None]] = []  # holds the worker's task once the loop thread has created it
        with sigterm.stopping_with(self.stop), ThreadPoolExecutor(concurrency, "raftkv-saga") as executor:

            async def call_step(function: Callable[[StepAttempt], object], attempt: StepAttempt) -> object:
                job = _Job(function, attempt)
                try:
                    job_future = asyncio.wrap_future(executor.submit(job.run))
                except RuntimeError:  # the process is exiting, which must not count as a failure of the step
                    raise asyncio.CancelledError from None
                # A thread cannot be cancelled, so ignore cancellation until the step finishes. This worker then still
                # owns the saga, and can store the step's result.
                while not job_future.done():
                    try:
                        await asyncio.wait([job_future])
                    except asyncio.CancelledError:
                        attempt._is_stopping = True
                # `job.run` lets SystemExit through. Wrap the exception, so that it cannot stop the client's event loop.
                if (error := job_future.exception()) is not None:
                    raise RuntimeError(f"the step raised {error!r}") from error
                return await job.outcome()

            try:
                self._loop_thread.run(self._until_stopped(lambda: self._wrapped._work(concurrency, call_step), tasks))
            finally:
                if tasks:
                    with contextlib.suppress(Closed):
                        self._loop_thread.run(self._wind_down(tasks))

    async def _wind_down(self, tasks: list[asyncio.Task[Any]]) -> None:
        """Wait until the results of the last steps are stored, and the sagas are released. The process may end next."""
        await asyncio.wait(tasks)
        if self._wrapped._releases:
            await asyncio.wait(self._wrapped._releases, timeout=RELEASE_WAIT_S)

    @cancel_on_caller_deadline
    async def _until_stopped(
        self, work: Callable[[], Coroutine[Any, Any, None]], tasks: list[asyncio.Task[None]]
    ) -> None:
        if self._is_stopping:
            return
        work_task, stop_task = in_background(work()), in_background(self._stopped.wait())
        tasks.append(work_task)
        try:
            await asyncio.wait([work_task, stop_task], return_when=asyncio.FIRST_COMPLETED)
        finally:
            work_task.cancel()
            stop_task.cancel()
        await asyncio.wait([work_task])
        if not work_task.cancelled():
            work_task.result()

    def stop(self) -> None:
        """Stop `work` permanently. Callable from any thread, and from a signal handler.

        `work` returns once the running steps have ended. They learn of the stop from `StepAttempt.check`.
        """
        self._is_stopping = True
        self._loop_thread.schedule_release(self._stopped.set)

    def state(self, id: SagaId) -> SagaState | None:
        """Return a saga's state, or None if the saga does not exist."""
        return self._loop_thread.run(self._wrapped.state(id))

    def states(self) -> Iterator[SagaState]:
        """Yield the states of all sagas."""
        return self._loop_thread.iterate(self._wrapped.states())

    def wait(self, id: SagaId, *, timeout: Duration | None = None) -> SagaState:
        """Wait until a saga is completed, compensated or stuck."""
        return self._loop_thread.run(self._wrapped.wait(id, timeout=timeout))

    def stuck(self) -> tuple[SagaState, ...]:
        """Return the sagas that cannot proceed without an operator's decision."""
        return self._loop_thread.run(self._wrapped.stuck())

    def delete_finished(self, *, older_than: Duration = 0.0) -> int:
        """Delete the sagas that finished at least `older_than` seconds ago, and return how many."""
        return self._loop_thread.run(self._wrapped.delete_finished(older_than=older_than))

    def resolve(self, id: SagaId, decision: Resolution, *, note: str = "", result: object = None) -> None:
        """Record an operator's decision about a stuck saga.

        Args:
            decision: "retry" runs the stuck step again. "done" declares that the step has taken effect. "compensate"
                declares that the step has not taken effect, and undoes the earlier steps.
            note: a comment to record in the saga's history.
            result: with "done", the value that later steps see as the step's result.
        """
        self._loop_thread.run(self._wrapped.resolve(id, decision, note=note, result=result))


def _next_job(jobs: SimpleQueue[_Job | None], *, min_wait_s: float) -> _Job | None:
    """Return the next entry of `jobs`. Raise TimeIsUp once both the caller's deadline and `min_wait_s` have passed."""
    wait_until = time.monotonic() + min_wait_s
    while True:
        wait_s = max(remaining_s(), wait_until - time.monotonic(), 0.0)
        try:
            return jobs.get(timeout=ctrl_c.slice_of(min(wait_s, POLL_MAX_S)))
        except Empty:
            if time.monotonic() >= wait_until:
                raise_if_expired()


class _Job:
    """One call of a step function. The loop thread creates the job and awaits `result`; another thread calls `run`."""

    def __init__(self, function: Callable[[StepAttempt], object], attempt: StepAttempt) -> None:
        self._function = function
        self._attempt = attempt
        self.result: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def run(self) -> bool:
        """Call the function, send its outcome to the loop thread, and return whether it succeeded."""
        call_in_loop = self.result.get_loop().call_soon_threadsafe
        try:
            call_in_loop(self._set_outcome, call_synchronous(self._function, self._attempt), None)
        except Exception as error:  # noqa: BLE001 - the saga decides whether to retry or compensate
            raise_if_expired()  # an error after the caller's deadline does not count as a failed attempt
            call_in_loop(self._set_outcome, None, error)
            return False
        return True

    async def outcome(self) -> object:
        """Return the step's result, or raise its error."""
        try:
            return await self.result
        except LockLost:
            if self._attempt._is_stopping:  # the step has obeyed `check`, which is no failure
                raise asyncio.CancelledError from None
            raise

    def _set_outcome(self, result: object, error: Exception | None) -> None:
        if self.result.cancelled():
            return
        if error is None:
            self.result.set_result(result)
        else:  # `Future.set_exception` rejects StopIteration
            self.result.set_exception(RuntimeError(repr(error)) if isinstance(error, StopIteration) else error)
