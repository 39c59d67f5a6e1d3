"""`LockBody` cancels the body of an `async with` block whose lock is lost, and logs an error if it keeps running."""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.client.callbacks import LOG
from raftkv.client.coordination.interruption import Interruption

CAUSES_IN_LIVE_TASK: Final = (
    "The code may have caught CancelledError, may still be cleaning up, may run in a thread or another task, or may "
    "be a suspended generator."
)
CAUSE_IN_ENDED_TASK: Final = (
    "The task that entered the block has ended, so nothing can be cancelled. Enter the block in the task that does "
    "the work, and not through asyncio.gather."
)


class LockBody(Interruption):
    """The body of one `async with` block of a lock. It is cancelled if the lock is lost.

    Attributes:
        description: the name of the body in the error that is logged if the body keeps running.
        advice: the last sentences of that error.
    """

    def __init__(self, description: str) -> None:
        super().__init__()
        self.description = description
        self.advice = CAUSES_IN_LIVE_TASK
        self._report_timer: asyncio.TimerHandle | None = None

    def on_lost(self, reason: str, ttl_s: float) -> None:
        """Cancel the body, and log an error unless the block ends within `ttl_s`."""
        if not self._is_stopped:
            self.request("the lock was lost")
            self._report_timer = self.task.get_loop().call_later(ttl_s, self._report, reason)

    def stop(self) -> None:
        """Stop cancelling the body and log no error about it, because the body no longer relies on the lock."""
        super().stop()
        if self._report_timer is not None:
            self._report_timer.cancel()

    def _report(self, reason: str) -> None:
        """Log an error that the body keeps running without its lock."""
        causes = CAUSE_IN_ENDED_TASK if self.task.done() else self.advice
        LOG.error("%s goes on without its lock, which is lost (%s). %s", self.description, reason, causes)
