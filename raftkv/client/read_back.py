"""Finds the parts of a value that JSON loses. Messages name fields and types but no values, which may be secret."""

from __future__ import annotations

import dataclasses
import math
import re
import typing
import warnings
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any, Final, NamedTuple

MASK: Final = b"*" * 10  # how pydantic stores a secret
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_ARRAYS: Final = (list, tuple, set, frozenset)


class Loss(NamedTuple):
    """A part of a value that is not stored as it is."""

    path: str
    problem: str
    stored_as: bytes = b""
    is_refused: bool = False

    def warn(self) -> None:
        """Warn without keys and indexes, because Python remembers each text that it has shown."""
        path = re.sub(r"\[.*\]", "[...]", self.path, flags=re.DOTALL)
        warnings.warn(f"raftkv: {path} {self.problem}", RuntimeWarning, stacklevel=4)


def losses(value: Any, path: str, kind: Any, encode: Callable[[Any], bytes]) -> Iterator[Loss]:
    """Yield what no reader of the JSON can get back. `kind` is the annotation that governs `value`."""
    if isinstance(value, float):
        if not math.isfinite(value):
            is_refused = math.isinf(value) and "float" in repr(kind)
            problem = "which JSON cannot hold" if is_refused else "and is stored as null"
            yield Loss(path, f"is {value}, {problem}", b"null", is_refused)
    elif type(value) in _SCALARS:
        return
    elif hasattr(value, "get_secret_value"):
        problem = "is a secret, which would be stored as asterisks; give it a serializer, or use a str"
        yield Loss(path, problem, MASK, is_refused=True)
    elif isinstance(value, dict):
        if len(set(map(type, value))) > 1 and len({encode({key: 0}) for key in value}) < len(value):
            yield Loss(path, "has several keys that are the same in JSON; readers get only the last")
        for key, item in value.items():
            yield from losses(item, f"{path}[{key!r}]", kind, encode)
    elif isinstance(value, _ARRAYS):
        for index, item in enumerate(value):
            yield from losses(item, f"{path}[{index}]", kind, encode)
    else:
        for name, field in (_fields(value) or {}).items():
            if next(losses(field, path, Any, encode), None) is not None:  # looking up an annotation is slow
                found = losses(field, f"{path}.{name}", _annotation(type(value), name), encode)
                if hasattr(value, "model_dump"):  # a model may leave the field out, or have a serializer for it
                    stored = encode(value.model_dump(mode="json", include={name}, round_trip=True))
                    found = (loss for loss in found if loss.stored_as in stored and stored != b"{}")
                yield from found


def _annotation(record_class: type, name: str) -> Any:
    if name in (fields := getattr(record_class, "model_fields", {})):
        return fields[name].annotation
    try:
        return typing.get_type_hints(record_class).get(name, Any)
    except (NameError, TypeError):
        return getattr(record_class, "__annotations__", {}).get(name, Any)


def changes(written: Any, read: Any, path: str, to_plain: Callable[[Any], Any]) -> Iterator[Loss]:
    """Yield what `read` lacks of `written`. A tuple may become a list, or text a date."""
    if written == read or (isinstance(written, float) and not math.isfinite(written)):  # `losses` reports those
        return
    fields, read_fields = _fields(written), _fields(read)
    if fields is not None and read_fields is not None and type(written) is type(read):
        declared = getattr(type(written), "model_fields", {})
        for name, field in fields.items():
            if not getattr(declared.get(name), "exclude", False):
                yield from changes(field, read_fields.get(name), f"{path}.{name}", to_plain)
    elif isinstance(written, dict) and read_fields is not None:  # a dict stands in for a dataclass or model
        for key in written.keys() - read_fields.keys() - set(to_plain(read)):
            yield Loss(path, f"has the key {key!r}, which is not a field of {type(read).__name__}")
    elif isinstance(written, dict) and isinstance(read, Mapping):
        for key, item in written.items():
            if key in read:
                yield from changes(item, read[key], f"{path}[{key!r}]", to_plain)
            else:
                yield Loss(f"{path}[{key!r}]", "would be missing when read, or have a key of another type")
    elif isinstance(written, (list, tuple)) and isinstance(read, (list, tuple)) and len(written) == len(read):
        for index, (item, read_item) in enumerate(zip(written, read, strict=True)):
            yield from changes(item, read_item, f"{path}[{index}]", to_plain)
    elif not _is_equivalent(written, read):
        other = "another value" if type(written) is type(read) else type(read).__name__
        yield Loss(path, f"({type(written).__name__}) would be read back as {other}")


def _is_equivalent(written: Any, read: Any) -> bool:
    if isinstance(written, datetime) and isinstance(read, datetime):
        # In the hour that repeats when summer time ends, `==` is false for any time in another zone.
        return written.replace(tzinfo=None) == read.replace(tzinfo=None) and written.utcoffset() == read.utcoffset()
    if isinstance(written, _ARRAYS) and isinstance(read, _ARRAYS):  # one of them is a set
        return len(written) == len(read) and all(item in read for item in written)
    return type(written) in (str, int, float, Decimal) and type(read) not in _SCALARS  # converted as the type demands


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
