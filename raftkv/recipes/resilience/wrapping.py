"""Helpers that wrap functions, match errors and notify listeners.

They are shared by the fault-tolerance tools `retry`, `deadline`, `CircuitBreaker` and `SafeMode`.
"""

from __future__ import annotations

import abc
import functools
import logging
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Final, Generic, TypeAlias, TypeVar, cast

from raftkv.client import ConfigError
from raftkv.client.for_recipes import call_logged
from raftkv.common.functions import is_generator, warn_if_deferring
from raftkv.recipes.support.sync_async_checks import check_synchronous, is_async, reject_coroutine

T = TypeVar("T")
FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

LOG: Final = logging.getLogger("raftkv")

ExceptionFilter: TypeAlias = type[Exception] | tuple[type[Exception], ...] | Callable[[Exception], bool]
"""Selects exceptions, either by class as in an `except` clause, or with a predicate."""


def exception_predicate(on: ExceptionFilter) -> Callable[[Exception], bool]:
    """Return a predicate that tests whether an exception matches `on`."""
    if callable(on) and not isinstance(on, type):
        # This raises ConfigError if the predicate is an `async def`.
        check_synchronous("on", on)
        return on
    classes: tuple[Any, ...] = on if isinstance(on, tuple) else (on,)
    if not all(isinstance(candidate, type) and issubclass(candidate, Exception) for candidate in classes):
        raise ConfigError("on", f"{on!r} is not an Exception subclass, a tuple of such classes, or a function")
    return lambda error: isinstance(error, classes)


def decorate(
    function: FunctionT,
    run: Callable[[functools.partial[Any]], Any],
    run_async: Callable[[functools.partial[Any]], Awaitable[Any]],
) -> FunctionT:
    """Wrap `function` so that each call goes through `run`, or through `run_async` if `function` is async.

    `run` and `run_async` receive `function` with the call's arguments already bound.

    The body of `function` must execute inside `run` or `run_async`, not later. `decorate` therefore raises TypeError
    for a generator function. Likewise, the wrapper raises TypeError if a synchronous `function` returns a coroutine.
    """
    if is_generator(function):
        raise TypeError(f"{function!r} is a generator: wrap the calls inside it instead")
    warn_if_deferring(function, "its body is not protected; wrap the calls inside it instead")

    async def wrapper_async(*args: Any, **kwargs: Any) -> Any:
        return await run_async(functools.partial(function, *args, **kwargs))

    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return reject_coroutine(function, run(functools.partial(function, *args, **kwargs)))

    return cast("FunctionT", functools.wraps(function)(wrapper_async if is_async(function) else wrapper))


class DualContextManager(abc.ABC):
    """The base class of the context managers that wrap one call, and that support both `with` and `async with`.

    `deadline`, `CircuitBreaker.call` and `SafeMode.call` return such a context manager.

    ```python
    with CircuitBreaker("prices").call():
        client.get("prices/tea")
    ```
    """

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


def wrap_in_context(function: FunctionT, make_context: Callable[[], DualContextManager]) -> FunctionT:
    """Wrap `function` so that each call runs inside `with make_context():`."""

    def run(call: Callable[[], T]) -> T:
        with make_context():
            return call()

    async def run_async(call: Callable[[], Awaitable[T]]) -> T:
        async with make_context():
            return await call()

    return decorate(function, run, run_async)


class Listeners(Generic[T]):
    """A set of state-change callbacks. Their exceptions are logged rather than propagated."""

    def __init__(self) -> None:
        self._listeners: dict[object, Callable[[T], object]] = {}

    def add(self, listener: Callable[[T], object]) -> Callable[[], object]:
        """Add a listener. Return a function that removes it."""
        check_synchronous("listener", listener)
        key = object()
        self._listeners[key] = listener
        return lambda: self._listeners.pop(key, None)

    def notify(self, state: T) -> None:
        """Call all listeners."""
        for listener in tuple(self._listeners.values()):
            call_logged("raftkv: the listener %r failed", listener, listener, state)
