"""Turns a graph of objects into one interned value, and back.

No field is named here, so a field that the core gains is part of the searched state at once.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Collection
from types import FunctionType, MethodType, NoneType
from typing import Any

_CONTAINERS = (list, deque, set, tuple)


class Frozen:
    """The content of a mutable object. Equal contents are one `Frozen`, so it is compared by identity."""

    __slots__ = ("kind", "mutable", "names", "values")

    def __init__(self, kind: Any, names: tuple[str, ...] | None, values: tuple[Any, ...]) -> None:
        self.kind, self.names, self.values = kind, names, values
        self.mutable = [position for position, value in enumerate(values) if type(value) is Frozen]


class Freezer:
    """`shared` has the classes whose single instance is referred to from several places. Nothing else may be."""

    def __init__(self, shared: Collection[type]) -> None:
        self._references = {kind: Frozen(kind, None, ()) for kind in shared}
        self._interned: dict[tuple[Any, ...], Frozen] = {}
        self._immutable: set[type] = {int, bool, float, str, bytes, frozenset, type, FunctionType, NoneType}

    def freeze(self, value: Any, met: set[type]) -> Any:
        kind, immutable = type(value), self._immutable
        names: tuple[str, ...] = ()
        if kind in _CONTAINERS:
            if kind is tuple and list not in map(type, value):
                return value
            parts = sorted(value) if kind is set else value
        elif kind is dict:
            parts = [part for item in value.items() for part in item]
        elif kind is MethodType:
            parts = (value.__func__, value.__self__)
        elif kind in met:
            return self._references[kind]
        elif isinstance(value, tuple | enum.Enum) or kind.__hash__ not in (None, object.__hash__):
            immutable.add(kind)
            return value
        else:
            if kind in self._references:
                met.add(kind)
            if hasattr(kind, "__slots__"):
                names, parts = kind.__slots__, [getattr(value, name) for name in kind.__slots__]
            else:
                names, parts = tuple(vars(value)), vars(value).values()
        values = tuple([part if type(part) in immutable else self.freeze(part, met) for part in parts]) if parts else ()
        key = (kind, names or tuple(map(type, values)), values)  # named tuples of different classes can be equal
        frozen = self._interned.get(key)
        if frozen is None:
            frozen = self._interned[key] = Frozen(kind, names, values)
        return frozen

    def thaw(self, frozen: Frozen, met: dict[type, Any]) -> Any:
        kind, names = frozen.kind, frozen.names
        if names is None:
            return met[kind]
        if names:
            value = met[kind] = object.__new__(kind)
        elif not frozen.values:
            return kind()
        parts = list(frozen.values)
        for position in frozen.mutable:
            parts[position] = self.thaw(parts[position], met)
        if not names:
            if kind is dict:
                return dict(zip(parts[::2], parts[1::2], strict=True))
            return MethodType(*parts) if kind is MethodType else kind(parts)
        if hasattr(kind, "__slots__"):
            for name, part in zip(names, parts, strict=True):
                setattr(value, name, part)
        else:
            value.__dict__ = dict(zip(names, parts, strict=True))
        return value
