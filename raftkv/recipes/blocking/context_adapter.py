"""An adapter that lets blocking code use an asynchronous context manager."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager
from typing import TypeVar

from raftkv.client import Client

T = TypeVar("T")


@contextmanager
def blocking_context(client: Client, manager: AbstractAsyncContextManager[T]) -> Iterator[T]:
    """Enter and exit `manager` in the client's event-loop thread.

    `manager` does not see exceptions from the `with` body.
    """
    stack = AsyncExitStack()
    # An interruption such as Ctrl-C can end this thread's wait in `run`, while the event loop goes on to enter
    # `manager`. In that case the `finally` below never runs, so `undo` exits `manager`.
    value = client.loop_thread.run(
        stack.enter_async_context(manager), undo=lambda _: asyncio.ensure_future(stack.aclose())
    )
    try:
        yield value
    finally:
        client.loop_thread.run(stack.aclose())
