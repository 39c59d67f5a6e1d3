"""`LockBody` cancels the body of an `async with` block whose lock is lost, and logs an error if it keeps running."""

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
    """The body of one `async with` block of a lock. It is cancelled if the lock is lost.

    Attributes:
        description: the name of the body in the error that is logged if the body keeps running.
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
        """Stop cancelling the body and log no error about it, because the body no longer relies on the lock."""
        super().stop()
        if self._report_timer is not None:
            self._report_timer.cancel()
        self.stop_repeats()

    def stop_repeats(self) -> None:
        """Stop cancelling the body repeatedly. An error is still logged if it runs for one TTL after the loss."""
        if self._repeats is not None:
            self._repeats.stop()

    def _repeat(self, reason: str, message: str) -> bool:
        if self.task.done():
            return False
        # Log now that the body is still running. The cancellation below may end the block before `_report_timer` fires,
        # while a task that the body has started keeps running.
        self._report(reason)
        return self.request(message)

    def _report(self, reason: str) -> None:
        """Log an error that the body keeps running without its lock. The error is logged at most once."""
        timer, self._report_timer = self._report_timer, None
        if timer is not None:
            timer.cancel()
            causes = CAUSE_IN_ENDED_TASK if self.task.done() else CAUSES_IN_LIVE_TASK
            LOG.error("%s goes on without its lock, which is lost (%s). %s", self.description, reason, causes)
