"""Finds the part of a value that JSON would lose. Messages name fields and types but no values, which may be secret."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any, Final

_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_ARRAYS: Final = (list, tuple, set, frozenset)


def check_untyped(value: Any, path: str, round_trip: Callable[[Any, Any], Any]) -> None:
    """Raise ValueError if `value` cannot be read back, even by a reader that knows its type.

    `round_trip(value, type)` encodes a value, and decodes it as that type.
    """
    if type(value) in _SCALARS or isinstance(value, float):
        return _check_leaf(value, path)
    if (fields := _fields(value)) is not None:
        try:
            if not getattr(type(value), "__parameters__", None):  # a generic class does not say what it contains
                return check_same(value, round_trip(value, type(value)), path, round_trip)
        except (TypeError, NameError):
            pass  # the class cannot be decoded, so its readers get the fields
        for name, field in fields.items():
            check_untyped(field, f"{path}.{name}", round_trip)
    elif isinstance(value, dict):
        if any(type(key) is not str for key in value) and len(round_trip(dict.fromkeys(value), Any)) < len(value):
            raise ValueError(f"{path} has several keys that are the same in JSON")
        for key, item in value.items():
            check_untyped(item, f"{path}[{key!r}]", round_trip)
    elif isinstance(value, _ARRAYS):
        for index, item in enumerate(value):
            check_untyped(item, f"{path}[{index}]", round_trip)
    return _check_leaf(value, path)


def check_same(written: Any, read: Any, path: str, round_trip: Callable[[Any, Any], Any]) -> None:
    """Raise ValueError unless `read` holds all that `written` does. A tuple may become a list, or text a date."""
    if written == read or (written != written and read != read):  # NaN
        return
    _check_leaf(written, path)
    fields, read_fields = _fields(written), _fields(read)
    if fields is not None and read_fields is not None and type(written) is type(read):
        for name, field in fields.items():
            check_same(field, read_fields.get(name), f"{path}.{name}", round_trip)
    elif isinstance(written, dict) and read_fields is not None:  # a dict stands in for a dataclass or model
        check_untyped(written, path, round_trip)
        if lost := written.keys() - read_fields.keys() - round_trip(read, Any).keys():
            raise ValueError(f"{path}[{lost.pop()!r}] is not a field of {type(read).__name__}")
    elif isinstance(written, dict) and isinstance(read, Mapping):
        for key, item in written.items():
            if key not in read:
                raise ValueError(f"{path}[{key!r}] would be missing, or have a key of another type")
            check_same(item, read[key], f"{path}[{key!r}]", round_trip)
    elif isinstance(written, (list, tuple)) and isinstance(read, (list, tuple)) and len(written) == len(read):
        for index, (item, read_item) in enumerate(zip(written, read, strict=True)):
            check_same(item, read_item, f"{path}[{index}]", round_trip)
    elif not _is_equivalent(written, read):
        other = "another value" if type(written) is type(read) else type(read).__name__
        raise ValueError(f"{path} ({type(written).__name__}) would be read back as {other}")


def _is_equivalent(written: Any, read: Any) -> bool:
    if isinstance(written, datetime) and isinstance(read, datetime):
        # In the hour that repeats when summer time ends, `==` is false for any time in another zone.
        return written.replace(tzinfo=None) == read.replace(tzinfo=None) and written.utcoffset() == read.utcoffset()
    if isinstance(written, _ARRAYS) and isinstance(read, _ARRAYS):  # one of them is a set
        return len(written) == len(read) and all(item in read for item in written)
    return type(written) in (str, int, float, Decimal) and type(read) not in _SCALARS  # converted as the type demands


def _check_leaf(value: Any, path: str) -> None:
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{path} is {value}, which JSON cannot hold")
    if hasattr(value, "get_secret_value"):
        raise ValueError(f"{path} is a secret, which would be stored as asterisks; give it a serializer, or use a str")


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass, a pydantic model, an attrs class or a msgspec struct; otherwise None."""
    kind = type(value)
    if hasattr(kind, "model_dump"):
        return dict(value) if hasattr(kind, "__iter__") else vars(value)
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    else:
        return None
    return {name: getattr(value, name, None) for name in names}
