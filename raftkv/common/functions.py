"""Recognizes functions whose body does not run when they are called, such as generator functions.

A decorator that guards the call of such a function does not guard its body.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final


@contextlib.contextmanager
def _manager() -> Iterator[None]:
    yield


@contextlib.asynccontextmanager
async def _async_manager() -> AsyncIterator[None]:
    yield


# All functions that `contextmanager` returns share one code object, and so do all that `asynccontextmanager` returns.
# The code object therefore identifies a context manager function.
_MANAGER_CODES: Final = (_manager.__code__, _async_manager.__code__)
_MANAGER_CLASSES: Final = (type(_manager()), type(_async_manager()))


def deferring_kind(function: Callable[..., Any]) -> str | None:
    """Return "a generator" or "a context manager" if `function` is one, and otherwise None."""

    def is_manager(layer: object) -> bool:
        return getattr(layer, "__code__", None) in _MANAGER_CODES

    while isinstance(function, functools.partial):
        function = function.func
    for candidate in (function, type(function).__call__):
        # Do not unwrap decorators for this check. A decorator around a generator function may run the generator to its
        # end during the call, so only the outermost function counts.
        if is_generator(candidate):
            return "a generator"
        if is_manager(inspect.unwrap(candidate, stop=is_manager)):
            return "a context manager"
    return None


def warn_if_deferring(function: Callable[..., Any], consequence: str) -> None:
    """Warn if `function` is a generator function or a context manager function, whose body runs only after the call.

    This is not an error, because `function` may be wrapped in something that runs the body at once.
    """
    if kind := deferring_kind(function):
        warnings.warn(f"raftkv: {function!r} is {kind}, so {consequence}", RuntimeWarning, stacklevel=4)


def is_generator(function: object) -> bool:
    """Return whether `function` is a generator function, synchronous or not."""
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def deferred_kind(result: object) -> str | None:
    """Return "a coroutine", "a generator" or "a context manager" if `result` is a function body that has yet to run.

    Otherwise return None. A generator expression does not count, and a context manager counts only if it comes from one
    of contextlib's decorators.
    """
    if inspect.iscoroutine(result):
        return "a coroutine"
    if inspect.isasyncgen(result) or (inspect.isgenerator(result) and result.gi_code.co_name != "<genexpr>"):
        return "a generator"
    return "a context manager" if isinstance(result, _MANAGER_CLASSES) else None
