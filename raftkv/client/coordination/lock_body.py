"""`LockBody` stops the body of an `async with` block whose lock is lost, and reports a body that runs on."""

from __future__ import annotations

import asyncio
from typing import Final

from raftkv.client import python311
from raftkv.client.callbacks import LOG
from raftkv.client.coordination.interruption import Interruption

CAUSES_IN_LIVE_TASK: Final = (
    "The code may have caught CancelledError, may still be cleaning up, or may run in a thread or another task."
    + python311.ADVICE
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
            self._report_timer = self.task.get_loop().call_later(ttl_s, self._report, reason, ttl_s)
            self._repeats = python311.RepeatedCancellation(self.request)

    def stop(self) -> None:
        """Neither cancel nor report the body from now on, because it no longer relies on the lock."""
        super().stop()
        if self._report_timer is not None:
            self._report_timer.cancel()
        if self._repeats is not None:
            self._repeats.stop()

    def _report(self, reason: str, ttl_s: float) -> None:
        causes = CAUSE_IN_ENDED_TASK if self.task.done() else CAUSES_IN_LIVE_TASK
        text = "%s goes on without its lock, which was lost %g s ago (%s). %s"
        LOG.error(text, self.description, ttl_s, reason, causes)
