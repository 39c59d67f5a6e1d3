"""Finds the parts of a value that its JSON holds, but that would be read back differently.

The resulting messages name fields and types, but never values, because a value may be secret.
"""

from __future__ import annotations

import dataclasses
import math
import re
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, NamedTuple

SCALARS: Final = frozenset((str, int, float, bool, type(None)))
ARRAYS: Final = (list, tuple, set, frozenset, deque)


class Change(NamedTuple):
    """A part of a value that would be read back differently."""

    path: str
    problem: str

    def warn(self) -> None:
        """Issue a RuntimeWarning about this change.

        The warning omits the dict keys and list indexes in `path`, because Python keeps every distinct warning text in
        memory.
        """
        path = re.sub(r"\[.*\]", "[...]", self.path, flags=re.DOTALL)
        warnings.warn(f"raftkv: {path} {self.problem}", RuntimeWarning, stacklevel=4)


def changes(written: Any, read: Any, path: str, to_plain: Callable[[Any], Any]) -> Iterator[Change]:
    """Yield the differences between the value `written` and the value `read` that was decoded from its JSON.

    Harmless conversions do not count, such as from a tuple to a list, or from text to a date.
    """
    # Skip NaN, which equals nothing, and infinity. They get here only if a serializer of the user's has stored them.
    if written == read or (isinstance(written, float) and not math.isfinite(written)):
        return
    fields = fields_of(written)
    read_fields = fields_of(read)
    if fields is not None and read_fields is not None and type(written) is type(read):
        for name, field in fields.items():
            yield from changes(field, read_fields.get(name), f"{path}.{name}", to_plain)
    elif isinstance(written, dict) and read_fields is not None:
        # The caller has written a dict, and the type has decoded it as a dataclass or a model.
        for key in written.keys() - read_fields.keys() - set(to_plain(read)):
            yield Change(path, f"has the key {key!r}, which is not a field of {type(read).__name__}")
    elif isinstance(written, dict) and isinstance(read, Mapping):
        for key, item in written.items():
            if key in read:
                yield from changes(item, read[key], f"{path}[{key!r}]", to_plain)
            else:
                yield Change(f"{path}[{key!r}]", "would be missing when read, or have a key of another type")
    elif isinstance(written, (list, tuple)) and isinstance(read, (list, tuple)) and len(written) == len(read):
        for index, (item, read_item) in enumerate(zip(written, read, strict=True)):
            yield from changes(item, read_item, f"{path}[{index}]", to_plain)
    elif not _is_equivalent(written, read):
        other = "another value" if type(written) is type(read) else type(read).__name__
        yield Change(path, f"({type(written).__name__}) would be read back as {other}")


def _is_equivalent(written: Any, read: Any) -> bool:
    if isinstance(written, datetime) and isinstance(read, datetime):
        # Compare the local times and the UTC offsets. During the hour that repeats when summer time ends, `==` is
        # always false for two times in different time zones.
        return written.replace(tzinfo=None) == read.replace(tzinfo=None) and written.utcoffset() == read.utcoffset()
    # One of the two collections may be a set, so ignore the order of the items.
    if isinstance(written, ARRAYS) and isinstance(read, ARRAYS):
        return len(written) == len(read) and all(item in read for item in written)
    # The declared type may convert text or a number to a richer class, such as a date. That is not a loss.
    return type(written) in (str, int, float, Decimal) and type(read) not in SCALARS


def fields_of(value: Any) -> dict[str, Any] | None:
    """Return the stored fields of a dataclass, a pydantic model, an attrs class or a msgspec struct; otherwise None."""
    kind: type = type(value)
    names: Iterable[str] | None = stored_names(kind)
    if hasattr(kind, "model_dump"):
        extra = getattr(value, "__pydantic_extra__", None) or {}
        # `__dict__` may also hold the results of cached properties, which are not fields.
        present = getattr(value, "__dict__", {})
        return {name: present.get(name) for name in (present if names is None else names)} | extra
    if names is not None:
        return {name: getattr(value, name, None) for name in names}
    if hasattr(kind, "__attrs_attrs__"):
        names = [field.name for field in kind.__attrs_attrs__ if not field.name.startswith("_")]
    elif hasattr(kind, "__struct_fields__"):
        names = kind.__struct_fields__
    else:
        return None
    return {name: getattr(value, name, None) for name in names}


@lru_cache(maxsize=256)
def stored_names(kind: type) -> dict[str, str] | None:
    """Map each stored field of a pydantic model or a dataclass to its key in JSON. Return None for another class."""
    if isinstance(fields := getattr(kind, "model_fields", None), dict):
        return {
            name: getattr(field, "serialization_alias", None) or name
            for name, field in fields.items()
            if not getattr(field, "exclude", False)
        }
    return {field.name: field.name for field in dataclasses.fields(kind)} if dataclasses.is_dataclass(kind) else None
