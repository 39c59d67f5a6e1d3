"""`Turns`: lets calls run one at a time, in order."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator

from raftkv.client.errors import DeadlineExceeded
from raftkv.common import time_limits


class Turns:
    """A mutex whose waiters give up only if the line does not move, however long the line is."""

    def __init__(self) -> None:
        self._mutex = asyncio.Lock()
        self._succeeded_at = -math.inf

    @contextlib.asynccontextmanager
    async def take(self, timeout_s: float | None, description: str) -> AsyncIterator[None]:
        """Run the block alone. Raise DeadlineExceeded if no earlier block succeeds for `timeout_s` seconds."""
        await self.begin(timeout_s, description)
        has_succeeded = False
        try:
            yield
            has_succeeded = True
        finally:
            self.end(has_succeeded=has_succeeded)

    async def begin(self, timeout_s: float | None, description: str) -> None:
        """Wait for a turn as `take` does. The turn lasts until any task calls `end`."""
        try:
            await self._acquire(timeout_s)
        except TimeoutError:
            text = f"{description} did not start: no earlier one succeeded within {timeout_s:g} s"
            raise DeadlineExceeded(text, code="DEADLINE_EXCEEDED") from None

    def end(self, *, has_succeeded: bool) -> None:
        """End the current turn."""
        if has_succeeded:
            self._succeeded_at = asyncio.get_running_loop().time()
        self._mutex.release()

    async def _acquire(self, timeout_s: float | None) -> None:
        if timeout_s is None:
            await self._mutex.acquire()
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
        async with time_limits.timeout(None) as waiting:
            try:
                await self._mutex.acquire()
            finally:
                timer.cancel()
