"""Clear errors for a client or a function that is meant for asyncio where threads are used, or the reverse."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

from raftkv.client import AsyncClient, Client, ConfigError

T = TypeVar("T")


def check_client(client: object, wanted: type[AsyncClient | Client]) -> None:
    """Raise ConfigError unless `client` is of this class. With the other one, a recipe would write and then fail."""
    if not isinstance(client, wanted):
        rule = "raftkv.recipes takes an AsyncClient, and raftkv.recipes.blocking a Client"
        raise ConfigError("client", f"{rule}; this recipe got {type(client).__name__}")


def is_async(function: Callable[..., Any]) -> bool:
    """Whether `function`, which may be an object with `__call__`, was defined with `async def`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def check_plain(parameter: str, function: object) -> None:
    """Raise ConfigError, which names `parameter`, unless `function` does its work without being awaited."""
    if not callable(function) or is_async(function):
        raise ConfigError(parameter, f"{function!r} must be a plain function: nothing here awaits an `async def`")


def call_plain(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call `function`, and check its result."""
    return checked_result(function, function(*args, **kwargs))


def checked_result(function: Callable[..., object], result: T) -> T:
    """What `function` has returned. Raises TypeError if that is a coroutine, because the work is not done then."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"{function!r} returned a coroutine: define it with `async def`, and use raftkv.recipes")
    return result
