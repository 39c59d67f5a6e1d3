"""Encodes keys and ranges, and adds and removes a client's key prefix (its *namespace*)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields
from typing import Final, Protocol, TypeAlias

from raftkv._pb import common_pb2
from raftkv.client.errors import ConfigError, InvalidRequest
from raftkv.client.results import KeyValue
from raftkv.client.slips import UngrantedId
from raftkv.common.prefixes import FROM_KEY as FROM_KEY
from raftkv.common.prefixes import prefix_end as prefix_end

Text: TypeAlias = str | bytes
"""Keys and values: bytes, or text that is encoded as UTF-8."""

_HINTS: Final = {"value": "; `raftkv.Json().dumps` encodes other values"}
# The setters of the slots of `KeyValue`, which bypass its slow constructor. If a field is added to `KeyValue`, this
# unpacking fails, as a reminder to set the new field in `unprefixed_item` too.
_set_key, _set_value, _set_create_revision, _set_mod_revision, _set_version, _set_lease = (
    vars(KeyValue)[field.name].__set__ for field in fields(KeyValue)
)


class _HasId(Protocol):
    @property
    def id(self) -> int: ...


LeaseArg: TypeAlias = int | _HasId
"""A lease's id, or an object with an `id` attribute, such as a `Lease`."""


def lease_id_of(lease: LeaseArg) -> int:
    """Return the id of `lease`.

    Raise ConfigError for a lease object that has not been granted yet, because its id 0 would mean "no lease".
    """
    if not hasattr(lease, "id"):
        if lease and not hasattr(lease, "__index__"):
            hint = "; to write under a lock, pass it in `guards`" if hasattr(lease, "guard") else ""
            raise TypeError(f"lease must be a lease or its id (an int), not {type(lease).__name__}{hint}")
        return lease
    if not lease.id:
        remedy = "await it" if hasattr(lease, "__await__") else "call its `grant()`"
        raise ConfigError("lease", f"has not been granted; {remedy}, or use it in a `with` statement")
    return lease.id


def lease_id_for_key(lease: LeaseArg) -> int:
    """Return the id of `lease` for a put or a comparison, in which 0 means "no lease".

    Raise ConfigError for a lease that has not been granted yet, and for an id that was read from such a lease.
    """
    if type(lease) is UngrantedId:
        raise ConfigError(
            "lease",
            "this id is 0, because the lease had not been granted when it was read; "
            "use the lease in a `with` statement, or call its `grant()` first",
        )
    return lease_id_of(lease)


def key_list(keys: Iterable[Text]) -> list[Text]:
    """Return `keys` as a list. Raise TypeError for a single key, each of whose characters would be taken for a key."""
    if isinstance(keys, str | bytes):
        raise TypeError(f"keys must be a collection of keys, not one {type(keys).__name__}")
    return list(keys)


def to_bytes(value: Text, field: str, hint: str = "") -> bytes:
    """Convert `value` to bytes. Error messages call the value `field`, and `hint` is appended to a TypeError's message.

    Raises:
        TypeError: the value is neither str nor bytes.
        InvalidRequest: the value contains a lone surrogate, which UTF-8 cannot encode.
    """
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError as error:
            raise encoding_error(error, f"{field}: ") from None
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"{field} must be str or bytes, not {type(value).__name__}{hint or _HINTS.get(field, '')}")


def encoding_error(error: ValueError, message_prefix: str = "") -> InvalidRequest:
    """Return the exception for a number that does not fit into its field, or for text that cannot be encoded."""
    return InvalidRequest(f"the request cannot be encoded: {message_prefix}{error}", code="INVALID_ARGUMENT")


class Namespace:
    """A prefix that is added to all keys of a client and removed again from the responses."""

    __slots__ = ("prefix",)

    def __init__(self, prefix: bytes) -> None:
        self.prefix: Final = prefix

    def prefixed_key(self, key: Text) -> bytes:
        """Return `key` with the namespace prefix.

        Reject an empty key. The server cannot do so, because it would see only the prefixed key, which is not empty.
        """
        user_key = to_bytes(key, "key")
        if not user_key:
            raise InvalidRequest("etcdserver: key is not provided", code="KEY_NOT_PROVIDED")
        return self.prefix + user_key

    def key_range(self, key: Text, end: Text | None, prefix: bool) -> tuple[bytes, bytes]:
        """Return etcd's (key, range_end), with the namespace added.

        By default, the result selects only `key`. With `end`, it selects [key, end). If `prefix` is True, it selects
        all keys that start with `key`.
        """
        if prefix:
            if end is not None:
                raise InvalidRequest("a range cannot have both an end and prefix=True", code="INVALID_RANGE")
            user_key = to_bytes(key, "key")
            full_prefix = self.prefix + user_key
            # A start key cannot be empty. FROM_KEY (b"\0") is the smallest valid key, so it is used instead.
            return full_prefix or FROM_KEY, prefix_end(full_prefix)
        if end is None:
            return self.prefixed_key(key), b""
        user_end = to_bytes(end, "end")
        if not user_end:
            raise InvalidRequest("the end of a range must not be empty", code="INVALID_RANGE")
        start = self.prefix + to_bytes(key, "key")
        if not self.prefix:
            return start or FROM_KEY, user_end
        # A range without an upper bound (FROM_KEY) must still stop at the end of the namespace.
        return start, prefix_end(self.prefix) if user_end == FROM_KEY else self.prefix + user_end

    def unprefixed_item(self, kv: common_pb2.KeyValue) -> KeyValue:
        """Convert a key-value pair from the server, removing the namespace prefix."""
        # Bypass the constructor of the frozen dataclass, with which decoding a list of keys would take nearly twice as
        # long.
        item = object.__new__(KeyValue)
        _set_key(item, kv.key[len(self.prefix) :] if self.prefix else kv.key)
        _set_value(item, kv.value)
        _set_create_revision(item, kv.create_revision)
        _set_mod_revision(item, kv.mod_revision)
        _set_version(item, kv.version)
        _set_lease(item, kv.lease)
        return item
