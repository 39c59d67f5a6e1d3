"""Shared by the recipes that wrap a user's own calls: decorating a function, choosing errors, telling listeners."""

from __future__ import annotations

import abc
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast

from raftkv.client import ConfigError
from raftkv.recipes.mixups import check_plain, checked_result, is_async

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
LOG: Final = logging.getLogger("raftkv")

Errors: TypeAlias = type[Exception] | tuple[type[Exception], ...] | Callable[[Exception], bool]
"""Some errors: classes as after `except`, or a function that says whether an error is among them."""


def matcher(on: Errors) -> Callable[[Exception], bool]:
    """The function that says whether an error is among `on`."""
    if callable(on) and not isinstance(on, type):
        check_plain("on", on)
        return on
    classes: tuple[Any, ...] = on if isinstance(on, tuple) else (on,)
    if not all(isinstance(each, type) and issubclass(each, Exception) for each in classes):
        raise ConfigError("on", f"{on!r} is not a class of Exception, a tuple of such classes, or a function")
    return lambda error: isinstance(error, classes)


def decorate(
    function: F,
    run: Callable[[functools.partial[Any]], Any],
    run_async: Callable[[functools.partial[Any]], Awaitable[Any]],
) -> F:
    """A function like `function` whose calls are made by `run`, or by `run_async` if it is asynchronous.

    A generator or a returned coroutine would run after the wrapper has ended, unprotected. Both raise TypeError.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function!r} is a generator: wrap the calls inside it instead")

    async def wrapper_async(*args: Any, **kwargs: Any) -> Any:
        return await run_async(functools.partial(function, *args, **kwargs))

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return checked_result(function, run(functools.partial(function, *args, **kwargs)))

    return cast("F", functools.wraps(function)(wrapper_async if is_async(function) else wrapper))


class Block(abc.ABC):
    """The context manager around one call, for `with` and for `async with`."""

    @abc.abstractmethod
    def _begin(self) -> None: ...

    @abc.abstractmethod
    def _end(self, error: BaseException | None) -> None: ...

    def __enter__(self) -> None:
        self._begin()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end(error)

    async def __aenter__(self) -> None:
        self._begin()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._end(error)


def in_block(function: F, block: Callable[[], Block]) -> F:
    """A function like `function` that makes each call in a new block."""

    def run(call: Callable[[], T]) -> T:
        with block():
            return call()

    async def run_async(call: Callable[[], Awaitable[T]]) -> T:
        async with block():
            return await call()

    return decorate(function, run, run_async)


class Listeners(Generic[T]):
    """Functions that are told of each new state. Their exceptions are logged, so that they cannot fail a call."""

    def __init__(self) -> None:
        self._listeners: dict[object, Callable[[T], object]] = {}

    def add(self, listener: Callable[[T], object]) -> Callable[[], object]:
        """Add a listener. Returns a function that removes it."""
        check_plain("listener", listener)
        key = object()
        self._listeners[key] = listener
        return lambda: self._listeners.pop(key, None)

    def tell(self, state: T) -> None:
        """Call all listeners."""
        for listener in tuple(self._listeners.values()):
            try:
                listener(state)
            except Exception:
                LOG.exception("raftkv: the listener %r failed", listener)
