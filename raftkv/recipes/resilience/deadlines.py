"""`deadline`: a single timeout for a block of code and the calls nested in it.

    async with deadline(2.0):
        await handle(request)     # deadlines and retries in here end within the same two seconds

The deadline is propagated in a context variable. A nested deadline can shorten the remaining time but never extend it.

At the deadline, an `async with` block is cancelled and raises TimeIsUp (created by `deadline_error`). A plain `with`
block cannot be cancelled, but `interrupt=True` makes the raftkv calls in it raise TimeIsUp.
"""

from __future__ import annotations

import asyncio
import math
import time
from types import TracebackType
from typing import Any, Final

from raftkv.client import Duration
from raftkv.client.for_recipes import DeadlineScope, TimeIsUp, check_seconds, current_scope, deadline_error
from raftkv.recipes.resilience.wrapping import DualContextManager, FunctionT, wrap_in_context

__all__ = ["DeadlineBlock", "TimeIsUp", "as_failure", "deadline", "raise_if_expired", "remaining_s", "time_left"]

# An event loop's timer may fire early by its clock's resolution.
TIMER_TOLERANCE_S: Final = 0.02


def deadline(seconds: Duration, *, interrupt: bool = False) -> DeadlineBlock:
    """Set a time limit for a `with` or `async with` block or, as a decorator, for each call of a function.

    At the deadline, an `async with` block or async function is cancelled and raises TimeIsUp. A plain `with` block or
    function cannot be cancelled, so pass `time_left()` as the timeout of each blocking call in it.

    With `interrupt=True`, blocking calls of the SDK and the recipes are interrupted 50 ms after the deadline. This
    includes waits for a lock, an event or a queue item.

    Cleanup ignores the deadline: renewing leases, releasing locks, removing a finished queue item, invalidating caches
    and `close()`.

    Args:
        seconds: the time from entering the block to the deadline.
        interrupt: make raftkv's own calls raise TimeIsUp at the deadline, so that they need no `time_left()`.
    """
    seconds = check_seconds("seconds", seconds)
    return DeadlineBlock(seconds, interrupt=interrupt)


def time_left() -> float | None:
    """Return the seconds until the earliest enclosing deadline (always positive), or None if there is no deadline.

    Raises:
        TimeIsUp: the deadline has passed.
    """
    timeout_s = remaining_s()
    if timeout_s <= 0:
        raise deadline_error()
    return None if timeout_s == math.inf else timeout_s


def remaining_s() -> float:
    """Return the seconds until the earliest enclosing deadline: infinite without one, negative once it has passed."""
    end = math.inf
    # The search starts at the innermost `deadline` block.
    scope = current_scope.get()
    while scope is not None:
        end = min(end, scope._ends_at)
        scope = scope._outer
    return end - time.monotonic()


def as_failure(error: BaseException) -> Exception | None:
    """Return `error` if it is a failure (an `Exception`), or None if it is an interruption, such as a cancellation.

    A cancellation at the deadline is a special case: it counts as a failure, and TimeIsUp is returned.
    """
    if isinstance(error, asyncio.CancelledError) and remaining_s() <= TIMER_TOLERANCE_S:
        return deadline_error()
    return error if isinstance(error, Exception) else None


def raise_if_expired() -> None:
    """Raise TimeIsUp if the deadline has passed or is at most `TIMER_TOLERANCE_S` away."""
    if remaining_s() <= TIMER_TOLERANCE_S:
        raise deadline_error()


class DeadlineBlock(DualContextManager, DeadlineScope):
    """A time limit for a block or a function. `deadline` returns it, and describes what happens when the time is up.

    ```python
    with deadline(5):
        client.get("color", timeout=time_left())
    ```

    As a context manager, an instance can be entered only once.
    """

    def __init__(self, seconds: float, *, interrupt: bool = False) -> None:
        # The SDK's calls find this block through the context variable `current_scope`, and read the attributes that it
        # inherits from `DeadlineScope`.
        self._interrupts = interrupt
        self._seconds = seconds
        self._was_entered = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        # A stored pickle may have the attribute `_interrupts` without its underscore.
        vars(self).update({"_interrupts" if name == "interrupts" else name: value for name, value in state.items()})

    def __call__(self, function: FunctionT) -> FunctionT:
        # Each call of the decorated function runs inside a new block.
        return wrap_in_context(function, lambda: DeadlineBlock(self._seconds, interrupt=self._interrupts))

    def _begin(self) -> None:
        if self._was_entered:
            raise RuntimeError("this deadline has already been used; call deadline() for each block")
        if min(self._seconds, remaining_s()) <= 0:
            raise deadline_error()
        self._was_entered = True
        self._ends_at, self._outer = time.monotonic() + self._seconds, current_scope.get()
        current_scope.set(self)

    def _end(self, error: BaseException | None) -> None:
        # Lift the deadline for tasks that were started in the block and outlive it.
        self._ends_at = math.inf
        self._cancelling_loop = None
        current_scope.set(self._outer)

    async def __aenter__(self) -> None:
        self._begin()
        # Tell the SDK's calls on this event loop that they need no timer of their own, because this block cancels them.
        self._cancelling_loop = asyncio.get_running_loop()
        timeout_s = remaining_s()
        self._timer = asyncio.timeout(None if timeout_s == math.inf else timeout_s)
        await self._timer.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end(error)
        try:
            await self._timer.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise deadline_error() from error
