"""`Interruption` cancels the task inside an `async with` block, and distinguishes that from other cancellations."""

from __future__ import annotations

import asyncio


class Interruption:
    """Lets a `with` block cancel the task that has entered it. Create this object when the block begins.

    As with `asyncio.timeout`, these cancellation requests are withdrawn when the block ends.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        # The task may already have pending cancellation requests, because it may enter a block while it cleans up after
        # a cancellation.
        self._earlier_requests = task.cancelling()
        self._own_requests = 0
        self._is_stopped = False

    def request(self, message: str | None = None) -> bool:
        """Cancel the task. Return False, and do nothing, after `stop` or if the task has ended."""
        if self._is_stopped or self.task.done():
            return False
        loop = self.task.get_loop()
        if asyncio.current_task(loop) is self.task:
            # Defer the cancellation, because the task is running now and may leave the block without awaiting. If the
            # task has an earlier request, an immediate cancellation would then hit the code after the block.
            loop.call_soon(self.request, message)
        else:
            self._own_requests += 1
            self.task.cancel(message)
        return True

    def other_requests(self) -> int:
        """Return the number of the task's pending cancellation requests that did not come from this object."""
        return self.task.cancelling() - self._own_requests

    def stop(self) -> None:
        """Make all later calls of `request` do nothing."""
        self._is_stopped = True

    def end(self) -> bool:
        """Call `stop`, and withdraw this object's cancellation requests.

        Return True if this object has cancelled the task during the block, and nobody else has.
        """
        self.stop()
        is_alone = self._own_requests > 0 and self.other_requests() <= self._earlier_requests
        for _ in range(self._own_requests):
            self.task.uncancel()
        return is_alone
