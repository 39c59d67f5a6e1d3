"""Virtual time, and an asyncio event loop for each simulated process."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import heapq
import itertools
import math
from collections.abc import AsyncGenerator, Callable, Coroutine
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from tests.support.virtual.network import Network

T = TypeVar("T")


class Scheduler:
    """The true time, the only source of randomness, and the record of what has happened."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now = 0.0
        self.serials = itertools.count(1)
        self.trace: list[tuple[object, ...]] = []
        self._failures: list[BaseException] = []
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []

    def at(self, time: float, call: Callable[..., object], *args: Any) -> None:
        heapq.heappush(self._events, (time, next(self.serials), call, args))

    def note(self, *what: object) -> None:
        self.trace.append((self.now, *what))

    def fail(self, error: BaseException) -> None:
        """End the run. Unlike an exception, this cannot be caught by the code under test."""
        self._failures.append(error)

    def run(self, until: asyncio.Future[T], timeout_s: float = math.inf) -> T:
        """Run the scheduled events until the future is done, and return its result or raise the first failure."""
        deadline = self.now + timeout_s
        events, failures, is_done = self._events, self._failures, until.done
        while not (failures or is_done()):
            assert events, "the run waits, but nothing can happen any more"
            time, _, call, args = heapq.heappop(events)
            if time > self.now:
                self.now = time
            call(*args)
            assert self.now <= deadline, f"the run still waits after {timeout_s} s of virtual time"
        if self._failures:
            raise self._failures[0]
        return until.result()


class _Handle:
    __slots__ = ("args", "callback", "context")

    def __init__(self, callback: Callable[..., object], args: tuple[Any, ...], context: Any) -> None:
        self.callback: Callable[..., object] | None = callback
        self.args = args
        self.context = contextvars.copy_context() if context is None else context

    def cancel(self) -> None:
        self.callback = None


class _Task(asyncio.Task):
    """A task whose hash is a serial number, so that the order of a set of tasks does not depend on memory addresses."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], loop: Loop, **options: Any) -> None:
        self._serial = next(loop.scheduler.serials)
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self) -> int:
        return self._serial


class Loop(asyncio.AbstractEventLoop):
    """The event loop of one process. Its clock has an offset and runs at `rate`."""

    def __init__(self, scheduler: Scheduler, name: str, network: Network | None = None, rate: float = 1.0) -> None:
        self.network = network
        if network is not None:
            self.sock_connect, self.create_connection = network.sock_connect, network.create_connection
            self.connect_accepted_socket, self.create_server = network.connect_accepted_socket, network.create_server
        self.scheduler = scheduler
        self.name = name
        self.busy_until = 0.0
        self.is_dead = False
        # A job waits at most this long for a thread.
        self.thread_s = 0.0
        self._rate = rate
        self._offset = scheduler.random.uniform(100, 1000)
        self._ready: list[_Handle] = []
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._context = contextvars.Context()

    def time(self) -> float:
        return self._offset + self.scheduler.now * self._rate

    def post(self, callback: Callable[..., object], *args: Any) -> None:
        """Like `call_soon`, for callers outside this process."""
        self._enqueue(_Handle(callback, args, self._context))

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        handle = _Handle(callback, args, context)
        self._enqueue(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        handle = _Handle(callback, args, context)
        self.scheduler.at((when - self._offset) / self._rate + 1e-9, self._enqueue, handle)
        return handle

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def _enqueue(self, handle: _Handle) -> None:
        if handle.callback is not None:
            if not self._ready:
                self.scheduler.at(self.scheduler.now + 2e-5, self._iterate)
            self._ready.append(handle)

    def _iterate(self) -> None:
        if self.is_dead:
            return
        if self.scheduler.now < self.busy_until:
            self.scheduler.at(self.busy_until, self._iterate)
        else:
            self._run_ready()

    def _run_ready(self) -> None:
        asyncio._set_running_loop(self)
        ready, self._ready = iter(self._ready), []
        try:
            for handle in ready:
                if handle.callback is not None:
                    handle.context.run(handle.callback, *handle.args)
        finally:
            # A callback that raises leaves the later ones unrun. They are kept, because `kill` waits for the tasks that
            # they wake.
            self._ready[:0] = ready

    @property
    def tasks(self) -> list[asyncio.Task[Any]]:
        """The unfinished tasks, oldest first."""
        return [task for task in self._tasks if not task.done()]

    def stall(self, seconds: float) -> None:
        """Freeze this process for `seconds`. Its clock goes on, but none of its callbacks runs."""
        self.busy_until = max(self.busy_until, self.scheduler.now + seconds)

    def kill(self) -> None:
        """End this process. Its tasks are unwound now, or the garbage collector would do it at a random time."""
        self.is_dead = True
        while self._tasks:
            for task in list(self._tasks):
                task.cancel()
            with contextlib.suppress(Exception):  # a dead process cannot fail
                self._run_ready()

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None) -> asyncio.Task[Any]:
        task = _Task(coro, self, name=name, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that must not fail."""
        task = self.create_task(coroutine)
        task.add_done_callback(self._check_task)
        return task

    def _check_task(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self.fail(error)

    def fail(self, error: BaseException) -> None:
        """End the run, unless this process has ended."""
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if not self.is_dead:
            self.scheduler.fail(error)

    def close_generator(self, generator: AsyncGenerator[Any, Any]) -> None:
        if not self.is_dead:
            self.create_task(generator.aclose())

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        return asyncio.wrap_future(Executor().submit(func, *args), loop=self)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        self.fail(AssertionError(f"{self.name}: {context['message']}: {context.get('exception')!r}"))

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True


def running() -> Loop:
    loop: Any = asyncio.get_running_loop()
    return loop


class Executor:
    """Stands in for a thread pool. Each job runs in one piece, after a random delay."""

    def __init__(self, *args: object, **options: object) -> None:
        self._loop = running()

    def submit(self, call: Callable[..., Any], *args: Any) -> concurrent.futures.Future[Any]:
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call(*args))
                except Exception as error:  # noqa: BLE001 - the future reports it
                    future.set_exception(error)

        self._loop.call_later(self._loop.scheduler.random.uniform(0, self._loop.thread_s), run)
        return future

    def shutdown(self, **options: object) -> None:
        pass
