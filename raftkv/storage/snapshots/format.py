"""The byte format of snapshots. Equal states give equal bytes.

A snapshot consists of a header, any number of blocks, and a trailer. A block's payload is a sequence of *records*, each
holding one key and its value. Sizes in bytes are in parentheses:

    header     "rkvSNAP1" | metadata length (4) | metadata | CRC32C of the metadata (4)
    block      payload length, never 0 (4) | CRC32C of the payload (4) | payload
    record     key length (4) | value length (4) | key | value
    trailer    0 (4) | record count (8) | padding length (4) | zero padding | SHA-256 of all preceding bytes (32)

The metadata is the index and term of the last entry that the snapshot includes, and the membership as of that entry.

Records are sorted by key. Blocks use content-defined chunking. Once a block has reached BLOCK_BYTES_MIN, the key and
size of each further record decide whether the block ends after that record. A block that reaches BLOCK_BYTES_MAX always
ends. With these rules, a change of the state moves only nearby block boundaries, and two snapshots share most of their
blocks.

A snapshot is padded to a multiple of 512 bytes, as etcdctl requires for backups. Numbers are big-endian.
"""

from __future__ import annotations

import contextlib
import hashlib
import operator
import struct
import time
from collections.abc import Iterable, Iterator
from typing import Protocol

from raftkv.raft.types import SnapshotMeta
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.log.keys import BadRecord, pack_meta, unpack_meta

MAGIC = b"rkvSNAP1"
# The length of a snapshot is a multiple of this.
ALIGNMENT_BYTES = 512
DIGEST_BYTES = 32
# Only the last block may be smaller than this.
BLOCK_BYTES_MIN = 32 << 10
# Once a block has reached this size, no more records are added to it.
BLOCK_BYTES_MAX = 256 << 10
READ_BLOCK_BYTES_MAX = 256 << 20
"""A larger block is treated as corrupt. The limit is far above BLOCK_BYTES_MAX, because a record is never split across
blocks, however large it is.
"""
META_BYTES_MAX = 1 << 20
"""Longer metadata is treated as corrupt."""

_U32 = struct.Struct(">I")
BLOCK_HEADER = struct.Struct(">II")
"""The header of a block: length and checksum of the payload."""
RECORD_HEADER = struct.Struct(">II")
"""The header of a record: length of the key, length of the value. Key and value follow."""
# The trailer begins with a zero, the number of records, and the length of the padding.
_TRAILER = struct.Struct(">IQI")


class Records(Protocol):
    """A consistent view of the state, such as `raftkv.state.store.KeyValueView`."""

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]: ...


class Readable(Protocol):
    """A file, or a part of one, from which a snapshot is read."""

    def read(self, length: int, /) -> bytes: ...


class Writable(Protocol):
    """A file or a stream to which a snapshot is written."""

    def write(self, data: bytes, /) -> object: ...


def write_snapshot(file: Writable, view: Records, meta: SnapshotMeta) -> bytes:
    """Write a snapshot of `view`, and return the snapshot's SHA-256."""
    digest = hashlib.sha256()
    size = record_count = 0

    def write_and_hash(data: bytes) -> None:
        nonlocal size
        file.write(data)
        digest.update(data)
        size += len(data)

    packed_meta = pack_meta(meta)
    write_and_hash(MAGIC + _U32.pack(len(packed_meta)) + packed_meta + _U32.pack(crc32c(packed_meta)))
    parts: list[bytes] = []
    block_bytes = 0
    for key, value in view.iterate(b"", None):
        parts += (RECORD_HEADER.pack(len(key), len(value)), key, value)
        record_bytes = RECORD_HEADER.size + len(key) + len(value)
        block_bytes += record_bytes
        record_count += 1
        if block_bytes >= BLOCK_BYTES_MIN and (block_bytes >= BLOCK_BYTES_MAX or _ends_block(key, record_bytes)):
            write_and_hash(_pack_block_parts(parts))
            parts = []
            block_bytes = 0
            # Release the GIL. A background thread that runs this function would otherwise block the event loop's thread
            # for 5 ms at a time.
            time.sleep(0)
    if parts:
        write_and_hash(_pack_block_parts(parts))
    padding = -(size + _TRAILER.size + DIGEST_BYTES) % ALIGNMENT_BYTES
    write_and_hash(_TRAILER.pack(0, record_count, padding) + bytes(padding))
    file.write(digest.digest())
    return digest.digest()


def _ends_block(key: bytes, record_bytes: int) -> bool:
    """Return whether a block of at least BLOCK_BYTES_MIN ends after this record.

    The block ends if `CRC32C(key) / 2**32 < record_bytes / BLOCK_BYTES_MIN`. The left side acts as a random number
    between 0 and 1. On average, a block thus grows by another BLOCK_BYTES_MIN, to twice the minimum size.
    """
    return crc32c(key) * BLOCK_BYTES_MIN < record_bytes << 32


