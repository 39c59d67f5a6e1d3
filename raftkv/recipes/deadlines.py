"""One deadline over all layers of a user's own calls.

    async with deadline(2.0):
        await handle(request)     # deadlines and retries in here end within the same two seconds

The deadline travels in a context variable. An inner one can shorten the time, but never lengthen it.
"""

from __future__ import annotations

import asyncio
import math
import time
from contextvars import ContextVar
from types import TracebackType
from typing import Final

from raftkv.client import RaftkvError
from raftkv.client.options import check_seconds
from raftkv.recipes.wrapping import Block, F, in_block

TIMER_ERROR_S: Final = 0.02  # an event loop's timer may fire early by its clock's resolution
_current: Final[ContextVar[DeadlineBlock | None]] = ContextVar("raftkv deadline", default=None)


class TimeIsUp(RaftkvError, TimeoutError):
    """A `deadline` has passed. Unlike `DeadlineExceeded`, this does not say whether the interrupted work was done."""


def deadline(seconds: float) -> DeadlineBlock:
    """Limit a block (`with`, `async with`), or each call of a function (as a decorator).

    Asynchronous code is cancelled at the deadline, and TimeIsUp is raised. A thread cannot be interrupted: pass
    `time_left()` as the timeout of each call that blocks.
    """
    check_seconds("seconds", seconds)
    return DeadlineBlock(seconds)


def time_left() -> float | None:
    """Seconds until the nearest deadline around the caller, above 0; None if there is none.

    Raises:
        TimeIsUp: it has passed.
    """
    left_s = remaining_s()
    if left_s <= 0:
        raise _time_is_up()
    return None if left_s == math.inf else left_s


def remaining_s() -> float:
    """As `time_left`, but infinite without a deadline, and negative after it."""
    end, block = math.inf, _current.get()
    while block is not None:
        end, block = min(end, block.end), block.outer
    return end - time.monotonic()


def as_failure(error: BaseException) -> Exception | None:
    """What an interrupted call failed with; None if it was cancelled, and not because a deadline passed."""
    if isinstance(error, asyncio.CancelledError) and remaining_s() <= TIMER_ERROR_S:
        return _time_is_up()
    return error if isinstance(error, Exception) else None


def _time_is_up() -> TimeIsUp:
    return TimeIsUp("the deadline has passed", code="TIME_IS_UP")


class DeadlineBlock(Block):
    """What `deadline` returns. As a context manager, it can be used once."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._used = False
        self.end = math.inf  # as `time.monotonic`, while the block runs
        self.outer: DeadlineBlock | None = None

    def __call__(self, function: F) -> F:
        return in_block(function, lambda: DeadlineBlock(self._seconds))

    def _begin(self) -> None:
        if self._used:
            raise RuntimeError("this deadline was used before: call deadline() for each block")
        if min(self._seconds, remaining_s()) <= 0:
            raise _time_is_up()
        self._used = True
        self.end, self.outer = time.monotonic() + self._seconds, _current.get()
        _current.set(self)

    def _end(self, error: BaseException | None) -> None:
        self.end = math.inf  # a task that the block has started inherits it, and may live much longer
        _current.set(self.outer)

    async def __aenter__(self) -> None:
        self._begin()
        left_s = remaining_s()
        self._timer = asyncio.timeout(None if left_s == math.inf else left_s)
        await self._timer.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end(error)
        try:
            await self._timer.__aexit__(kind, error, traceback)
        except TimeoutError:
            raise _time_is_up() from error
