"""Codecs convert values to bytes and back. This module provides `Json`, which can check values against a type."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any, Generic, Protocol, TypeVar, overload

from raftkv.client.lost_parts import losses, lost_subclass_fields
from raftkv.client.read_back import Change, changes
from raftkv.client.slips import UngrantedId
from raftkv.common.user_text import as_utf8

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Decoder(Protocol[T_co]):
    """Any object with a `loads` method, such as `Json(Order)` or the module `json`."""

    def loads(self, data: bytes, /) -> T_co:
        """Decode a stored value."""


class Json(Generic[T]):
    """A codec that stores values as JSON, and checks them against a type when it reads them.

    It handles dataclasses, pydantic models, TypedDicts, enums, dates, UUIDs, decimals, and containers of them. `dumps`
    raises ValueError if the JSON would lack a part of the value, such as NaN.

    ```python
    from dataclasses import dataclass

    @dataclass
    class Order:
        item: str
        count: int

    client.put_json("orders/17", Order("tea", 2))
    assert client.get("orders/17").decode(raftkv.Json(Order)) == Order("tea", 2)
    ```

    Args:
        type: what `loads` returns, for example `Order` or `list[Order]`. Without it, `loads` returns plain JSON values.

    If you give a `type`, `dumps` also decodes what it has encoded, so the type's validators run on each write. `dumps`
    then warns if the decoded value differs from the original. That happens, for example, if a validator changes it, or
    if a field that is declared as `Any` holds a date, which is read back as text.
    """

    @overload
    def __init__(self, type: type[T]) -> None: ...
    @overload
    def __init__(self: Json[Any], type: Any = ...) -> None: ...
    def __init__(self, type: Any = Any) -> None:
        self._type = type
        # Import msgspec now. Otherwise a blocking client's thread would import it, and a fork could interrupt that
        # import.
        import_module("msgspec")

    def dumps(self, value: T, /) -> bytes:
        """Encode a value.

        Raises:
            TypeError: JSON cannot hold a value of this type.
            ValueError: the JSON would lack a part of the value, which the message names. That part is NaN or infinity,
                an item of a dict whose key is the same in JSON as another (1 and "1"), a pydantic secret, or a field
                of a subclass that pydantic omits because the model declares only the base class.
        """
        # Collect the pydantic models in the value, each with its plain form. Only a model masks or omits a field.
        models: list[tuple[object, object]] = []
        data = _encode(value, models.append)
        # Search the value for lost data only if it may have a secret, a float that was stored as null, or dict keys
        # that are equal in JSON. Decoding keeps only one of several equal keys, so JSON with such keys gets shorter
        # when it is decoded and encoded again.
        found = losses(value, _encode) if models or b"null" in data or _shrinks_when_read(data) else []
        for model, plain in models:
            found += lost_subclass_fields(model, plain, type(model).__name__, to_plain)
        if found:
            raise ValueError(f"{found[0].path} {found[0].problem}")
        if self._type is not Any and (change := self._first_change(value, data)):
            change.warn()
        return data

    def _first_change(self, value: T, data: bytes) -> Change | None:
        try:
            return next(changes(value, self.loads(data), "value", to_plain), None)
        except Exception as error:  # noqa: BLE001
            # The validators of the user's type may raise any exception.
            return Change("value", f"cannot be read by {self!r} ({type(error).__name__})")

    def loads(self, data: bytes, /) -> T:
        """Decode a stored value, which may have any encoding that `KeyValue.json` accepts.

        Raises:
            ValueError: the data is not JSON, or does not fit the type. The message names the field that does not fit.
        """
        import msgspec

        try:
            value: T = msgspec.json.decode(as_utf8(data), type=self._type, dec_hook=_to_model)
        except msgspec.DecodeError as error:
            raise ValueError(f"the value does not fit {self!r}: {error}") from error
        return value

    def __repr__(self) -> str:
        return f"Json({self._type.__name__ if isinstance(self._type, type) else self._type})"


def to_plain(value: object) -> Any:
    """Convert a value that `Json` can store to lists, dicts and scalars. Sets are sorted, so their order is stable."""
    import msgspec

    return msgspec.to_builtins(value, enc_hook=_from_model, order="deterministic")


def _encode(value: object, on_model: Callable[[tuple[object, object]], None] = lambda _: None) -> bytes:
    # msgspec is imported on first use, so that commands start quickly.
    import msgspec

    def from_model(model: object) -> Any:
        plain = _from_model(model)
        on_model((model, plain))
        return plain

    return msgspec.json.encode(value, enc_hook=from_model)


def _shrinks_when_read(data: bytes) -> bool:
    import msgspec

    try:
        return len(msgspec.json.encode(msgspec.json.decode(data))) < len(data)
    except msgspec.DecodeError:
        # The data contains a number that is too large to decode.
        return False


def _from_model(value: Any) -> Any:
    # msgspec cannot encode a subclass of int, such as `UngrantedId`.
    if isinstance(value, UngrantedId):
        return 0
    if not hasattr(value, "model_dump"):
        raise TypeError(f"a {type(value).__name__} cannot be stored as JSON")
    return value.model_dump(mode="json", by_alias=True, round_trip=True)


def _to_model(kind: Any, value: object) -> Any:
    import msgspec

    if not hasattr(kind, "model_validate_json"):
        raise TypeError(f"a {kind!r} cannot be read from JSON")
    # Validate JSON rather than Python objects, because a strict model accepts a date as text only in JSON.
    return kind.model_validate_json(msgspec.json.encode(value))
