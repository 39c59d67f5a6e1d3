"""Finds the parts of a value that its JSON would lack.

The resulting messages name fields and types, but never values, because a value may be secret.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Any, Final, NamedTuple, get_args

from raftkv.client.read_back import ARRAYS, SCALARS, fields_of, stored_names

# The asterisks that pydantic writes in place of a secret.
_MASK: Final = b"*" * 10
_NULL: Final = b"null"
_EXACT: Final = SCALARS - {float}


class LostPart(NamedTuple):
    """A part of a value that its JSON would lack."""

    path: str
    problem: str
    stored_as: bytes = b""
    """What the JSON has in place of the part, unless a serializer of the user's stores the part in another way."""


def losses(value: Any, encode: Callable[[Any], bytes]) -> list[LostPart]:
    """Return the floats, secrets and dict items in `value` that cannot be recovered from its JSON."""
    return _Search(encode).find(value, "value")


class _Search:
    def __init__(self, encode: Callable[[Any], bytes]) -> None:
        self._encode = encode
        # The ids of the objects that are being searched, or are known to have no loss. Skipping them prevents endless
        # recursion, because a model's serializer may hide a reference cycle from the encoder.
        self._skipped: set[int] = set()

    def find(self, value: Any, path: str) -> list[LostPart]:
        """Return the losses in `value`, which is located at `path` in the whole value."""
        if isinstance(value, Enum):
            value = value.value
        if isinstance(value, float) and not math.isfinite(value):
            return [LostPart(path, f"is {value}, which JSON cannot hold; use None or a str", _NULL)]
        if type(value) in SCALARS or id(value) in self._skipped:
            return []
        if hasattr(type(value), "get_secret_value"):
            problem = "is a secret, which would be stored as asterisks; give it a serializer, or use a str"
            # A subclass of a secret type may show a different mask than `_MASK`.
            shown = self._encode(str(value))
            # An empty secret is not masked, so nothing is lost.
            is_masked = str(value) != value.get_secret_value()
            return [LostPart(path, problem, _MASK if _MASK in shown else shown)] if is_masked else []
        self._skipped.add(id(value))
        found: list[LostPart] = []
        if isinstance(value, dict):
            problem = "has several keys that are the same in JSON; use keys of one type"
            found += [LostPart(path, problem, repeated) for repeated in self._repeated_keys(value)]
            for key, item in value.items():
                found += self.find(key, path) if hasattr(type(key), "get_secret_value") else ()
                found += self.find(item, f"{path}[{key!r}]")
        elif isinstance(value, ARRAYS):
            for index, item in enumerate(value):
                if type(item) not in _EXACT:
                    found += self.find(item, f"{path}[{index}]")
        else:
            for name, field in (fields_of(value) or {}).items():
                if type(field) not in _EXACT:
                    in_field = self.find(field, f"{path}.{name}")
                    found += self._stored_in(value, name, in_field) if in_field else ()
        if found:
            self._skipped.remove(id(value))
        return found

    def _repeated_keys(self, value: dict[Any, Any]) -> list[bytes]:
        """Return each JSON key that stands for several keys of `value`, with its colon, as in `"1":`."""
        if len(set(map(type, value))) < 2:
            return []
        try:
            counts = Counter(self._encode({key: 0}).removeprefix(b"{").removesuffix(b"0}") for key in value)
        except TypeError:
            # The dict has a key that only pydantic can encode.
            return []
        return [key for key, count in counts.items() if count > 1]

    def _stored_in(self, record: Any, name: str, found: list[LostPart]) -> list[LostPart]:
        """Return the losses in `found` that remain after a pydantic model has serialized its field `name`."""
        if not hasattr(type(record), "model_dump"):
            return found
        # In a pydantic root model, `include` would select items instead of fields.
        include = None if getattr(record, "__pydantic_root_model__", False) else {name}
        try:
            plain = record.model_dump(mode="json", include=include, round_trip=True)
        except Exception:  # noqa: BLE001
            # The model's serializer may need its other fields, so dump the whole model.
            include = None
            plain = record.model_dump(mode="json", round_trip=True)
        stored = self._encode(plain)
        found = [loss for loss in found if loss.stored_as in stored]
        if any(loss.stored_as == _NULL for loss in found) and not _has_float_as_null(record, include, plain):
            return [loss for loss in found if loss.stored_as != _NULL]
        return found


