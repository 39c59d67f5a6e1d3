"""`ItemWait`: how a consumer of a `Queue` waits for an item.

Consumers that find no free item wait in line by acquiring the *line lock*. Only the holder of that lock watches for
items, so a new item wakes just one consumer. The lock only orders the consumers, so claims stay valid if it is lost.

A dead consumer keeps its place in line until its lease expires, and free items may wait meanwhile. So a consumer whose
time is over looks for an item once more, whatever its place.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final, Generic, TypeVar

from raftkv.client import DeadlineExceeded, Lock, LockLost, LockTimeout, QuotaExceeded, Unavailable
from raftkv.common.randomness import RANDOM
from raftkv.recipes.coordination.queue_bid import Bid
from raftkv.recipes.coordination.queue_front import Front, Look, front_of
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.timed_wait import TimedWait, raise_after
from raftkv.recipes.support.waiting import Deadline, wait_for_event

if TYPE_CHECKING:
    from raftkv.recipes.coordination.queue import Queue

T = TypeVar("T")
R = TypeVar("R")
LINE_LOCK_TTL_S: Final = 10.0
# A request gets this long even if less time is left, and the last look for an item gets no longer.
LOOK_S: Final = 1.0
# The range of the pause after the last look has found an item that another consumer has then taken.
RACE_PAUSE_S: Final = (0.05, 0.2)
# The timeout for releasing the line lock, and for releasing a claim after a cancellation.
RELEASE_TIMEOUT_S: Final = 2.0
# A consumer polls a full quota at this interval, because space may be freed by keys that the queue does not watch.
QUOTA_POLL_S: Final = 0.25
# A consumer that finds no room for this long logs that.
QUOTA_CHECK_S: Final = 10.0


class _TimeIsOver(Exception):
    """The consumer's timeout has passed."""


def request_limit_s(deadline: Deadline) -> float | None:
    """Return how long a consumer waits for the answer to one request. None leaves that to the client's timeout."""
    remaining_s = deadline.remaining()
    return max(remaining_s, LOOK_S) if remaining_s is not None and deadline.may_wait else None


