"""Raises clear errors when asynchronous and blocking clients or functions are mixed up.

A *recipe* is a tool built on the client, such as a rate limiter.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

from raftkv.client import AsyncClient, Client, ConfigError
from raftkv.common.functions import is_generator, warn_if_deferring

T = TypeVar("T")


def check_client(client: object, expected_class: type[AsyncClient | Client]) -> None:
    """Raise ConfigError if `client` is a `Client` where an `AsyncClient` is expected, or the reverse.

    None and values such as an address are rejected too, but proxies and mocks pass. Without this early check, a recipe
    with the wrong kind of client could write to the cluster and only then fail.
    """
    other_class = Client if expected_class is AsyncClient else AsyncClient
    if client is None or isinstance(client, (other_class, str, bytes, list, tuple)):
        rule = "raftkv.recipes takes an AsyncClient, and raftkv.recipes.blocking takes a Client"
        raise ConfigError("client", f"{rule}; this recipe got {type(client).__name__}")


def is_async(function: Callable[..., Any]) -> bool:
    """Return whether `function` or its `__call__` method was defined with `async def`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def check_synchronous(parameter: str, function: object) -> None:
    """Raise ConfigError unless `function` is a synchronous callable. `parameter` names the argument to blame."""
    if not callable(function) or is_async(function):
        raise ConfigError(parameter, f"{function!r} must be a synchronous function, not an `async def`")
    check_runs_when_called(parameter, function)


def check_runs_when_called(parameter: str, function: object) -> None:
    """Raise ConfigError if `function` is not callable, or is a generator, whose body a call would not run."""
    if not callable(function):
        raise ConfigError(parameter, f"{function!r} is not a function")
    if is_generator(function) or is_generator(type(function).__call__):
        raise ConfigError(parameter, f"{function!r} is a generator, so calling it would not run its body")
    warn_if_deferring(function, "calling it does not run its body")


def call_synchronous(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call `function` and return its result. Raise TypeError if the result is a coroutine."""
    return reject_coroutine(function, function(*args, **kwargs))


def reject_coroutine(function: Callable[..., object], result: T) -> T:
    """Return `result`, which `function` returned. Raise TypeError if `result` is a coroutine, which would never run."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"{function!r} returned a coroutine: define it with `async def`, and use raftkv.recipes")
    return result
