"""`asyncio.timeout` and `asyncio.timeout_at`, which also work while a cancelled task cleans up.

Before Python 3.11.3, a timeout that expires in such a task raises `CancelledError` instead of `TimeoutError`, and so
skips the rest of the cleanup. Debian 12 has 3.11.2.
"""

from __future__ import annotations

import asyncio
import sys
from types import TracebackType
from typing import Self


# `asyncio.Timeout` is marked as final, but the Python versions that need this subclass no longer change.
class _Timeout(asyncio.Timeout):  # type: ignore[misc]
    """An `asyncio.Timeout` that raises `TimeoutError` even if the task was cancelled before it entered the block."""

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        task = asyncio.current_task()
        assert task is not None
        self._owner, self._earlier_requests = task, task.cancelling()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await super().__aexit__(kind, error, traceback)
        if kind is asyncio.CancelledError and self.expired() and self._owner.cancelling() <= self._earlier_requests:
            raise TimeoutError from error


timeout_at = _Timeout if sys.version_info < (3, 11, 3) else asyncio.Timeout


def timeout(delay_s: float | None) -> asyncio.Timeout:
    return timeout_at(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)
