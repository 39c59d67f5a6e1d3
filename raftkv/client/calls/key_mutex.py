"""`KeyMutex`: lets a client's operations on one key run one at a time, in order.

`ClientContext.key_mutexes` has a mutex for each key that is in use.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator

from raftkv.client.errors import DeadlineExceeded


class KeyMutex:
    """A mutex whose waiters time out only if no holder succeeds for a whole timeout, however long the queue is."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._succeeded_at = -math.inf

    @contextlib.asynccontextmanager
    async def hold(self, timeout_s: float | None, description: str) -> AsyncIterator[None]:
        """Hold the mutex during an `async with` block.

        Raise DeadlineExceeded if, during the wait, `timeout_s` seconds pass in which no earlier holder finishes
        successfully.
        """
        await self.acquire(timeout_s, description)
        has_succeeded = False
        try:
            yield
            has_succeeded = True
        finally:
            self.release(has_succeeded=has_succeeded)

    async def acquire(self, timeout_s: float | None, description: str) -> None:
        """Wait for the mutex, with the same timeout as in `hold`. It stays held until any task calls `release`."""
        try:
            await self._wait_for_lock(timeout_s)
        except TimeoutError:
            text = f"{description} did not start: no earlier one succeeded within {timeout_s:g} s"
            raise DeadlineExceeded(text, code="DEADLINE_EXCEEDED") from None

    def release(self, *, has_succeeded: bool) -> None:
        """Release the mutex. If the holder's operation has succeeded, restart the timeouts of all waiters."""
        if has_succeeded:
            self._succeeded_at = asyncio.get_running_loop().time()
        self._lock.release()

    async def _wait_for_lock(self, timeout_s: float | None) -> None:
        if timeout_s is None:
            await self._lock.acquire()
            return
        loop = asyncio.get_running_loop()
        timer: asyncio.TimerHandle

        def expire_unless_moved() -> None:
            nonlocal timer
            if loop.time() < self._succeeded_at + timeout_s:
                timer = loop.call_at(self._succeeded_at + timeout_s, expire_unless_moved)
            else:
                waiting.reschedule(loop.time())

        timer = loop.call_later(timeout_s, expire_unless_moved)
        async with asyncio.timeout(None) as waiting:
            try:
                await self._lock.acquire()
            finally:
                timer.cancel()
