"""Finds the parts of a value that are lost when it is stored as JSON.

The resulting messages name fields and types, but never values, because a value may be secret.
"""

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

# The asterisks that pydantic writes in place of a secret.
_MASK: Final = b"*" * 10
_SCALARS: Final = frozenset((str, int, float, bool, type(None)))
_EXACT: Final = _SCALARS - {float}
_ARRAYS: Final = (list, tuple, set, frozenset, deque)


class LostPart(NamedTuple):
    """A part of a value that would be lost or changed by storing it as JSON."""

    path: str
    problem: str
    stored_as: bytes = b""
    is_refused: bool = False

    def warn(self) -> None:
        """Issue a RuntimeWarning about this loss.

        The warning omits the dict keys and list indexes in `path`, because Python keeps every distinct warning text in
        memory.
        """
        path = re.sub(r"\[.*\]", "[...]", self.path, flags=re.DOTALL)
        warnings.warn(f"raftkv: {path} {self.problem}", RuntimeWarning, stacklevel=4)


def losses(value: Any, kind: Any, encode: Callable[[Any], bytes]) -> list[LostPart]:
    """Return the parts of `value` that cannot be recovered from its JSON. `kind` is the type annotation of `value`."""
    return _Search(encode).find(value, "value", lambda: kind)


class _Search:
    def __init__(self, encode: Callable[[Any], bytes]) -> None:
        self._encode = encode
        # The ids of the objects that are being searched, or are known to have no loss. Skipping them prevents endless
        # recursion, because a model's serializer may hide a reference cycle from the encoder.
        self._skipped: set[int] = set()

    def find(self, value: Any, path: str, kind: Callable[[], Any]) -> list[LostPart]:
        """Return the losses in `value`, which is located at `path` in the whole value.

        `kind` returns the type annotation of `value`. It is a function because looking up an annotation is slow.
        """
        if isinstance(value, float) and not math.isfinite(value):
            is_refused = math.isinf(value) and "float" in repr(kind())
            problem = "which JSON cannot hold" if is_refused else "and is stored as null"
            return [LostPart(path, f"is {value}, {problem}", b"null", is_refused)]
        if type(value) in _SCALARS or id(value) in self._skipped:
            return []
        if hasattr(type(value), "get_secret_value"):
            problem = "is a secret, which would be stored as asterisks; give it a serializer, or use a str"
            # A subclass of a secret type may show a different mask than `_MASK`.
            shown = self._encode(str(value))
            # An empty secret is not masked, so nothing is lost.
            is_masked = str(value) != value.get_secret_value()
            return [LostPart(path, problem, _MASK if _MASK in shown else shown, is_refused=True)] if is_masked else []
        self._skipped.add(id(value))
        found: list[LostPart] = []
        if isinstance(value, dict):
            if self._has_equal_keys(value):
                found.append(LostPart(path, "has several keys that are the same in JSON; readers get only the last"))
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
        except TypeError:
            # The dict has a key that only pydantic can encode.
            return False

    def _stored_in(self, record: Any, name: str, found: list[LostPart]) -> list[LostPart]:
        """Return the losses in `found` that remain after a pydantic model has serialized its field `name`."""
        if not hasattr(type(record), "model_dump"):
            return found
        # In a pydantic root model, `include` would select items instead of fields.
        include = None if getattr(record, "__pydantic_root_model__", False) else {name}
        try:
            stored = self._encode(record.model_dump(mode="json", include=include, round_trip=True))
        except Exception:  # noqa: BLE001
            # The model's serializer may need its other fields, so encode the whole model.
            stored = self._encode(record)
        return [loss for loss in found if loss.stored_as in stored and stored != b"{}"]


def _annotation(record_class: type, name: str) -> Any:
    if name in (fields := getattr(record_class, "model_fields", {})):
        return fields[name].annotation
    try:
        return typing.get_type_hints(record_class).get(name, Any)
    except NameError, TypeError:
        return getattr(record_class, "__annotations__", {}).get(name, Any)


def changes(written: Any, read: Any, path: str, to_plain: Callable[[Any], Any]) -> Iterator[LostPart]:
    """Yield the differences between the value `written` and the value `read` that was decoded from its JSON.

    Harmless conversions do not count, such as from a tuple to a list, or from text to a date.
    """
    # Infinity and NaN are skipped here, because `losses` reports them.
    if written == read or (isinstance(written, float) and not math.isfinite(written)):
        return
    fields = _fields(written)
    read_fields = _fields(read)
    if fields is not None and read_fields is not None and type(written) is type(read):
        for name, field in fields.items():
            yield from changes(field, read_fields.get(name), f"{path}.{name}", to_plain)
    elif isinstance(written, dict) and read_fields is not None:
        # The caller has written a dict, and the type has decoded it as a dataclass or a model.
        for key in written.keys() - read_fields.keys() - set(to_plain(read)):
            yield LostPart(path, f"has the key {key!r}, which is not a field of {type(read).__name__}")
    elif isinstance(written, dict) and isinstance(read, Mapping):
        for key, item in written.items():
            if key in read:
                yield from changes(item, read[key], f"{path}[{key!r}]", to_plain)
            else:
                yield LostPart(f"{path}[{key!r}]", "would be missing when read, or have a key of another type")
    elif isinstance(written, (list, tuple)) and isinstance(read, (list, tuple)) and len(written) == len(read):
        for index, (item, read_item) in enumerate(zip(written, read, strict=True)):
            yield from changes(item, read_item, f"{path}[{index}]", to_plain)
    elif not _is_equivalent(written, read):
        other = "another value" if type(written) is type(read) else type(read).__name__
        yield LostPart(path, f"({type(written).__name__}) would be read back as {other}")


def _is_equivalent(written: Any, read: Any) -> bool:
    if isinstance(written, datetime) and isinstance(read, datetime):
        # Compare the local times and the UTC offsets. During the hour that repeats when summer time ends, `==` is
        # always false for two times in different time zones.
        return written.replace(tzinfo=None) == read.replace(tzinfo=None) and written.utcoffset() == read.utcoffset()
    # One of the two collections may be a set, so ignore the order of the items.
    if isinstance(written, _ARRAYS) and isinstance(read, _ARRAYS):
        return len(written) == len(read) and all(item in read for item in written)
    # The declared type may convert text or a number to a richer class, such as a date. That is not a loss.
    return type(written) in (str, int, float, Decimal) and type(read) not in _SCALARS


def _fields(value: Any) -> dict[str, Any] | None:
    """Return the stored fields of a dataclass, a pydantic model, an attrs class or a msgspec struct; otherwise None."""
    kind = type(value)
    if hasattr(kind, "model_dump"):
        extra = getattr(value, "__pydantic_extra__", None) or {}
        declared = getattr(kind, "model_fields", None)
        # `__dict__` may also hold the results of cached properties, which are not fields.
        present = getattr(value, "__dict__", {})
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
