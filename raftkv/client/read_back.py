"""Finds the parts of a value that JSON loses. Messages name fields and types but no values, which may be secret."""

from __future__ import annotations

import dataclasses
import math
import re
import typing
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple

_MASK: Final = b"*" * 10  # how pydantic stores a secret
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_EXACT: Final = _SCALARS - {float}
_ARRAYS: Final = (list, tuple, set, frozenset, deque)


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


def losses(value: Any, kind: Any, encode: Callable[[Any], bytes]) -> list[Loss]:
    """Return what no reader of the JSON can get back. `kind` is the annotation that governs `value`."""
    return _Search(encode).find(value, "value", lambda: kind)


class _Search:
    def __init__(self, encode: Callable[[Any], bytes]) -> None:
        self._encode = encode
        self._skipped: set[int] = set()  # being searched, or without a loss; a serializer may hide a cycle

    def find(self, value: Any, path: str, kind: Callable[[], Any]) -> list[Loss]:
        """`kind` is a function, because looking up an annotation is slow."""
        if isinstance(value, float) and not math.isfinite(value):
            is_refused = math.isinf(value) and "float" in repr(kind())
            problem = "which JSON cannot hold" if is_refused else "and is stored as null"
            return [Loss(path, f"is {value}, {problem}", b"null", is_refused)]
        if type(value) in _SCALARS or id(value) in self._skipped:
            return []
        if hasattr(type(value), "get_secret_value"):
            problem = "is a secret, which would be stored as asterisks; give it a serializer, or use a str"
            shown = self._encode(str(value))  # a subclass may have a mask of its own
            is_masked = str(value) != value.get_secret_value()  # an empty one is not
            return [Loss(path, problem, _MASK if _MASK in shown else shown, is_refused=True)] if is_masked else []
        self._skipped.add(id(value))
        found: list[Loss] = []
        if isinstance(value, dict):
            if self._has_equal_keys(value):
                found.append(Loss(path, "has several keys that are the same in JSON; readers get only the last"))
            for key, item in value.items():
                found += self.find(key, path, kind) if hasattr(type(key), "get_secret_value") else ()
                found += self.find(item, f"{path}[{key!r}]", kind)
        elif isinstance(value, _ARRAYS):
            for index, item in enumerate(value):
                if type(item) not in _EXACT:
                    found += self.find(item, f"{path}[{index}]", kind)
        else:
            for name, field in (_fields(value) or {}).items():
                if type(field) not in _EXACT:
                    in_field = self.find(field, f"{path}.{name}", partial(_annotation, type(value), name))
                    found += self._stored_in(value, name, in_field) if in_field else ()
        if found:
            self._skipped.remove(id(value))
        return found

    def _has_equal_keys(self, value: dict[Any, Any]) -> bool:
        try:
            return len(set(map(type, value))) > 1 and len({self._encode({key: 0}) for key in value}) < len(value)
        except TypeError:  # a key that only pydantic can encode
            return False

    def _stored_in(self, record: Any, name: str, found: list[Loss]) -> list[Loss]:
        """Drop the losses that a model avoids with a serializer."""
        if not hasattr(type(record), "model_dump"):
            return found
        include = None if getattr(record, "__pydantic_root_model__", False) else {name}  # there, it selects items
        try:
            stored = self._encode(record.model_dump(mode="json", include=include, round_trip=True))
        except Exception:  # noqa: BLE001 - the model's serializer needs its other fields
            stored = self._encode(record)
        return [loss for loss in found if loss.stored_as in stored and stored != b"{}"]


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
    fields = _fields(written)
    read_fields = _fields(read)
    if fields is not None and read_fields is not None and type(written) is type(read):
        for name, field in fields.items():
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
    """Return the stored fields of a dataclass, a pydantic model, an attrs class or a msgspec struct; otherwise None."""
    kind = type(value)
    if hasattr(kind, "model_dump"):
        extra = getattr(value, "__pydantic_extra__", None) or {}
        declared = getattr(kind, "model_fields", None)
        present = getattr(value, "__dict__", {})  # may also hold the results of cached properties
        names = [name for name in declared or present if not (declared and getattr(declared[name], "exclude", False))]
        return {name: present.get(name) for name in names} | extra
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__ if not field.name.startswith("_")]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    else:
        return None
    return {name: getattr(value, name, None) for name in names}
