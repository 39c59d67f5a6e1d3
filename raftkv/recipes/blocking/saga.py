"""`Saga` for threads. The twin decides in the client's thread, and hands each step's function to a thread."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

from raftkv.client import Client
from raftkv.client.blocking.coordination import in_loop
from raftkv.client.keys import Text
from raftkv.recipes.deadlines import time_left
from raftkv.recipes.mixups import call_plain, check_client, check_plain
from raftkv.recipes.names import check_count
from raftkv.recipes.saga import saga
from raftkv.recipes.saga.saga import Resolution, SagaId
from raftkv.recipes.saga.state import SagaState
from raftkv.recipes.saga.steps import Step, StepAttempt
from raftkv.recipes.shared_leases import in_background


class Saga:
    """As `raftkv.recipes.Saga`, with plain functions as steps."""

    def __init__(
        self, client: Client, name: Text, steps: Sequence[Step] = (), *, ttl: float = 10.0, keep: float | None = None
    ) -> None:
        check_client(client, Client)
        self._call = client._call
        self._twin = saga.Saga(client._twin, name, steps, ttl=ttl, keep=keep)
        for step in steps:
            check_plain("steps", step.action)
            check_plain("steps", step.compensate or step.action)
        self._stopped = asyncio.Event()  # used only in the client's thread

    def start(self, id: SagaId, data: object = None) -> bool:
        """As `Saga.start`."""
        return self._call(self._twin.start(id, data))

    def run(self, id: SagaId, data: object = None) -> SagaState:
        """As `Saga.run`. The steps run in this thread. After a `deadline`, none begins, and TimeIsUp is raised."""
        new = self._twin._new(id, data)
        jobs: SimpleQueue[_Job | None] = SimpleQueue()  # None: the twin has ended
        tasks: list[asyncio.Task[SagaState]] = []

        async def call(function: Callable[[StepAttempt], object], attempt: StepAttempt) -> object:
            job = _Job(function, attempt)
            jobs.put(job)
            return await job.result

        def begin() -> None:
            tasks.append(in_background(self._twin._run(new, call)))
            tasks[0].add_done_callback(lambda _: jobs.put(None))

        try:
            self._call(in_loop(begin))
            while (job := jobs.get()) is not None:
                time_left()  # after the caller's deadline, compensations would fail too, and the saga would be stuck
                job.run()
        except BaseException:
            self._call.complete(lambda: [task.cancel() for task in tasks])
            raise
        return tasks[0].result()

    def work(self, *, concurrency: int = 16) -> None:
        """As `Saga.work`, until `stop` is called. The steps run in up to `concurrency` new threads."""
        check_count("concurrency", concurrency, saga.CONCURRENCY_MAX)
        with ThreadPoolExecutor(concurrency, thread_name_prefix="raftkv-saga") as threads:

            async def call(function: Callable[[StepAttempt], object], attempt: StepAttempt) -> object:
                job = _Job(function, attempt)
                try:
                    running = asyncio.wrap_future(threads.submit(job.run))
                except RuntimeError:  # the process is ending, which must not count as a failure of the step
                    raise asyncio.CancelledError from None
                # A thread cannot be cancelled. So keep the saga until the step has ended, and store its result.
                while not running.done():
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.wait([running])
                if running.exception() is not None:  # SystemExit must not reach the client's event loop
                    raise RuntimeError(f"the step has raised {running.exception()!r}")
                return await job.result

            self._call(self._until_stopped(lambda: self._twin._work(concurrency, call)))

    async def _until_stopped(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        working, stopped = in_background(work()), in_background(self._stopped.wait())
        try:
            await asyncio.wait([working, stopped], return_when=asyncio.FIRST_COMPLETED)
        finally:
            working.cancel()
            stopped.cancel()
        await asyncio.wait([working])
        if not working.cancelled():
            working.result()

    def stop(self) -> None:
        """End `work` for good, from any thread. It returns when the steps that are running have ended."""
        self._call(in_loop(self._stopped.set))

    def state(self, id: SagaId) -> SagaState | None:
        """As `Saga.state`."""
        return self._call(self._twin.state(id))

    def states(self) -> Iterator[SagaState]:
        """As `Saga.states`."""
        return self._call.iterate(self._twin.states())

    def wait(self, id: SagaId, *, timeout: float | None = None) -> SagaState:
        """As `Saga.wait`."""
        return self._call(self._twin.wait(id, timeout=timeout))

    def stuck(self) -> tuple[SagaState, ...]:
        """As `Saga.stuck`."""
        return self._call(self._twin.stuck())

    def resolve(self, id: SagaId, decision: Resolution, *, note: str = "", result: object = None) -> None:
        """As `Saga.resolve`."""
        self._call(self._twin.resolve(id, decision, note=note, result=result))


class _Job:
    """One call of a step's function. The client's thread makes it and awaits `result`; another thread calls `run`."""

    def __init__(self, function: Callable[[StepAttempt], object], attempt: StepAttempt) -> None:
        self._function = function
        self._attempt = attempt
        self.result: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def run(self) -> None:
        send = self.result.get_loop().call_soon_threadsafe
        try:
            send(self._end, call_plain(self._function, self._attempt), None)
        except Exception as error:  # noqa: BLE001 - the twin decides what follows from it
            send(self._end, None, error)

    def _end(self, result: object, error: Exception | None) -> None:
        if self.result.cancelled():
            return
        if error is None:
            self.result.set_result(result)
        else:  # a future refuses StopIteration
            self.result.set_exception(RuntimeError(repr(error)) if isinstance(error, StopIteration) else error)
