"""Makes the calls of the raftkv client (the SDK) honour the enclosing `raftkv.recipes.deadline` blocks.

A `with deadline(..., interrupt=True)` block sets one deadline for all SDK calls inside it. Blocks can be nested. The
context variable `current_scope` points to the innermost block, and each block points to the block around it.

An `async with deadline(...)` block cancels its own body, so the SDK calls in that body need not enforce its deadline.

Deadlines also apply to the synchronous `Client`, because it runs each call in a copy of the calling thread's context.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, TypeVar, cast

from raftkv.client.errors import RaftkvError
from raftkv.common.context_variables import own_variable, set_during_block

AsyncFunctionT = TypeVar("AsyncFunctionT", bound=Callable[..., Coroutine[Any, Any, Any]])

# A call is cancelled this long after the deadline, so that the call's own timeout can fire first. That timeout is more
# useful than TimeIsUp, because it raises different errors depending on whether the request may have been executed.
GRACE_S: Final = 0.05


class TimeIsUp(RaftkvError, TimeoutError):
    """A `deadline` has passed.

    The interrupted operation may have taken effect. In contrast, the SDK error `DeadlineExceeded` guarantees that the
    operation had no effect.
    """


def deadline_error() -> TimeIsUp:
    """Return the error to raise when a deadline has passed."""
    return TimeIsUp("the deadline has passed", code="TIME_IS_UP")


class DeadlineScope:
    """The state of one `deadline` block.

    Attributes:
        _ends_at: the deadline as a `time.monotonic` value. Infinite before the block is entered and after it exits.
        _interrupts: whether SDK calls in this block are cancelled when its deadline or an outer deadline passes.
        _outer: the enclosing block, if any.
        _cancelling_loop: the event loop of an active `async with` block. Such a block cancels its own body when its
            deadline or an outer deadline passes. None for a plain `with` block.
    """

    _ends_at: float = math.inf
    _interrupts: bool = False
    _outer: DeadlineScope | None = None
    _cancelling_loop: asyncio.AbstractEventLoop | None = None


current_scope: Final[ContextVar[DeadlineScope | None]] = own_variable("raftkv deadline", default=None)


def no_deadline() -> contextlib.AbstractContextManager[None]:
    """Run the `with` body, and any tasks that it creates, without the caller's deadlines. Use this for cleanup."""
    return set_during_block(current_scope, None)


@contextlib.asynccontextmanager
async def enforce_deadline() -> AsyncIterator[None]:
    """Cancel the `async with` body and raise TimeIsUp when the caller's deadline passes.

    If the deadline has already passed, the body does not run at all. The body runs under `no_deadline`, so nested SDK
    calls do not start competing timers.
    """
    loop = asyncio.get_running_loop()
    scope = current_scope.get()
    if _remaining_s(scope, loop) <= 0:
        raise deadline_error()
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle | None = None

    def check_deadline() -> None:
        # Recompute the remaining time, because a `deadline` block may have exited while this task kept running. The
        # deadline of that block no longer applies.
        nonlocal timer
        remaining_s = _remaining_s(scope, loop)
        if remaining_s <= 0:
            timeout.reschedule(loop.time())
        elif remaining_s < math.inf:
            timer = loop.call_later(remaining_s + GRACE_S, check_deadline)

    try:
        async with timeout:
            check_deadline()
            with no_deadline():
                yield
    except TimeoutError as error:
        if timeout.expired():
            raise deadline_error() from error
        raise
    finally:
        if timer is not None:
            timer.cancel()


def cancel_on_caller_deadline(function: AsyncFunctionT) -> AsyncFunctionT:
    """Decorate an async function so that it is cancelled when its caller's deadline passes; see `enforce_deadline`."""

    @functools.wraps(function)
    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        if current_scope.get() is None:
            return await function(*args, **kwargs)
        async with enforce_deadline():
            return await function(*args, **kwargs)

    return cast("AsyncFunctionT", wrapper)


@cancel_on_caller_deadline
async def next_within_deadline(iterator: AsyncIterator[Any]) -> Any:
    """Return the next item of `iterator`, or None if it is exhausted."""
    return await anext(iterator, None)


def cleanup_limit_s() -> float:
    """Return how many seconds a cleanup may wait without being cancelled by an enclosing `async with deadline` block.

    The result is half of the time until that deadline, or infinity if no such block will cancel the caller.
    """
    loop = asyncio.get_running_loop()
    scope = current_scope.get()
    end = math.inf
    cancels = False
    while scope is not None:
        cancels = cancels or scope._cancelling_loop is loop
        if cancels:
            end = min(end, scope._ends_at)
        scope = scope._outer
    remaining_s = end - time.monotonic()
    # If the deadline has already passed, there is no limit, because a `deadline` block cancels its body only once.
    return remaining_s / 2 if remaining_s > 0 else math.inf


def _remaining_s(scope: DeadlineScope | None, loop: asyncio.AbstractEventLoop) -> float:
    """Return the seconds until the earliest deadline that the SDK call must enforce itself.

    The search goes outwards from `scope`. The first block that has `_interrupts` set counts, and so do the blocks
    around it. The search stops before the first `async with` block that runs in `loop`, because that block already
    enforces its own deadline and all outer deadlines.
    """
    end = math.inf
    interrupts = False
    while scope is not None and scope._cancelling_loop is not loop:
        interrupts = interrupts or scope._interrupts
        if interrupts:
            end = min(end, scope._ends_at)
        scope = scope._outer
    return end - time.monotonic()
