"""Detects whether the current task is being cancelled. `CancelledError` is not a reliable sign.

If a gRPC stream is cancelled, the task that reads it gets `CancelledError`, although the task itself was not cancelled.
`stream.cancelled()` does not reveal whether the stream or the task was cancelled: it stays False if the stream finished
just before its `cancel()`.

Conversely, a cancelled task may never see a `CancelledError`. If a TaskGroup is cancelled after one of its tasks has
failed, the group raises only that failure.

A task that has caught a cancellation and carried on still counts as cancelled. So use `being_cancelled` only in a task
that never does that. In any other task, including a user's, compare two counts.
"""

from __future__ import annotations

import asyncio


def being_cancelled() -> bool:
    """Return whether the current task has a pending cancellation request."""
    return cancellation_count() > 0


def cancellation_count() -> int:
    """Return the number of pending cancellation requests of the current task.

    A user's task may still make calls while it cleans up after a cancellation. Comparing two counts shows whether a new
    request has arrived in between.
    """
    task = asyncio.current_task()
    return 0 if task is None else task.cancelling()
