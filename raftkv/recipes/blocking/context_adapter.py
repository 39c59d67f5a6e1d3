"""An adapter that lets blocking code use an asynchronous context manager."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Generic, TypeVar

from raftkv.client import Client
from raftkv.client.for_recipes import Block
from raftkv.recipes.support.shared_leases import in_background

T = TypeVar("T")


class BlockingContext(Block, Generic[T]):
    """Enters and exits `manager` in the client's event-loop thread. `manager` does not see the body's exceptions."""

    def __init__(self, client: Client, manager: AbstractAsyncContextManager[T], description: str) -> None:
        self._loop_thread = client.loop_thread
        self._manager = manager
        self._description = description
        stack = self._stack = AsyncExitStack()
        self._abandon: Callable[[], object] = lambda: in_background(stack.aclose())

    def __enter__(self) -> T:
        # `undo` exits `manager` if an interruption such as Ctrl-C ends this thread's wait.
        value = self._loop_thread.run(self._stack.enter_async_context(self._manager), undo=lambda _: self._abandon())
        self._release_if_dropped(self._description, self._abandon, is_open=lambda: True)
        return value

    def __exit__(self, *_: object) -> None:
        self._exit(self._stack.aclose, self._abandon)
