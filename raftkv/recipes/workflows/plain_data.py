"""Digests of plain data, which are the same in every process.

*Plain data* is None, numbers, text, bytes, dates, UUIDs, enums and paths, as well as containers and *records* (such as
dataclasses and pydantic models). Everything else, such as a connection, is an *object*. All objects have one digest, so
a container that holds an object is compared by its other items.

The order of a dict or a set does not matter. Nor do the usual effects of a trip through JSON: 1 equals 1.0, a tuple
equals a list, an enum equals its value, and a UUID equals its text.

A value that holds records has two digests, and two values are the same if they share one. The first digest covers all
fields. The second leaves out the fields that have their default, because a deployment may add those or change their
default, and a model may generate them anew for each retry.

`once` stores these digests, so their computation must never change.
"""

from __future__ import annotations

import dataclasses
import decimal
import hashlib
import numbers
import sys
from collections import deque
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import PurePath
from types import MappingProxyType, MemberDescriptorType, SimpleNamespace
from typing import Any, Final
from uuid import UUID

# Deeper levels are ignored. This limit also ends the walk through data that contains itself.
DEPTH_MAX: Final = 32
OBJECT: Final = b"object"
# A scalar of up to this many bytes stands for itself, because hashing each item of a large container would be slow.
SHORT_BYTES_MAX: Final = 64
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
# Unlike the program's own decimal context, this one never rounds.
_EXACT: Final = decimal.Context(prec=decimal.MAX_PREC, Emax=decimal.MAX_EMAX, Emin=decimal.MIN_EMIN, traps=[])

type Digests = tuple[bytes, ...]


class Digester:
    """Computes digests. It remembers the containers that it has seen, so use a new one after data may have changed.

    Attributes:
        object_ids: the `id` of each object that the digests have left out.
    """

    def __init__(self) -> None:
        self.object_ids: set[int] = set()
        # The digests of containers by their `id` and depth. An entry keeps its container alive, and so its `id` unique.
        self._known: dict[tuple[int, int], tuple[object, bytes]] = {}
        # This set gains the class of each record, and saves the tests for scalars.
        self._container_types: set[type] = {dict, list, tuple}
        # This is None until a record has been seen, because other data has only one digest.
        self._without_defaults: _WithoutDefaults | None = None

    def digests(self, value: object) -> Digests:
        """Return the one or two digests of `value`, or none if it is not plain data."""
        if (whole := self.digest(value)) == OBJECT:
            return ()
        second = whole if self._without_defaults is None else self._without_defaults.digest(value)
        return (whole,) if second == whole else (whole, second)

    def digest(self, value: object, depth: int = 0) -> bytes:
        """Return the first digest of `value`, or `OBJECT` if it is not plain data."""
        try:
            digest_directly = _BY_EXACT_TYPE.get(type(value))
            return self._digest(value, depth) if digest_directly is None else digest_directly(value)
        except Exception:  # noqa: BLE001
            # A subclass may raise anything, and so may a released `memoryview`. What cannot be read is not plain data.
            return OBJECT

    def _digest(self, value: object, depth: int) -> bytes:
        if issubclass(type(value), Enum):
            return self._digest_member(value, depth)
        if type(value) not in self._container_types and (scalar := _digest_scalar(value)) is not None:
            return scalar
        if depth == DEPTH_MAX:
            return OBJECT
        if (key := (id(value), depth)) not in self._known:
            self._known[key] = value, self._digest_container(value, depth + 1)
        return self._known[key][1]

    def _digest_member(self, member: Any, depth: int) -> bytes:
        digest = self.digest(member.value, depth)
        return self.digest(member.name) if digest == OBJECT else digest

    def _digest_container(self, value: Any, depth: int) -> bytes:
        # Each container is copied before the walk, because another thread may change it.
        kind = type(value)
        if issubclass(kind, (list, tuple, deque)):
            return combine(b"list", [self.digest(item, depth) for item in tuple(value)])
        if issubclass(kind, (set, frozenset)):
            return combine(b"set", sorted(self.digest(item, depth) for item in tuple(value)))
        # Other mappings do not count, because a web framework's request or a shelf is a mapping too.
        if issubclass(kind, (dict, MappingProxyType)):
            return self._digest_items(b"dict", list(value.items()), depth)
        if (fields := fields_of(value)) is not None:
            self._container_types.add(kind)
            return self._digest_items(digest_of_class(value), self._covered(value, fields, depth), depth)
        self.object_ids.add(id(value))
        return OBJECT

    def _covered(self, record: object, fields: dict[str, object], depth: int) -> Iterable[tuple[str, object]]:
        """Return the fields of `record` that its digest covers."""
        self._without_defaults = self._without_defaults or _WithoutDefaults()
        return fields.items()

    def _digest_items(self, tag: bytes, items: Iterable[tuple[Any, Any]], depth: int) -> bytes:
        pairs = []
        for key, value in items:
            # JSON turns an integer key into text.
            name = str(key) if type(key) is int and key.bit_length() <= 128 else key
            pairs.append(self.digest(name, depth) + self.digest(value, depth))
        return combine(tag, sorted(pairs))