def _has_float_as_null(model: Any, include: set[str] | None, plain: Any) -> bool:
    """Return whether a null in the JSON of `plain`, which is the dump of `model`, stands for NaN or infinity."""
    leaves = list(_leaves(plain))
    if any(isinstance(leaf, float) and not math.isfinite(leaf) for leaf in leaves):
        return True
    # In a field without a declared type, pydantic itself replaces such a float with None, but only in the mode "json".
    in_python = model.model_dump(include=include, round_trip=True, warnings=False)
    return leaves.count(None) > sum(leaf is None for leaf in _leaves(in_python))


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, (dict, *ARRAYS)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _leaves(item)
    else:
        yield value


def lost_subclass_fields(
    value: Any, plain: Any, path: str, to_plain: Callable[[Any], Any], declared: Any = None
) -> Iterator[LostPart]:
    """Yield the objects in `value` of which `plain`, the dump of `value`, has only the fields of a base class.

    pydantic dumps an object as the class that its field declares, even if the object is of a subclass. If the field's
    annotation, `declared`, names the object's own class, only a serializer of the user's can have left fields out.
    """
    parts: Iterable[tuple[str, Any, Any]] = ()
    kind: type = type(value)
    if (names := stored_names(kind)) is None:
        if isinstance(value, ARRAYS) and isinstance(plain, list) and len(value) == len(plain):
            pairs = enumerate(zip(value, plain, strict=True))
            parts = ((f"[{index}]", *pair) for index, pair in pairs if type(pair[1]) not in SCALARS)
        elif isinstance(value, dict) and isinstance(plain, dict) and len(value) == len(plain):
            items = zip(value.items(), plain.values(), strict=True)
            parts = ((f"[{key!r}]", item, dumped) for (key, item), dumped in items if type(dumped) not in SCALARS)
    elif "root" in names and getattr(value, "__pydantic_root_model__", False):
        parts = [("", value.root, plain)]
    elif isinstance(plain, dict):
        if (
            len(plain) < len(names)
            and not _names_class(declared, kind)
            and (base := _dumped_base(value, plain, to_plain))
        ):
            problem = f"would lose the fields that {kind.__name__} adds to {base.__name__}"
            yield LostPart(path, f"{problem}; declare it with `SerializeAsAny`, or convert it to {base.__name__}")
        parts = [
            (f".{name}", getattr(value, name, None), plain[stored])
            for name, stored in names.items()
            if type(plain.get(stored)) not in SCALARS
        ]
    fields = getattr(kind, "model_fields", {})
    for step, part, dumped in parts:
        annotation = declared if names is None else getattr(fields.get(step[1:]), "annotation", None)
        yield from lost_subclass_fields(part, dumped, path + step, to_plain, annotation)


def _names_class(annotation: Any, kind: type) -> bool:
    return annotation is kind or any(_names_class(argument, kind) for argument in get_args(annotation))


def _dumped_base(record: Any, plain: dict[str, Any], to_plain: Callable[[Any], Any]) -> type | None:
    """Return the base class of `record` whose fields `plain` has, if `record` on its own would be stored with more."""
    for base in type(record).__mro__[1:]:
        names = stored_names(base)
        if names is not None and plain.keys() == set(names.values()):
            try:
                own = to_plain(record)
            except TypeError, ValueError:
                # The subclass adds a field that JSON cannot hold.
                return base
            return base if isinstance(own, dict) and own.keys() > plain.keys() else None
    return None
