"""Finds the part of a value that JSON would lose. Messages name fields and types but no values, which may be secret."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping
from datetime import datetime
from decimal import Decimal
from types import GenericAlias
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
        if (read := _as_own_class(value, round_trip)) is not None:
            return check_same(value, read, path, round_trip)
        for name, field in fields.items():
            check_untyped(field, f"{path}.{name}", round_trip)
    elif isinstance(value, dict):
        if any(type(key) is not str for key in value) and len(round_trip(dict.fromkeys(value), Any)) < len(value):
            raise ValueError(f"{path} has several keys that are the same in JSON")
        for key, item in value.items():
            check_untyped(item, f"{path}[{key!r}]", round_trip)
    elif isinstance(value, _ARRAYS):
        if _are_equal_records(value, round_trip):
            return None
        for index, item in enumerate(value):
            check_untyped(item, f"{path}[{index}]", round_trip)
    return _check_leaf(value, path)


def _as_own_class(record: Any, round_trip: Callable[[Any, Any], Any]) -> Any:
    """Return the record as its own class reads it, or None if its readers can only get the fields."""
    if getattr(type(record), "__parameters__", None):  # a generic class does not say what it contains
        return None
    try:
        return round_trip(record, type(record))
    except (TypeError, NameError):
        return None
    except ValueError:
        if hasattr(record, "model_dump"):  # a model may leave fields out
            stored = round_trip(record, Any)
            if not isinstance(stored, dict) or len(stored) < len(_fields(record) or ()):
                raise
        return None  # every field is stored, but loosely annotated as in `note: str = None`, or under another name


def _are_equal_records(items: Any, round_trip: Callable[[Any, Any], Any]) -> bool:
    """Check a list of records of one class in a single round trip, which is much faster than one for each."""
    if type(items) is not list or len(set(map(type, items))) != 1 or _fields(items[0]) is None:
        return False
    try:
        return bool(round_trip(items, GenericAlias(list, type(items[0]))) == items)
    except (TypeError, NameError, ValueError):
        return False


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
