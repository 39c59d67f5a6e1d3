"""Checks that a lock which decorates a function is held for as long as the function's body runs."""

from __future__ import annotations

import inspect
import re
import warnings
from collections.abc import Callable
from typing import Any, Final, TypeVar

from raftkv.client.errors import ConfigError
from raftkv.client.functions import deferred_kind, deferring_kind
from raftkv.client.keys import Text

T = TypeVar("T")
_ADVICE: Final = "it would run after the release; take the lock inside it"


def check_function(function: Any, name: Text, *, is_async: bool) -> None:
    """Raise ConfigError unless the lock `name` can protect `function`. `is_async` gives the kind of client."""
    if not callable(function) or isinstance(function, (type, staticmethod)):
        raise ConfigError("function", f"{function!r} is not a function; put the lock directly above a `def`")
    if kind := deferring_kind(function):
        raise ConfigError("function", f"{function!r} is {kind} and not a plain function, so {_ADVICE}")
    if any(map(inspect.iscoroutinefunction, (function, type(function).__call__))) != is_async:
        if is_async:
            raise ConfigError("function", f"{function!r} must be an `async def`; for others, use raftkv.Client")
        raise ConfigError("function", f"{function!r} must be a plain function; for others, use raftkv.AsyncClient")
    for field in re.findall(r"\{(\w+)", name) if isinstance(name, str) else ():
        if field in inspect.signature(function).parameters:
            text = f"raftkv lock {name!r}: {{{field}}} is not filled in; pass a function of the arguments as the name"
            warnings.warn(text, RuntimeWarning, stacklevel=3)


def check_result(function: Callable[..., Any], result: T) -> T:
    """Return `result`. Raise ConfigError if `function` has only passed on work that is yet to run."""
    if kind := deferred_kind(result):
        raise ConfigError("function", f"{function!r} returned {kind}, so {_ADVICE}")
    return result
