"""`LockBody` stops the body of an `async with` block whose lock is lost, and reports a body that runs on."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from raftkv.client import python311
from raftkv.client.callbacks import LOG
from raftkv.client.coordination.interruption import Interruption

CAUSES_IN_LIVE_TASK: Final = (
    "The code may have caught CancelledError, may still be cleaning up, may run in a thread or another task, or may "
    "be a suspended generator." + python311.ADVICE
)
CAUSE_IN_ENDED_TASK: Final = (
    "The task that entered the block has ended, so nothing can be cancelled. Enter the block in the task that does "
    "the work, and not through asyncio.gather or asyncio.wait_for."
)


class LockBody(Interruption):
    """The body of one `async with` block of a lock.

    Attributes:
        description: what the error in the log calls the body.
    """

    def __init__(self, description: str) -> None:
        super().__init__()
        self.description = description
        self._report_timer: asyncio.TimerHandle | None = None
        self._repeats: python311.RepeatedCancellation | None = None

    def on_lost(self, reason: str, ttl_s: float) -> None:
        """Cancel the body, and log an error unless the block ends within `ttl_s`."""
        if not self._is_stopped:
            self.request("the lock was lost")
            self._report_timer = self.task.get_loop().call_later(ttl_s, self._report, reason)
            self._repeats = python311.RepeatedCancellation(partial(self._repeat, reason), self.other_requests)

    def stop(self) -> None:
        """Neither cancel nor report the body from now on, because it no longer relies on the lock."""
        super().stop()
        if self._report_timer is not None:
            self._report_timer.cancel()
        self.stop_repeats()

    def stop_repeats(self) -> None:
        """Do not cancel the lost body again. It is still reported after one TTL."""
        if self._repeats is not None:
            self._repeats.stop()

    def _repeat(self, reason: str, message: str) -> bool:
        if self.task.done():
            return False
        # This cancellation may end the block before its TTL is up, and yet leave a task of the body running.
        self._report(reason)
        return self.request(message)

    def _report(self, reason: str) -> None:
        """Log the error, unless it has been logged."""
        timer, self._report_timer = self._report_timer, None
        if timer is not None:
            timer.cancel()
            causes = CAUSE_IN_ENDED_TASK if self.task.done() else CAUSES_IN_LIVE_TASK
            LOG.error("%s goes on without its lock, which is lost (%s). %s", self.description, reason, causes)
