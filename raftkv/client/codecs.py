"""Codecs convert values to bytes and back. This module provides `Json`, which can check values against a type."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any, Generic, Protocol, TypeVar, overload

from raftkv.client.read_back import LostPart, changes, losses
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
    warns if a part of the value is lost, such as NaN, which is stored as null.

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
    then warns if the decoded value differs from the original. That happens, for example, if a field holds an instance
    of a subclass of its declared class.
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
            ValueError: the value contains a pydantic secret, which would be stored as asterisks, or it has infinity in
                a field that is declared as a float.
        """
        # Collect the pydantic models in the value, because only a model can hold a secret.
        models: list[object] = []
        data = _encode(value, models.append)
        found: list[LostPart] = []
        # Search the value for lost data only if it may have a secret, a float that was stored as null, or dict keys
        # that are equal in JSON. Decoding keeps only one of several equal keys, so JSON with such keys gets shorter
        # when it is decoded and encoded again.
        if models or b"null" in data or _shrinks_when_read(data):
            found += losses(value, self._type, _encode)
        if refused := next((loss for loss in found if loss.is_refused), None):
            raise ValueError(f"{refused.path} {refused.problem}")
        if self._type is not Any and not found:
            try:
                found += changes(value, self.loads(data), "value", to_plain)
            except Exception as error:  # noqa: BLE001
                # The validators of the user's type may raise any exception.
                found.append(LostPart("value", f"cannot be read by {self!r} ({type(error).__name__})"))
        if found:
            found[0].warn()
        return data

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


def _encode(value: object, on_model: Callable[[object], None] = lambda _: None) -> bytes:
    # msgspec is imported on first use, so that commands start quickly.
    import msgspec

    def from_model(model: object) -> Any:
        on_model(model)
        return _from_model(model)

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
