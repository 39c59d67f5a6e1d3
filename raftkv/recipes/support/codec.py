"""Serializes user objects for the recipes (coordination helpers), and limits the encoded size."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from types import GenericAlias
from typing import Any, Final, Protocol, get_origin

from raftkv.client import Json, RequestTooLarge
from raftkv.client.for_recipes import to_bytes

# A request is limited to 1.5 MiB, and must hold other operations besides the value.
VALUE_BYTES_MAX: Final = 1 << 20


class Codec(Protocol):
    """The interface through which a recipe stores your values: any object with `dumps` and `loads`.

    `raftkv.Json(Order)` and the modules `json` and `pickle` are codecs.

    ```python
    import json

    from raftkv.recipes.blocking import EventLog

    log = EventLog(client, "accounts/17", codec=json)
    log.append({"amount": 30})
    ```
    """

    def dumps(self, value: Any, /) -> str | bytes:
        """Encode `value`."""

    def loads(self, data: bytes, /) -> Any:
        """Decode the output of `dumps`."""


def encode(codec: Codec, value: object, label: str) -> bytes:
    """Serialize `value` for storage in one key. `label` names the value in errors.

    Raises:
        RequestTooLarge: the result exceeds `VALUE_BYTES_MAX`.
        ValueError: as in `dumps_readably`.
    """
    data = dumps_readably(codec, value, label)
    if len(data) > VALUE_BYTES_MAX:
        text = f"{label}: {len(data):,} bytes exceeds the limit of {VALUE_BYTES_MAX:,}"
        raise RequestTooLarge(text, code="REQUEST_TOO_LARGE")
    return data


def dumps_readably(codec: Codec, value: object, label: str) -> bytes:
    """Serialize `value`, and raise ValueError if `codec` cannot decode the result, or would lose an item of a dict.

    Without the first check, the recipe would store a value that none of its users could read.
    """
    data = to_bytes(codec.dumps(value), label)
    if codec is json:
        json.loads(data, object_pairs_hook=partial(_check_keys, label))
    else:
        try:
            codec.loads(data)
        except Exception as error:
            raise ValueError(f"{label} would not be read back: {error}") from error
    return data


def for_lists(codec: Json[Any]) -> Json[Any]:
    """Return `codec` if it decodes lists, and otherwise a codec for a list of the type that `codec` decodes."""
    try:
        codec.loads(b"[]")
    except ValueError:
        return Json(GenericAlias(list, codec._type))
    return codec


def has_joinable_lists(codec: Codec) -> bool:
    """Return whether `codec` is known to decode the result of `join_lists` as the concatenation of the lists."""
    if type(codec) is Json:
        # Another type, such as a set or a list with a length limit, may treat the joined list differently.
        return codec._type is Any or (get_origin(codec._type) or codec._type) is list
    return codec is json


def format_of(codec: Codec) -> object:
    """Return a value that is equal for codecs that accept the same data, such as two instances of `Json(Order)`."""
    return codec._type if type(codec) is Json else codec


def join_lists(encoded: Sequence[bytes]) -> bytes:
    """Concatenate encoded lists, none of which is empty. If there are several, their codec must have joinable lists."""
    return encoded[0] if len(encoded) == 1 else b"[%s]" % b",".join(each[1:-1] for each in encoded)


def check_decodable(kind: Any) -> list[Any]:
    """Raise TypeError if JSON cannot be decoded into `kind`, which is a type or a `Json` codec.

    Return the pydantic models that the type contains.
    """
    from msgspec import inspect

    models = []
    seen = set()
    pending: list[Any] = [inspect.type_info(kind._type if isinstance(kind, Json) else kind)]
    while pending:
        part = pending.pop()
        # Skip a part that was already seen, because the type may be recursive.
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, inspect.CustomType) and part.cls is not object:
            if not hasattr(part.cls, "model_validate_json"):
                raise TypeError(f"a {part.cls.__name__} cannot be stored as JSON")
            models.append(part.cls)
        elif isinstance(part, tuple):
            pending += part
        elif isinstance(part, (inspect.Type, inspect.Field)):
            pending += [getattr(part, name) for name in part.__struct_fields__]
    return models


def _check_keys(label: str, pairs: list[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError(f"{label} has a dict with several keys that are the same in JSON; use keys of one type")