class _WithoutDefaults(Digester):
    """Computes the second digest, which leaves out the fields that have their default."""

    def _covered(self, record: object, fields: dict[str, object], depth: int) -> Iterable[tuple[str, object]]:
        left_out = self.defaulted_fields(record, fields, depth)
        return [(name, item) for name, item in fields.items() if name not in left_out]

    def defaulted_fields(self, record: Any, fields: dict[str, object], depth: int) -> set[str]:
        """Return the names of those `fields` of `record` that its creator has left to their default."""
        kind: Any = type(record)
        if _is_model(kind):
            # A model that an ORM has loaded may not know which of its fields were set.
            was_set = getattr(record, "model_fields_set", fields)
            return {
                name
                for name, info in kind.model_fields.items()
                if name in fields
                and name not in was_set
                # A container may have been filled afterwards, whereas a scalar cannot change in place.
                and (_is_scalar(fields[name]) or self._is_default(fields[name], info, depth))
            }
        # A dataclass does not know which of its fields were set, so each that equals its default counts.
        declared = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else ()
        return {
            each.name for each in declared if each.name in fields and self._is_default(fields[each.name], each, depth)
        }

    def _is_default(self, value: object, field: Any, depth: int) -> bool:
        """Return whether `value` equals the default of a `field` of a dataclass or a model."""
        if callable(field.default_factory):
            # Calling the factory could have side effects, so only an empty container is recognized.
            return type(value) in (list, dict, set, tuple) and not value
        if field.default is dataclasses.MISSING:
            return False
        return value is field.default or self.digest(value, depth) == self.digest(field.default, depth)


def fields_of(value: Any) -> dict[str, object] | None:
    """Return the fields of a record by name, or None if `value` is no record.

    Fields that the class excludes from comparisons are left out. A class that is compared by identity is no record.
    Fields that the class does not declare form one dict, because they come from the caller and not from a deployment.
    """
    kind: Any = type(value)
    if kind.__eq__ is object.__eq__:
        return None
    if dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind) if field.compare]
    elif hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__ if field.eq]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    elif _is_model(kind):
        known = kind.model_fields
        declared = {name: item for name, item in vars(value).items() if name in known}
        extra = getattr(value, "model_extra", None)
        return declared if extra is None else declared | {"model_extra": extra}
    elif kind is SimpleNamespace:
        return {"__dict__": vars(value)}
    else:
        return None
    # Read only what the instance holds, because the attribute of an ORM's class may query the database.
    slots = [name for name in names if isinstance(getattr(kind, name, None), MemberDescriptorType)]
    held = getattr(value, "__dict__", {}) | {name: getattr(value, name, None) for name in slots}
    return {name: held[name] for name in names if name in held}


def unset_fields(value: object) -> set[str]:
    """Return the fields that a pydantic model has filled with a default, such as a new UUID or the current time."""
    return _WithoutDefaults().defaulted_fields(value, fields_of(value) or {}, 0) if _is_model(type(value)) else set()


