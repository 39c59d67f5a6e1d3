"""How recipes turn the user's objects into values of keys, and back."""

from __future__ import annotations

from typing import Any, Final, Protocol

from raftkv.client import RequestTooLarge
from raftkv.client.keys import to_bytes

VALUE_BYTES_MAX: Final = 1 << 20  # leaves room for other operations in a request of 1.5 MiB


class Codec(Protocol):
    """Anything with `dumps` and `loads`, such as the modules `json`, `orjson` and `pickle`."""

    def dumps(self, value: Any, /) -> str | bytes:
        """Encode `value`."""

    def loads(self, data: bytes, /) -> Any:
        """Decode what `dumps` has returned."""


def encode(codec: Codec, value: object, what: str) -> bytes:
    """`value` as the value of one key. Raises the codec's errors, and RequestTooLarge, which names `what`."""
    data = to_bytes(codec.dumps(value), what)
    if len(data) > VALUE_BYTES_MAX:
        text = f"{what}: {len(data):,} bytes are more than the limit of {VALUE_BYTES_MAX:,}"
        raise RequestTooLarge(text, code="REQUEST_TOO_LARGE")
    return data
