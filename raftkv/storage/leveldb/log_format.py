"""Reads and writes the format of LevelDB's write-ahead log files and manifests.

The format, with sizes in bytes:

    log file  blocks of 32 KiB, filled with fragments
    fragment  masked CRC32C (4), payload length (2), type (1), payload
    record    the payload of one fragment of type FULL, or the joined payloads of fragments FIRST, MIDDLE..., LAST
    batch     a record in a log file: sequence number of the first operation (8), count of operations (4), operations
    operation type (1), key, and a value unless it is a deletion; each of the two is preceded by its length as a varint

The sequence numbers of batches are contiguous across files. All numbers are little-endian.

See: LevelDB doc/log_format.md, db/log_reader.cc, db/write_batch.cc.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from raftkv.storage.checksum import crc32c

_BLOCK_BYTES = 32768
# A fragment header holds the checksum, the payload length, and the type.
_HEADER = struct.Struct("<IHB")
# The offset of the type byte in a fragment header.
_TYPE_OFFSET = 6
# A batch header holds the sequence number and the count of operations.
_BATCH_HEADER = struct.Struct("<QI")
# These are the types of fragments.
_FULL = 1
_FIRST = 2
_MIDDLE = 3
_LAST = 4
# The type code of a deletion, both in a batch and in a table.
DELETION = 0
# A lower bound for the average size of an operation in the batches that raftkv writes.
_OPERATION_BYTES_MIN = 8
_MASK_DELTA = 0xA282EAD8


@dataclass(frozen=True, slots=True)
class LogRecord:
    """One record of a log file, and the offsets at which it begins and ends."""

    start: int
    end: int
    payload: bytes

    @property
    def sequences(self) -> tuple[int, int]:
        """The half-open range of sequence numbers that this batch uses."""
        first_seq, count = _BATCH_HEADER.unpack_from(self.payload)
        return first_seq, first_seq + count

    def keys(self) -> Iterator[bytes]:
        """Yield the keys that this batch puts or deletes."""
        payload = self.payload
        offset = _BATCH_HEADER.size
        while offset < len(payload):
            kind = payload[offset]
            key, offset = read_string(payload, offset + 1)
            if kind != DELETION:
                _, offset = read_string(payload, offset)
            yield key


@dataclass(frozen=True, slots=True)
class LogContent:
    """The readable part of a log file.

    Attributes:
        records: the intact records, up to the first damaged one.
        fault: a description of the corruption after these records. None if LevelDB takes what follows for the end of
            the file: zero padding, or a header in the last block that is zero or has too large a length.
        end: the offset after the last intact record.
        has_later_record: whether another record starts after the damaged record, with or without a `fault`.
    """

    records: list[LogRecord]
    fault: str | None
    end: int
    has_later_record: bool

    @property
    def problem(self) -> str:
        """A description of why the intact records end before the end of the file."""
        return self.fault or f"a damaged or incomplete record at offset {self.end}"


def read_log(path: Path) -> LogContent:
    """Read a log file up to the first damaged record."""
    data = path.read_bytes()
    records: list[LogRecord] = []
    # The payloads of the current record's fragments that have been read so far.
    parts: list[bytes] = []
    # `start` is the offset of the current record, and `end` is the offset after the last complete record.
    start = end = offset = 0
    fault = None
    while True:
        offset = _skip_trailer(offset)
        fragment = _read_fragment(data, offset)
        # LevelDB accepts the end of the file even in the middle of a record.
        if fragment is None or (not parts and _is_blank_in_last_block(data, offset)):
            break
        if isinstance(fragment, str):
            fault = fragment
            break
        kind, payload = fragment
        if kind in (_MIDDLE, _LAST) and not parts:
            fault = "the middle of a record without its beginning"
            break
        if kind in (_FULL, _FIRST) and parts:
            fault = "a record within another"
            break
        if not parts:
            start = offset
        offset += _HEADER.size + len(payload)
        parts.append(payload)
        if kind in (_FULL, _LAST):
            end = offset
            records.append(LogRecord(start, end, b"".join(parts)))
            parts = []
    # Zeros up to the end of the file are space that was allocated and never written.
    if not parts and not any(data[offset:]):
        return LogContent(records, None, end, has_later_record=False)
    last_batch = records[-1] if records and path.suffix == ".log" else None
    later = [
        (begin, stop)
        for begin, stop in _first_fragments(data, offset)
        if _may_follow(last_batch, data[begin:stop], begin)
    ]
    if fault is not None:
        return LogContent(records, f"{fault} at offset {offset}", end, bool(later))
    return LogContent(records, None, end, _hides_records(data, offset, later, are_in_sequence=last_batch is not None))


def log_of_deletes(first_sequence: int, keys: Sequence[bytes]) -> bytes:
    """Return a log file with one batch that deletes `keys`."""
    operations = b"".join(bytes((DELETION,)) + varint(len(key)) + key for key in keys)
    return file_of_record(_BATCH_HEADER.pack(first_sequence, len(keys)) + operations)


def file_of_record(payload: bytes) -> bytes:
    """Return a log file with one record."""
    room = _BLOCK_BYTES - _HEADER.size
    parts = [payload[offset : offset + room] for offset in range(0, len(payload), room)]
    kinds = [_FULL] if len(parts) == 1 else [_FIRST, *[_MIDDLE] * (len(parts) - 2), _LAST]
    return b"".join(
        _HEADER.pack(_mask(crc32c(bytes((kind,)) + part)), len(part), kind) + part
        for kind, part in zip(kinds, parts, strict=True)
    )


def _block_end(offset: int) -> int:
    return (offset // _BLOCK_BYTES + 1) * _BLOCK_BYTES


def _skip_trailer(offset: int) -> int:
    """Return the offset of the next fragment. LevelDB skips the end of a block if a header does not fit there."""
    remaining_bytes = _BLOCK_BYTES - offset % _BLOCK_BYTES
    return offset + remaining_bytes if remaining_bytes < _HEADER.size else offset


def _read_fragment(data: bytes, offset: int) -> tuple[int, bytes] | str | None:
    """Return (type, payload) of the fragment at `offset`, None at EOF, or an error message if it is damaged."""
    if offset + _HEADER.size > len(data):
        return None
    checksum, length, kind = _HEADER.unpack_from(data, offset)
    end = offset + _HEADER.size + length
    if end > min(_block_end(offset), len(data)):
        return "a length that does not fit its block" if _block_end(offset) <= len(data) else None
    if kind not in (_FULL, _FIRST, _MIDDLE, _LAST):
        return f"an unknown record type {kind}"
    # The checksum covers the type byte and the payload.
    if unmask(checksum) != crc32c(data[offset + _TYPE_OFFSET : end]):
        return "a checksum that does not match"
    return kind, data[offset + _HEADER.size : end]


def _mask(checksum: int) -> int:
    return (((checksum >> 15) | (checksum << 17)) + _MASK_DELTA) & 0xFFFFFFFF


def unmask(masked: int) -> int:
    """Recover the CRC32C from a masked checksum. Masking rotates the CRC and adds a constant."""
    rotated = (masked - _MASK_DELTA) & 0xFFFFFFFF
    return ((rotated >> 17) | (rotated << 15)) & 0xFFFFFFFF


def _is_blank_in_last_block(data: bytes, offset: int) -> bool:
    """Return whether LevelDB skips the rest of the file because the header at `offset` has no length and no type."""
    return _block_end(offset) >= len(data) and _HEADER.unpack_from(data, offset)[1:] == (0, 0)


def _may_follow(batch: LogRecord | None, fragment: bytes, offset: int) -> bool:
    """Return whether the fragment at `offset` could begin a later batch than `batch`, judging by its sequence number.

    The operations between the two sequence numbers must fit into the bytes between the two batches. A valid checksum
    alone proves nothing, because a torn write may contain a user's value that looks like a fragment.
    """
    if batch is None or min(len(batch.payload), len(fragment) - _HEADER.size) < _BATCH_HEADER.size:
        return True
    operations_between: int = _BATCH_HEADER.unpack_from(fragment, _HEADER.size)[0] - batch.sequences[1]
    return 0 <= operations_between <= (offset - batch.end) // _OPERATION_BYTES_MIN


def _hides_records(data: bytes, offset: int, fragments: list[tuple[int, int]], *, are_in_sequence: bool) -> bool:
    """Return whether real records follow the header at `offset`, which LevelDB takes for the end of the file.

    `fragments` has the start and end of each later intact fragment that might begin such a record.
    """
    if not fragments:
        return False
    checksum, length, kind = _HEADER.unpack_from(data, offset)
    if any(unmask(checksum) == crc32c(data[offset + _TYPE_OFFSET : start]) for start, _ in fragments):
        # The record at `offset` is complete, and only its length field is wrong.
        return True
    is_plausible = kind in (_FULL, _FIRST, _MIDDLE, _LAST) and offset + _HEADER.size + length <= _block_end(offset)
    signs = not is_plausible, are_in_sequence, fragments[-1][1] == len(data)
    # Require two of the three `signs` of hidden records, because a torn write that contains an unusual value can show
    # any single one.
    return sum(signs) >= 2


def _first_fragments(data: bytes, offset: int) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each intact fragment at or after `offset` that begins a record."""
    # Length fields may be damaged, so try every offset. Checking the type byte first rules out most offsets cheaply.
    while offset + _HEADER.size <= len(data):
        kind = data[offset + _TYPE_OFFSET]
        fragment = _read_fragment(data, offset) if kind in (_FULL, _FIRST, _MIDDLE, _LAST) else None
        if not isinstance(fragment, tuple):
            offset += 1
            continue
        start, offset = offset, offset + _HEADER.size + len(fragment[1])
        if kind in (_FULL, _FIRST):
            yield start, offset


def varint(number: int) -> bytes:
    """Encode a number as a varint, which has seven bits in each byte, the lowest bits first."""
    return bytes((number,)) if number < 0x80 else bytes((number & 0x7F | 0x80,)) + varint(number >> 7)


def read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the varint at `offset`, and the offset after it."""
    number = shift = 0
    while True:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
        shift += 7


def read_string(data: bytes, offset: int) -> tuple[bytes, int]:
    """Return the length-prefixed string at `offset`, and the offset after the string."""
    length, offset = read_varint(data, offset)
    return data[offset : offset + length], offset + length
