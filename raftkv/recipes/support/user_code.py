"""Lets a blocking recipe choose the thread in which its asyncio twin calls a user's synchronous function."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

T = TypeVar("T")


class NoThread(RuntimeError):
    """The function was not called, because the process cannot start another thread now."""


class UserCodeCaller(Protocol):
    """Calls a function with arguments, and returns its result. It may raise `NoThread`."""

    async def __call__(self, function: Callable[..., T], *args: object) -> T: ...


async def call_in_loop(function: Callable[..., T], *args: object) -> T:
    """Call `function` directly, in the event loop's thread, and return its result."""
    return function(*args)
