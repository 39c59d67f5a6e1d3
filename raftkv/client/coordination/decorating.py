"""Checks for a lock that is used as a decorator. They detect a function whose body would run after the release."""

from __future__ import annotations

import contextlib
import inspect
import re
import warnings
from collections.abc import Callable
from typing import Any, Final, TypeVar

from raftkv.client.errors import ConfigError
from raftkv.client.keys import Text
from raftkv.common.functions import deferred_kind, deferring_kind, is_generator, warn_if_deferring

T = TypeVar("T")
_ADVICE: Final = "its body runs after the lock is released; take the lock inside it"


def check_function(function: Any, name: Text, *, is_async: bool) -> None:
    """Raise ConfigError if the lock `name` cannot be held while `function` runs, and warn in doubtful cases.

    `is_async` is True for a lock of an `AsyncClient`, and False for a lock of a blocking `Client`.
    """
    if not callable(function):
        raise ConfigError("function", f"{function!r} is not a function; put the lock directly above a `def`")
    if is_generator(function):
        raise ConfigError("function", f"{function!r} is a generator and not a plain function, so {_ADVICE}")
    if is_async and not any(map(inspect.iscoroutinefunction, (function, type(function).__call__))):
        raise ConfigError("function", f"{function!r} must be an `async def`; for others, use raftkv.Client")
    if not is_async and inspect.iscoroutinefunction(function):
        raise ConfigError("function", f"{function!r} must be a plain function; for others, use raftkv.AsyncClient")
    warn_if_deferring(function, _ADVICE)
    for field in re.findall(r"\{(\w+)", name) if isinstance(name, str) else ():
        # `inspect.signature` raises ValueError for some built-in functions.
        with contextlib.suppress(ValueError):
            if field in inspect.signature(function).parameters:
                text = f"raftkv lock {name!r}: {{{field}}} is not filled in; pass a function of the arguments instead"
                warnings.warn(text, RuntimeWarning, stacklevel=3)


def check_result(function: Callable[..., Any], result: T) -> T:
    """Return `result`. Warn if it is a coroutine, generator or context manager that will run without the lock."""
    # If `deferring_kind` recognizes the function, `check_function` has already warned about it.
    if (kind := deferred_kind(result)) and not deferring_kind(function):
        warnings.warn(f"raftkv: {function!r} returned {kind}, so {_ADVICE}", RuntimeWarning, stacklevel=3)
    return result