def digest_of_class(record: object) -> bytes:
    """Return a digest of the name of a record's class. The module is left out, because it may be `__main__`."""
    return combine(b"record", [as_bytes(type(record).__name__)])


def combine(tag: bytes, parts: Iterable[bytes]) -> bytes:
    """Return the digest of a sequence of digests, or of one string of bytes. `tag` says what kind of value it is."""
    return b"#" + hashlib.sha256(tag + b":" + b"".join(parts)).digest()


def as_bytes(text: str) -> bytes:
    """Encode any text, even if it has surrogates."""
    return str.encode(text, errors="surrogatepass")


def _is_scalar(value: object) -> bool:
    return type(value) in _BY_EXACT_TYPE or issubclass(type(value), Enum) or _digest_scalar(value) is not None


def _digest_scalar(value: Any) -> bytes | None:
    """Return the digest of plain data that is no container or record, and otherwise None."""
    # `isinstance` would make a lazy proxy load the value for which it stands.
    kind = type(value)
    if issubclass(kind, str):
        return _digest_text(value)
    if value is None or kind is bool:
        return _digest_constant(value)
    if issubclass(kind, (int, float, decimal.Decimal, numbers.Integral)):
        return _digest_number(value)
    if issubclass(kind, (bytes, bytearray, memoryview)):
        return _digest_bytes(b"bytes", bytes(value))
    if issubclass(kind, datetime) and value.tzinfo is not None and value.utcoffset() is not None:
        return _digest_bytes(b"instant", as_bytes(str(value - _EPOCH)))
    if issubclass(kind, (date, time)):
        return _digest_scalar(value.isoformat())
    if issubclass(kind, PurePath):
        return _digest_scalar(value.as_posix())
    has_text = issubclass(kind, (UUID, timedelta, range, IPv4Address, IPv6Address, IPv4Network, IPv6Network))
    if has_text or issubclass(kind, numbers.Number) or _is_pydantic(kind, "AnyUrl"):
        return _digest_scalar(str(value))
    return None


def _digest_bytes(tag: bytes, data: bytes) -> bytes:
    # The length marks the end of the data among the digests of a container's items.
    return b"%s%d:%s" % (tag, len(data), data) if len(data) <= SHORT_BYTES_MAX else combine(tag, [data])


def _digest_text(text: str) -> bytes:
    return _digest_bytes(b"text", as_bytes(text))


def _digest_constant(constant: bool | None) -> bytes:
    return b"%a;" % constant


def _digest_integer(number: int) -> bytes:
    # Unlike a decimal format, a hexadecimal one accepts an integer of any length.
    return _digest_bytes(b"integer", b"%x" % number)


def _digest_float(number: float) -> bytes:
    return _digest_integer(int(number)) if number.is_integer() else b"float%a;" % number


def _digest_number(number: Any) -> bytes:
    if isinstance(number, float):
        return _digest_float(float(number))
    if not isinstance(number, decimal.Decimal):
        return _digest_integer(int(number))
    # The limit covers every float, and keeps a decimal such as 1E+999999999 from being expanded.
    if number.is_finite() and number.adjusted() < 400 and number == int(number):
        return _digest_integer(int(number))
    if not number.is_finite() or decimal.Decimal(repr(float(number))) == number:
        return _digest_float(float(number))
    return _digest_bytes(b"decimal", as_bytes(_EXACT.to_sci_string(_EXACT.normalize(number))))


# This table is only a shortcut for the most common scalars. `_digest_scalar` gives them the same digests.
_BY_EXACT_TYPE: Final[dict[type, Callable[[Any], bytes]]] = {
    str: _digest_text,
    int: _digest_integer,
    float: _digest_float,
    bool: _digest_constant,
    type(None): _digest_constant,
}


def _is_model(kind: type) -> bool:
    return _is_pydantic(kind, "BaseModel") and hasattr(kind, "model_fields")


def _is_pydantic(kind: type, class_name: str) -> bool:
    # pydantic is optional. A program that has one of its values has imported it.
    return issubclass(kind, getattr(sys.modules.get("pydantic"), class_name, ()))
