"""Waits for a future without cancelling it when the waiting task is cancelled."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def shield(future: asyncio.Future[T]) -> T:
    """Wait for `future` and return its result. If the caller is cancelled, `future` is not cancelled.

    This replaces `asyncio.shield`. That function logs an exception that `future` raises after the
    caller was cancelled, even if other code handles the exception.
    """
    try:
        if not future.done():
            await asyncio.wait((future,))
    finally:
        if future.done() and not future.cancelled():
            # Mark any exception as retrieved, so that asyncio does not log it if the caller is cancelled at this
            # moment.
            future.exception()
    return future.result()
