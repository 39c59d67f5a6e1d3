"""Keys as they appear in a response, kept so that the next list of them only has to join bytes."""

from __future__ import annotations

from typing import Final

from raftkv.state.keys import KEY_META

KVS_TAG: Final = b"\x12"
"""Begins each encoded key. It is that of `RangeResponse.kvs`."""
ENCODED_BYTES_MAX: Final = 64 << 10
"""A larger key is not kept: copying its value costs more than finding it."""
_OVERHEAD_BYTES: Final = 180  # the object, the metadata and their place in the dict
_REFUSALS_BEFORE_RENEWAL: Final = 4
_LAST: Final = [bytes((bits,)) for bits in range(0x80)]  # seven bits of a varint, as its last byte or before others
_MORE: Final = [bytes((bits | 0x80,)) for bits in range(0x80)]


class EncodedKeys:
    """Encoded keys by their metadata, which names one version of one key, so that an entry never becomes wrong.

    When it is full, it keeps what it has. Evicting the oldest entry would leave a repeated list that is a little too
    long without any hit. It begins anew once it has refused several times its size.

    Threads add keys too. Each change of the dict is one operation, so a race can only miscount the size of one key.
    """

    def __init__(self, bytes_max: int) -> None:
        self.by_meta: dict[bytes | None, bytes] = {}
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._refused_bytes = 0

    def add(self, key_meta: bytes, encoded: bytes) -> None:
        """Keep a result of `encode_key`, if there is room."""
        if len(encoded) > ENCODED_BYTES_MAX:
            return
        size = len(encoded) + _OVERHEAD_BYTES
        if self.size_bytes + size > self._bytes_max:
            self._refused_bytes += size
            return
        if self.by_meta.setdefault(key_meta, encoded) is encoded:
            self.size_bytes += size

    def discard(self, key_meta: bytes | None) -> None:
        """Forget a version that is no longer current."""
        if encoded := self.by_meta.pop(key_meta, None):
            self.size_bytes -= len(encoded) + _OVERHEAD_BYTES

    def renew(self) -> None:
        """Make room for what is being listed now, if much has been refused."""
        if self._refused_bytes > _REFUSALS_BEFORE_RENEWAL * self._bytes_max:
            self.by_meta = {}
            self.size_bytes = 0
            self._refused_bytes = 0


def encode_key(key: bytes, key_meta: bytes, value: bytes) -> bytes:
    """Return one element of `RangeResponse.kvs`. This takes a quarter of the time that protobuf needs."""
    mod_revision, _, create_revision, version, lease = KEY_META.unpack(key_meta)
    modified = varint(mod_revision)
    created = modified if create_revision == mod_revision else varint(create_revision)
    # The tags are those of key, create_revision, mod_revision, version, value and lease.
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
