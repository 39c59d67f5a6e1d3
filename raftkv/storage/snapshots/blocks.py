"""Delta encoding for snapshot transfers.

A snapshot consists of key-value *records*, sorted by key and grouped into *blocks*. A block's records are its
*payload*, which follows a header with the payload's length and checksum. The node that sends a snapshot first sends a
list of the blocks, and the receiving node compares the list with its own data. The list has this layout:

    file offset of the first block  8 bytes
    for each block:
        length of the payload       4 bytes
        digest of the payload      16 bytes
        length of the first key     4 bytes
        the first key

A block holds the records from its first key up to the first key of the next block. So the receiver can build its own
version of each block from its records in that key range.

Two versions of a block are usually similar, because a put changes only one of the block's many records. The receiver
therefore splits its version into *pieces* and sends their digests. The sender responds with a *recipe*, which says
which pieces to reuse and which new bytes to insert between them. The receiver builds the block from the recipe and
verifies it against the digest in the list.

Digests are truncated SHA-256. Numbers are big-endian.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.format import (
    BLOCK_HEADER,
    MAGIC,
    META_BYTES_MAX,
    READ_BLOCK_BYTES_MAX,
    RECORD_HEADER,
    Readable,
)

BLOCK_DIGEST_BYTES = 16
PIECE_DIGEST_BYTES = 8
PIECE_BYTES = 400
"""Average size of a piece. Smaller pieces would require more digests. Larger pieces would resend more unchanged bytes
around each changed record.
"""

_U32 = struct.Struct(">I")
_FIRST_BLOCK_OFFSET = struct.Struct(">Q")
# An entry of the block list holds the payload length, the digest, and the key length. The key follows.
_LIST_ENTRY = struct.Struct(">I16sI")


@dataclass(frozen=True, slots=True)
class SnapshotBlock:
    """One block of a snapshot, as the list describes it."""

    offset: int
    """Offset of the block's header in the snapshot file."""
    length: int
    """Length of the payload, which follows the header."""
    digest: bytes
    first_key: bytes
    end_key: bytes | None
    """The first key of the next block; None for the last."""

    @property
    def end(self) -> int:
        """Offset of the next block."""
        return self.offset + BLOCK_HEADER.size + self.length


def list_blocks(file: Readable) -> bytes:
    """Read a snapshot from its start, and return its encoded block list.

    Raises:
        SnapshotFailed: the file is not a snapshot, or is truncated.
    """
    header = _read_exactly(file, len(MAGIC) + _U32.size)
    (meta_length,) = _U32.unpack_from(header, len(MAGIC))
    if not header.startswith(MAGIC) or meta_length > META_BYTES_MAX:
        raise SnapshotFailed("the file does not begin with a valid snapshot header")
    # Skip the snapshot's metadata and its checksum.
    _read_exactly(file, meta_length + _U32.size)
    parts = [_FIRST_BLOCK_OFFSET.pack(len(header) + meta_length + _U32.size)]
    # A length of 0 follows the last block.
    while length := _U32.unpack(_read_exactly(file, _U32.size))[0]:
        if not RECORD_HEADER.size <= length <= READ_BLOCK_BYTES_MAX:
            raise SnapshotFailed(f"the snapshot is damaged: no block can have {length} bytes")
        payload = _read_exactly(file, _U32.size + length)[_U32.size :]  # skip the checksum
        (key_length, _) = RECORD_HEADER.unpack_from(payload)
        parts += (
            _LIST_ENTRY.pack(length, block_digest(payload), key_length),
            payload[RECORD_HEADER.size : RECORD_HEADER.size + key_length],
        )
    return b"".join(parts)


def decode_block_list(block_list: bytes, total: int) -> tuple[int, Iterator[SnapshotBlock]]:
    """Decode a block list into (offset of the first block, iterator over the blocks).

    Args:
        block_list: the result of `list_blocks`.
        total: size of the snapshot in bytes.
    Raises:
        SnapshotFailed: the list is damaged or belongs to another snapshot. Also raised while the blocks are iterated.
    """
    if len(block_list) < _FIRST_BLOCK_OFFSET.size:
        raise SnapshotFailed("the list of the snapshot's blocks is damaged")
    (start,) = _FIRST_BLOCK_OFFSET.unpack_from(block_list)
    return start, _blocks(block_list, start, total)


def _blocks(block_list: bytes, offset: int, snapshot_size: int) -> Iterator[SnapshotBlock]:
    # `position` is an offset in `block_list`, whereas `offset` is an offset in the snapshot file.
    position = _FIRST_BLOCK_OFFSET.size
    # (offset, length, digest, first key) of the previous block, whose end key is not known yet.
    previous: tuple[int, int, bytes, bytes] | None = None
    while position < len(block_list):
        if position + _LIST_ENTRY.size > len(block_list):
            raise SnapshotFailed("the list of the snapshot's blocks is damaged: it ends within an entry")
        length, digest, key_length = _LIST_ENTRY.unpack_from(block_list, position)
        position += _LIST_ENTRY.size
        key = block_list[position : position + key_length]
        position += key_length
        if previous is not None:
            _, _, _, previous_key = previous
            if key <= previous_key:
                raise SnapshotFailed("the list of the snapshot's blocks is damaged: it is not in order")
            yield SnapshotBlock(*previous, end_key=key)
        previous = offset, length, digest, key
        offset += BLOCK_HEADER.size + length
        if not length or position > len(block_list) or offset >= snapshot_size:
            raise SnapshotFailed("the list of the snapshot's blocks is damaged: it does not match this snapshot")
    if previous is not None:
        yield SnapshotBlock(*previous, end_key=None)


