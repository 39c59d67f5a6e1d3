"""Waiting for work that outlives a cancelled caller."""

from __future__ import annotations

import asyncio
from typing import TypeVar

T = TypeVar("T")


async def shield(future: asyncio.Future[T]) -> T:
    """Like `asyncio.shield`, which since Python 3.14 logs a later exception even if somebody handles it."""
    try:
        if not future.done():
            await asyncio.wait((future,))
    finally:
        if future.done() and not future.cancelled():
            future.exception()  # counts as retrieved, even if the caller is cancelled at this moment
    return future.result()
