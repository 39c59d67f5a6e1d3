"""Distinguishes raftkv's own context variables from those of the user's program."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, TypeVar

T = TypeVar("T")

_own_variables: Final[set[ContextVar[Any]]] = set()


def own_variable(name: str, default: T) -> ContextVar[T]:
    """Return a new context variable, which `copy_user_context` leaves out."""
    _own_variables.add(variable := ContextVar(name, default=default))
    return variable


@contextlib.contextmanager
def set_during_block(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give `variable` this `value` in the `with` body, and in any tasks that the body creates."""
    token = variable.set(value)
    try:
        yield
    finally:
        # `reset` raises ValueError if the garbage collector closes a coroutine in a different context.
        with contextlib.suppress(ValueError):
            variable.reset(token)


def copy_user_context() -> Context:
    """Return a copy of the current context without raftkv's variables, such as the caller's deadline."""
    context = Context()
    for variable, value in copy_context().items():
        if variable not in _own_variables:
            context.run(variable.set, value)
    return context
