"""The bridge from an asyncio recipe, which runs in the client's loop thread, to the user's blocking function.

A thread cannot be cancelled. So a cancellation of the recipe only asks the function to end, and the recipe goes on
holding its lock until the function has ended. To the recipe, the function looks like a coroutine that catches its
cancellation.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftkv.client import Closed
from raftkv.client.for_recipes import LoopThread, as_coroutine
from raftkv.recipes.support.sync_async_checks import call_synchronous


class Call[T]:
    """One call of a blocking function. The loop thread creates it and awaits `result`, and another thread calls `run`.

    Attributes:
        error: the exception that the function has raised, if any.
    """

    def __init__(self, function: Callable[..., T], *arguments: object) -> None:
        self._function = partial(call_synchronous, function, *arguments)
        self._loop = asyncio.get_running_loop()
        self._results: list[T] = []
        self.error: BaseException | None = None
        self.ended = asyncio.Event()

    def run(self) -> None:
        """Call the function in the current thread."""
        try:
            self._results.append(self._function())
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            self.error = error
        self._loop.call_soon_threadsafe(self.ended.set)

    async def result(self, on_cancel: Callable[[], object], *, may_exit: bool = False) -> T:
        """Wait for the function, and return its result or raise its error.

        Args:
            on_cancel: asks the function to end. A cancellation calls it, and does not end the wait.
            may_exit: raise an exception such as SystemExit as it is. Otherwise it becomes a RuntimeError.
        """
        while not self.ended.is_set():
            try:
                await self.ended.wait()
            except asyncio.CancelledError:
                on_cancel()
        if self._results:
            return self._results.pop()
        if self.error is None:
            # A signal handler's exception has kept the thread from calling the function.
            raise asyncio.CancelledError
        if may_exit or isinstance(self.error, Exception):
            raise self.error
        raise RuntimeError(f"the function has raised {self.error!r}") from self.error


class Bridge:
    """Runs a recipe's coroutine in the loop thread, and runs the `Call`s of that coroutine in the thread that waits."""

    def __init__(self, loop_thread: LoopThread) -> None:
        self._loop_thread = loop_thread
        # `cancel` sets this flag too, because it can schedule nothing before the client's first call.
        self._is_asked = False
        # Only the loop thread changes the attributes below. None in the queue says that the coroutine has ended.
        self._calls: asyncio.Queue[Call[Any] | None] = asyncio.Queue()
        self._call: Call[Any] | None = None
        self._task: asyncio.Task[None] | None = None
        self._is_cancelled = False

    def run[T](self, main: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of `main`, or None if it was cancelled. Call this only once.

        An exception from a signal handler, such as KeyboardInterrupt, cancels `main` and waits for it to end.
        """
        results: list[T] = []
        errors: list[BaseException] = []

        async def keep_outcome() -> None:
            try:
                results.append(await main())
            except BaseException as error:  # noqa: BLE001
                # Catch SystemExit too, which would otherwise stop the event loop.
                errors.append(error)

        def start() -> None:
            if not (self._is_asked or self._is_cancelled):
                self._task = asyncio.create_task(keep_outcome())
                self._task.add_done_callback(lambda _: self._calls.put_nowait(None))

        in_loop = self._loop_thread.run
        try:
            in_loop(as_coroutine(start))
            while self._task is not None and (call := in_loop(self._calls.get())) is not None:
                call.run()
                # The function has forked, and this is the child, in which the recipe does not run.
                if call.error is not None and self._loop_thread.is_inherited:
                    raise call.error
        except BaseException:
            with contextlib.suppress(Closed):
                in_loop(self._abandon())
            raise
        if not errors:
            return results.pop() if results else None
        error = errors.pop()
        function_error = None if self._call is None else self._call.error
        if isinstance(error, asyncio.CancelledError) and error is not function_error:
            return None
        # A coroutine turns the function's StopIteration into a RuntimeError.
        if isinstance(function_error, StopIteration) and error.__cause__ is function_error:
            raise function_error
        raise error

    def hand_over[T](self, call: Call[T]) -> Call[T]:
        """Make the waiting thread run `call`, and return `call`. Call this only in the loop thread."""
        if self._is_cancelled:
            raise asyncio.CancelledError
        self._call = call
        self._calls.put_nowait(call)
        return call

    def cancel(self) -> None:
        """Cancel the coroutine, but only once. Callable from any thread, and from a signal handler."""
        self._is_asked = True
        self._loop_thread.schedule_release(self.cancel_now)

    def cancel_now(self) -> None:
        """Do what `cancel` does, in the loop thread."""
        if self._task is not None and not self._is_cancelled:
            self._task.cancel()
        self._is_cancelled = True

    async def _abandon(self) -> None:
        self.cancel_now()
        if self._call is not None:
            self._call.ended.set()
        if self._task is not None:
            await asyncio.wait([self._task])
