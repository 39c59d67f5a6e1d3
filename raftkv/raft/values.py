"""`value_class`: a frozen dataclass that is cheap to create."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar, dataclass_transform

_T = TypeVar("_T")


@dataclass_transform(frozen_default=True)
def value_class(cls: type[_T]) -> type[_T]:
    """Like `dataclass(frozen=True, slots=True)`, but only the type checker forbids assignments.

    An instance of a frozen dataclass takes four times as long to create. Creating such instances took 5% of the time
    that the nodes spend on a single put.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)
