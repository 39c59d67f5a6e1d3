"""Detects whether the current task is being cancelled. `CancelledError` is not a reliable sign.

A task that reads a gRPC stream also gets `CancelledError` when only the stream is cancelled. Checking
`stream.cancelled()` does not help: it stays False if the stream finished just before `stream.cancel()`.

Conversely, a cancelled task may never see a `CancelledError`. If a TaskGroup is cancelled after one of its tasks has
failed, it raises only that failure.
"""

from __future__ import annotations

import asyncio


def being_cancelled() -> bool:
    """Return whether the current task has a pending cancellation request."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