def _pack_block_parts(parts: list[bytes]) -> bytes:
    return pack_block(b"".join(parts))


def pack_block(payload: bytes) -> bytes:
    """Return a block with its header."""
    return BLOCK_HEADER.pack(len(payload), crc32c(payload)) + payload


def pack_payload(records: Iterable[tuple[bytes, bytes]], bytes_max: int) -> bytes:
    """Encode records as a block payload. Stop once the payload exceeds `bytes_max`."""
    parts: list[bytes] = []
    size = 0
    for key, value in records:
        parts += (RECORD_HEADER.pack(len(key), len(value)), key, value)
        size += RECORD_HEADER.size + len(key) + len(value)
        if size > bytes_max:
            break
    return b"".join(parts)


class SnapshotParser:
    """Reads a snapshot from start to end, in bounded memory, and verifies everything.

    Iteration yields one list of records for each block, after checking the block's checksum. The digest is checked
    last, so do not trust the records until iteration has succeeded.
    """

    def __init__(self, file: Readable) -> None:
        """
        Raises:
            SnapshotFailed: the file does not begin like a snapshot.
        """
        self._file = file
        self._digest = hashlib.sha256()
        if self._read(len(MAGIC)) != MAGIC:
            raise SnapshotFailed("not a raftkv snapshot, or one in a format this version does not know")
        packed_meta = self._read(self._read_length(META_BYTES_MAX))
        if _U32.unpack(self._read(_U32.size))[0] != crc32c(packed_meta):
            raise SnapshotFailed("the snapshot's header is damaged")
        try:
            self.meta = unpack_meta(packed_meta)
        except BadRecord as error:
            raise SnapshotFailed(f"the snapshot's header is damaged: {error}") from error
        self.digest = b""
        """SHA-256 of the snapshot; empty until iteration has ended."""
        self.whole_digest = b""
        """The same, but including `digest`, with which the snapshot ends."""
        self.count = 0
        """The number of records read so far."""

    def __iter__(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the records of each block.

        Raises:
            SnapshotFailed: the snapshot is damaged.
        """
        last_key: bytes | None = None
        while (length := self._read_length(READ_BLOCK_BYTES_MAX)) > 0:
            (checksum,) = _U32.unpack(self._read(_U32.size))
            payload = self._read(length)
            if crc32c(payload) != checksum:
                raise SnapshotFailed("a block of the snapshot is damaged")
            records = _parse_block(payload)
            keys = [key for key, _ in records]
            if (last_key is not None and keys[0] <= last_key) or any(map(operator.ge, keys, keys[1:], strict=False)):
                raise SnapshotFailed("the snapshot's records are not in order")
            last_key = keys[-1]
            self.count += len(records)
            yield records
        self._read_end()

    def _read_end(self) -> None:
        # Read the rest of `_TRAILER`. The caller has already consumed its leading zero.
        count, padding = struct.unpack(">QI", self._read(12))
        if count != self.count or padding >= ALIGNMENT_BYTES or any(self._read(padding)):
            raise SnapshotFailed(f"the snapshot's trailer is invalid: {self.count} records, {count} expected")
        computed_digest = self._digest.digest()
        stored_digest = self._file.read(DIGEST_BYTES)
        if stored_digest != computed_digest:
            raise SnapshotFailed("the snapshot's digest does not match its content")
        if self._file.read(1):
            raise SnapshotFailed("unexpected data after the end of the snapshot")
        self.digest = computed_digest
        self._digest.update(stored_digest)
        self.whole_digest = self._digest.digest()

    def _read_length(self, length_max: int) -> int:
        (length,) = _U32.unpack(self._read(_U32.size))
        if length > length_max:
            raise SnapshotFailed(f"the snapshot is damaged: a part of {length} bytes exceeds the limit of {length_max}")
        return int(length)

    def _read(self, length: int) -> bytes:
        data = self._file.read(length)
        if len(data) != length:
            raise SnapshotFailed("the snapshot ends too early")
        self._digest.update(data)
        return data


def _parse_block(payload: bytes) -> list[tuple[bytes, bytes]]:
    records = []
    unpack = RECORD_HEADER.unpack_from
    header_bytes = RECORD_HEADER.size
    total = len(payload)
    offset = 0
    # A truncated record header is reported after the loop.
    with contextlib.suppress(struct.error):
        while offset < total:
            key_length, value_length = unpack(payload, offset)
            key_start = offset + header_bytes
            value_start = key_start + key_length
            offset = value_start + value_length
            records.append((payload[key_start:value_start], payload[value_start:offset]))
    if offset != total:
        raise SnapshotFailed("a block of the snapshot is damaged: it ends within a record")
    return records
