"""`Interruption` cancels the body of a block, and later tells its own cancellations from anybody else's."""

from __future__ import annotations

import asyncio


class Interruption:
    """The cancellations that one block requests of the task that has entered it. Create it when the block begins.

    As with `asyncio.timeout`, the requests are withdrawn when the block ends.
    """

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        # A task may enter a block while it cleans up after a cancellation. Before Python 3.13, a failed TaskGroup also
        # leaves a request behind.
        self._earlier_requests = task.cancelling()
        self._own_requests = 0
        self._is_stopped = False

    def request(self, message: str | None = None) -> bool:
        """Cancel the task. Return False, and do nothing, after `stop` or if the task has ended."""
        if self._is_stopped or self.task.done():
            return False
        loop = self.task.get_loop()
        if asyncio.current_task(loop) is self.task:
            # The block may end without awaiting, and before Python 3.13 the cancellation would hit the code after it.
            loop.call_soon(self.request, message)
        else:
            self._own_requests += 1
            self.task.cancel(message)
        return True

    def other_requests(self) -> int:
        """Return how many of the task's pending cancellations anybody else has requested."""
        return self.task.cancelling() - self._own_requests

    def stop(self) -> None:
        """Ignore all further requests."""
        self._is_stopped = True

    def end(self) -> bool:
        """Stop, and withdraw the requests. Return whether this object alone has cancelled the task during the block."""
        self.stop()
        is_alone = self._own_requests > 0 and self.other_requests() <= self._earlier_requests
        for _ in range(self._own_requests):
            self.task.uncancel()
        return is_alone
