"""Helpers for running background tasks, and for waiting on an event with a timeout."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

T = TypeVar("T")
RECHECK_S: Final = 0.05


class BackgroundTasks:
    """A set of running tasks, which all get `name` as their asyncio task name.

    The tasks do not inherit the caller's context variables, so the caller's `deadline(...)` block does not limit them.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, T], context: contextvars.Context | None = None) -> asyncio.Task[T]:
        """Run `work` in a task, by default with an empty context."""
        task = asyncio.create_task(work, name=self._name, context=contextvars.Context() if context is None else context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def stop(self, *, spare_cleanup: bool = False) -> None:
        """Cancel all tasks and wait for them to finish.

        Args:
            spare_cleanup: do not cancel a task that is being cancelled already, which would interrupt the `finally`
                clauses of a user's function.
        """
        tasks = set(self._tasks)
        while tasks:
            for task in tasks:
                if not (spare_cleanup and task.cancelling()):
                    task.cancel()
            # With `spare_cleanup`, check again periodically. A task that was not cancelled above keeps running if its
            # earlier cancellation is withdrawn, as happens with `asyncio.timeout`.
            _, tasks = await asyncio.wait(tasks, timeout=RECHECK_S if spare_cleanup else None)


async def call_in_own_task(function: Callable[[], Awaitable[T]], context: contextvars.Context | None = None) -> T:
    """Await `function()` in a task of its own, and return its result.

    The function then cannot make `being_cancelled` true for the caller, as it would by cancelling the caller's task and
    catching that cancellation.

    The function runs in a copy of `context`, or else of the caller's context.
    """
    results: list[T] = []
    errors: list[BaseException] = []

    async def call() -> None:
        try:
            results.append(await function())
        except BaseException as error:  # noqa: BLE001
            # Catch SystemExit too, which would otherwise stop the event loop before the caller has cleaned up.
            errors.append(error)

    try:
        task = asyncio.create_task(call(), context=None if context is None else context.copy())
        # If the caller is cancelled, this `await` cancels the task too, and waits for the function to end.
        await task
    except asyncio.CancelledError:
        if not errors:
            raise
    if errors:
        raise errors.pop()
    return results.pop()


async def wait_until_set(event: asyncio.Event, timeout_s: float) -> None:
    """Return when `event` is set, or after `timeout_s` seconds. A timeout raises no error."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