def block_digest(payload: bytes) -> bytes:
    """Return the digest of a payload, as in the list."""
    return hashlib.sha256(payload).digest()[:BLOCK_DIGEST_BYTES]


class Pieces:
    """The receiver's version of a block, split into pieces."""

    def __init__(self, payload: bytes) -> None:
        """
        Raises:
            SnapshotFailed: the payload is damaged.
        """
        self.payload = payload
        # Piece n is `payload[_bounds[n] : _bounds[n + 1]]`.
        self._bounds = [0, *_piece_ends(payload)]
        self.digests = b"".join(_piece_digests(payload, self._bounds))
        """The digests of all pieces, PIECE_DIGEST_BYTES each."""

    def build(self, recipe: Sequence[int], data: bytes, length: int) -> bytes:
        """Build a block's payload from a recipe. The recipe may be wrong, so the caller must verify the digest.

        Args:
            recipe: numbers in groups of three, as `make_recipe` returns them.
            data: the new bytes that came with the recipe.
            length: the payload's expected length. Building stops once the result is that long.
        """
        parts: list[bytes] = []
        data_offset = size = 0
        for position in range(0, len(recipe) - 2, 3):
            new_byte_count, first_piece, piece_count = recipe[position : position + 3]
            stop = min(first_piece + piece_count, len(self._bounds) - 1)
            parts += (
                data[data_offset : data_offset + new_byte_count],
                self.payload[self._bounds[min(first_piece, stop)] : self._bounds[stop]],
            )
            data_offset += new_byte_count
            size += len(parts[-2]) + len(parts[-1])
            if size >= length:
                break
        return b"".join(parts)


def make_recipe(payload: bytes, digests: bytes) -> tuple[list[int], bytes]:
    """Compute how to build `payload` from the receiver's pieces, whose concatenated digests are `digests`.

    Returns:
        The recipe, and the new bytes. The recipe is a flat list of triples (new_byte_count, first_piece, piece_count).
        For example, (10, 4, 2) means: append the next 10 new bytes, then the receiver's pieces 4 and 5.
    Raises:
        SnapshotFailed: the payload is damaged.
    """
    # This maps a digest to the number of the receiver's piece.
    piece_by_digest = {
        digests[position : position + PIECE_DIGEST_BYTES]: position // PIECE_DIGEST_BYTES
        for position in range(0, len(digests), PIECE_DIGEST_BYTES)
    }
    bounds = [0, *_piece_ends(payload)]
    recipe: list[int] = []
    missing_parts: list[bytes] = []
    new_byte_count = first_piece = piece_count = 0
    for number, digest in enumerate(_piece_digests(payload, bounds)):
        piece = piece_by_digest.get(digest)
        if piece is not None and piece_count and piece == first_piece + piece_count:
            piece_count += 1
            continue
        if piece_count:
            recipe += (new_byte_count, first_piece, piece_count)
            new_byte_count = piece_count = 0
        if piece is None:
            missing_parts.append(payload[bounds[number] : bounds[number + 1]])
            new_byte_count += len(missing_parts[-1])
        else:
            first_piece = piece
            piece_count = 1
    recipe += (new_byte_count, first_piece if piece_count else 0, piece_count)
    return recipe, b"".join(missing_parts)


def _piece_ends(payload: bytes) -> Iterator[int]:
    """Split a block's payload into *pieces*, which a transfer can reuse one by one, and yield their end offsets.

    A piece ends after a record if `CRC32C(key) / 2**32 < record size / PIECE_BYTES`. The left side acts as a random
    number between 0 and 1, so pieces have about PIECE_BYTES on average. The rule depends only on the record's key and
    size, so sender and receiver split equal data at the same places.
    """
    start = 0
    while start < len(payload):
        if start + RECORD_HEADER.size > len(payload):
            raise SnapshotFailed("a block of the snapshot is damaged: it ends within a record")
        key_length, value_length = RECORD_HEADER.unpack_from(payload, start)
        key_start = start + RECORD_HEADER.size
        end = key_start + key_length + value_length
        if end >= len(payload):
            if end > len(payload):
                raise SnapshotFailed("a block of the snapshot is damaged: it ends within a record")
            yield end
        elif crc32c(payload[key_start : key_start + key_length]) * PIECE_BYTES < (end - start) << 32:
            yield end
        start = end


def _piece_digests(payload: bytes, bounds: Sequence[int]) -> Iterator[bytes]:
    for number in range(len(bounds) - 1):
        yield hashlib.sha256(payload[bounds[number] : bounds[number + 1]]).digest()[:PIECE_DIGEST_BYTES]


def _read_exactly(file: Readable, length: int) -> bytes:
    data = file.read(length)
    if len(data) != length:
        raise SnapshotFailed("the snapshot ends too early")
    return data
