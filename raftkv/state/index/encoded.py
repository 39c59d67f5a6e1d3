"""A cache of keys and values, encoded as in a response, so that a repeated range read only has to join bytes."""

from __future__ import annotations

from typing import Final

from raftkv.state.layout.keys import KEY_META

KVS_TAG: Final = b"\x12"
"""The protobuf tag of the field `RangeResponse.kvs`. Each result of `encode_key` begins with it."""
ENCODED_BYTES_MAX: Final = 64 << 10
"""The maximum size of a cached key with its value. For a larger one, copying the value costs more than finding it, so
the cache would save little.
"""
# The memory that each cached key needs besides its encoded bytes: the `bytes` object, the metadata and the dict entry.
_OVERHEAD_BYTES: Final = 180
_REFUSALS_BEFORE_RENEWAL: Final = 4
# The byte for each group of seven bits in a varint. `_LAST` is for the last byte, and `_MORE` for any earlier byte.
_LAST: Final = [bytes((bits,)) for bits in range(0x80)]
_MORE: Final = [bytes((bits | 0x80,)) for bits in range(0x80)]


class EncodedKeys:
    """A cache of encoded keys and values, looked up by the key's metadata.

    The metadata identifies one version of one key, so an entry never becomes wrong.

    When the cache is full, it refuses new entries and evicts nothing. If it evicted the oldest entry, a repeated range
    read that is slightly larger than the cache would never get a hit. `renew` clears the cache once it has refused
    several times its own size.

    Other threads add keys too. Each change of the dict is one operation, so a race can only miscount the size of one
    key.
    """

    def __init__(self, bytes_max: int) -> None:
        self.by_meta: dict[bytes | None, bytes] = {}
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._refused_bytes = 0

    def add(self, key_meta: bytes, encoded: bytes) -> None:
        """Cache a result of `encode_key`, unless it is too large or the cache is full."""
        if len(encoded) > ENCODED_BYTES_MAX:
            return
        size = len(encoded) + _OVERHEAD_BYTES
        if self.size_bytes + size > self._bytes_max:
            self._refused_bytes += size
            return
        if self.by_meta.setdefault(key_meta, encoded) is encoded:
            self.size_bytes += size

    def discard(self, key_meta: bytes | None) -> None:
        """Remove the cached version of a key that has this metadata, because that version is no longer current."""
        if encoded := self.by_meta.pop(key_meta, None):
            self.size_bytes -= len(encoded) + _OVERHEAD_BYTES

    def renew(self) -> None:
        """Clear the cache to admit new keys, once the keys rejected for lack of space total several times its size."""
        if self._refused_bytes > _REFUSALS_BEFORE_RENEWAL * self._bytes_max:
            self.by_meta = {}
            self.size_bytes = 0
            self._refused_bytes = 0


def encode_key(key: bytes, key_meta: bytes, value: bytes) -> bytes:
    """Encode a key and its value as one element of `RangeResponse.kvs`, four times as fast as protobuf would."""
    mod_revision, _, create_revision, version, lease = KEY_META.unpack(key_meta)
    modified = varint(mod_revision)
    created = modified if create_revision == mod_revision else varint(create_revision)
    # The literal bytes here and below are the protobuf tags of key, create_revision, mod_revision, version, value and
    # lease.
    head = b"\x0a%b%b\x10%b\x18%b\x20%b" % (varint(len(key)), key, created, modified, varint(version))
    if value:
        head += b"\x2a" + varint(len(value))
    tail = b"\x30" + varint(lease) if lease else b""
    return b"".join((KVS_TAG, varint(len(head) + len(value) + len(tail)), head, value, tail))


def varint(number: int) -> bytes:
    """Encode a number as protobuf encodes an int64."""
    if 0 <= number < 0x80:
        return _LAST[number]
    if 0 <= number < 1 << 14:
        return _MORE[number & 0x7F] + _LAST[number >> 7]
    if 0 <= number < 1 << 21:
        return _MORE[number & 0x7F] + _MORE[number >> 7 & 0x7F] + _LAST[number >> 14]
    number &= 0xFFFF_FFFF_FFFF_FFFF
    return _MORE[number & 0x7F] + _MORE[number >> 7 & 0x7F] + _MORE[number >> 14 & 0x7F] + varint(number >> 21)
