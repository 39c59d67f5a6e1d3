"""Helpers for running a node's work in background tasks and threads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec, TypeVar

from raftkv.storage.errors import SnapshotFailed

P = ParamSpec("P")
T = TypeVar("T")

Spawn = Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]]
"""A function that starts a background task from a coroutine and a task name. Stopping the node cancels the task."""


async def to_thread_uncancellable(call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `call` in a thread. On cancellation, wait for the thread, because it may be writing files."""
    return await in_stoppable_thread(lambda: None, call, *args, **kwargs)


async def in_stoppable_thread(stop: Callable[[], None], call: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run `call` in a thread. On cancellation, call `stop` and wait for the thread.

    `stop` must make `call` finish early. If `call` works on a snapshot, stopping it makes it raise `SnapshotFailed`.
    After a cancellation, that exception is therefore suppressed.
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
