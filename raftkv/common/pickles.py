"""Keeps the pickles of earlier releases usable when a class gains a field."""

from __future__ import annotations

import dataclasses
from typing import Any, TypeVar

T = TypeVar("T")


def loads_older_pickles(cls: type[T]) -> type[T]:
    """Make a dataclass load older pickles, by giving each field that a pickle lacks its default value.

    Put this decorator above `@dataclass(frozen=True, slots=True)`. Such a class is pickled as a list of values, so new
    fields must come last.
    """
    cls.__setstate__ = _set_state  # type: ignore[attr-defined]
    return cls


def _set_state(self: Any, state: list[Any]) -> None:
    for index, field in enumerate(dataclasses.fields(self)):
        if index < len(state):
            object.__setattr__(self, field.name, state[index])
        elif field.default_factory is not dataclasses.MISSING:
            object.__setattr__(self, field.name, field.default_factory())
        elif field.default is not dataclasses.MISSING:
            object.__setattr__(self, field.name, field.default)
