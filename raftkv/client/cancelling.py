"""Detects whether the current task is being cancelled. `CancelledError` is not a reliable sign.

If a gRPC stream is cancelled, the task that reads it gets `CancelledError`, although the task itself was not cancelled.
`stream.cancelled()` does not reveal whether the stream or the task was cancelled: it stays False if the stream finished
just before its `cancel()`.

Conversely, a cancelled task may never see a `CancelledError`. If a TaskGroup is cancelled after one of its tasks has
failed, the group raises only that failure.
"""

from __future__ import annotations

import asyncio


def being_cancelled() -> bool:
    """Return whether the current task has a pending cancellation request."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
