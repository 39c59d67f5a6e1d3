"""Enters an asynchronous context manager from a thread."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager
from typing import TypeVar

from raftkv.client import Client

T = TypeVar("T")


@contextmanager
def entered(client: Client, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
    """Enter and leave `manager` in the client's thread. It does not see the block's exception."""
    stack = AsyncExitStack()
    value = client._call.run(stack.enter_async_context(manager), lambda _: asyncio.ensure_future(stack.aclose()))
    try:
        yield value
    finally:
        client._call(stack.aclose())
