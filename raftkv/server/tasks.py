"""Helpers for running a node's work in background tasks and threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from raftkv.storage.errors import SnapshotFailed

P = ParamSpec("P")
T = TypeVar("T")

Spawn = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
"""Starts a background task, given a coroutine and a task name. The task is cancelled when the node stops."""


async def to_thread_uncancellable(call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `call` in a thread. On cancellation, wait for the thread, because it may be writing files."""
    return await in_stoppable_thread(lambda: None, call, *args, **kwargs)


async def in_stoppable_thread(stop: Callable[[], None], call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `call` in a thread. On cancellation, call `stop` and wait for the thread.

    `stop` must make `call` finish early. A snapshot job that is stopped raises `SnapshotFailed`, so that exception is
    suppressed after a cancellation.
    """
    thread_task = asyncio.ensure_future(asyncio.to_thread(call, *args, **kwargs))
    try:
        return await asyncio.shield(thread_task)
    except asyncio.CancelledError:
        stop()
        await asyncio.wait((thread_task,))
        error = None if thread_task.cancelled() else thread_task.exception()
        if error is not None and not isinstance(error, SnapshotFailed):
            raise error from None
        raise