class ItemWait(Generic[T]):
    """One consumer's wait for an item."""

    def __init__(
        self,
        queue: Queue,
        wait: TimedWait,
        look: Callable[[Front], Awaitable[Look]],
        attempt: Callable[[Bid], Awaitable[T | None]],
        ttl_s: float = LINE_LOCK_TTL_S,
    ) -> None:
        """
        Args:
            look: calls `Front.look`, and limits it to `request_limit_s`.
            attempt: sends a bid, as `Front.take` describes.
            ttl_s: the TTL of the place in line, up to `LINE_LOCK_TTL_S`.
        """
        self._queue = queue
        self._wait = wait
        front = front_of(queue._client, queue._part)
        self._look = partial(look, front)
        self._take = partial(front.take, attempt)
        self._ttl_s = min(ttl_s, LINE_LOCK_TTL_S)
        self._is_behind_others = False
        self._trouble = queue._trouble

    async def run(self) -> T:
        """Wait for a free item, and return the result of the attempt that has taken it."""
        if not self._wait.deadline.may_wait:
            return await self._take_without_waiting()
        with contextlib.suppress(_TimeIsOver):
            with contextlib.suppress(QuotaExceeded):
                return await self._wait_in_line()
            return await self._wait_for_room()
        return await self._look_once_more()

    async def _take_without_waiting(self) -> T:
        while (await self._look()).has_free_item:
            if (result := await self._take()) is not None:
                return result
        raise self._wait.plain_error()

    async def _wait_in_line(self) -> T:
        look = await self._look()
        self._wait.contact.note_answer()
        result = await self._take() if look.has_free_item else None
        while result is None:
            line_lock = self._line_lock()
            self._is_behind_others = True
            try:
                async with self._until_deadline():
                    await line_lock.acquire()
            except LockLost:
                # Queue up again, at the end of the line.
                continue
            self._is_behind_others = False
            try:
                with self._trouble.reporting_outages(self._queue._client, self._queue._watch_prefix):
                    while result is None and not line_lock.lost.is_set():
                        result = await self._take_or_watch()
            finally:
                await self._leave_line(line_lock)
        return result

    async def _leave_line(self, line_lock: Lock) -> None:
        # Other consumers wait for `line_lock`, so neither a cancellation nor the deadline may interrupt its release. If
        # the release fails, the client repeats it in the background, even if the lock was lost.
        release = in_background(line_lock.release(timeout=RELEASE_TIMEOUT_S))
        await asyncio.wait([release], timeout=self._wait.deadline.remaining())

    async def _wait_for_room(self) -> T:
        """Wait for an item under a full quota, without a place in line, whose key would take the space of a claim."""
        clock = asyncio.get_running_loop().time
        check_at = clock() + QUOTA_CHECK_S
        while True:
            try:
                if (result := await self._take_or_watch()) is not None:
                    self._trouble.note_progress()
                    return result
            except QuotaExceeded as error:
                async with self._until_deadline():
                    if clock() > check_at:
                        check_at = clock() + QUOTA_CHECK_S
                        await self._report_full_quota(error)
                    await asyncio.sleep(QUOTA_POLL_S)

    async def _report_full_quota(self, error: QuotaExceeded) -> None:
        # The consumers of a full bounded queue take turns with the room for one claim. That is no lasting trouble.
        if await self._queue._has_claims():
            self._trouble.note_progress()
        self._trouble.add(error, problem="is waiting for room to claim an item")

    async def _take_or_watch(self) -> T | None:
        """Try to take the first free item. If there is none, wait until there may be one, and return None."""
        if self._wait.deadline.passed:
            raise _TimeIsOver
        queue = self._queue
        has_free_item, revision = await self._look()
        if has_free_item:
            return await self._take()
        async with self._until_deadline():
            watch = queue._client.watch(queue._watch_prefix, prefix=True, start_revision=revision + 1)
            await wait_for_event(watch, queue._may_free_item)
        return None

    async def _look_once_more(self) -> T:
        last_look = Deadline(LOOK_S)
        try:
            while (await self._read_until(last_look, self._look())).has_free_item:
                if (result := await self._take(is_last_try=True)) is not None:
                    return result
                # Another consumer was faster. Competing outside a line that moves would slow down a busy queue.
                if not await self._is_line_stuck(last_look):
                    break
        except QuotaExceeded as error:
            # This is no `QueueEmpty`, after which a program that drains the queue would stop.
            text = f"queue {self._queue._name!r} has items, but its quota had no room for a claim in time"
            raise LockTimeout(text, code="LOCK_TIMEOUT") from error
        raise self._wait.plain_error()

    async def _is_line_stuck(self, deadline: Deadline) -> bool:
        """Return whether the same consumer stays first in line for a moment, or False if `deadline` is too near."""
        pause_s = RANDOM.uniform(*RACE_PAUSE_S)
        if pause_s >= (deadline.remaining() or 0):
            return False
        line_lock = self._line_lock()
        first = await self._read_until(deadline, line_lock.holder())
        await asyncio.sleep(pause_s)
        return await self._read_until(deadline, line_lock.holder()) == first

    async def _read_until(self, deadline: Deadline, read: Awaitable[R]) -> R:
        try:
            with self._wait.contact.request():
                async with asyncio.timeout(deadline.remaining()):
                    return await read
        except (TimeoutError, Unavailable) as error:
            raise self._outage_error() from error

    def _line_lock(self) -> Lock:
        return self._queue._client.lock(self._queue._part.line, ttl=self._ttl_s, owner=b"")

    def _outage_error(self) -> DeadlineExceeded:
        error = self._wait.error()
        # A `get` that waits for the line lock reports an outage with the same code as any other wait for a lock.
        if self._is_behind_others and self._wait.contact.is_silent and error.code == "QUEUE_EMPTY":
            error.code = "NO_ANSWER"
        return error

    def _until_deadline(self) -> contextlib.AbstractAsyncContextManager[None]:
        if self._wait.deadline.passed:
            raise _TimeIsOver
        return raise_after(self._wait.deadline.remaining(), _TimeIsOver)
