"""Reads and repairs LevelDB's own files before LevelDB opens them.

LevelDB replays its write-ahead log files when it opens a database. This module handles two problems there:
- With paranoid checks, LevelDB rejects a log whose last record was torn by a power loss, even though that record was
  never acknowledged.
- A power loss may cut off the end of an older log while a newer log survives.
  LevelDB replays both without noticing the gap.

The file formats, with sizes in bytes:

    log file  blocks of 32 KiB, filled with fragments
    fragment  masked CRC32C (4), payload length (2), type (1), payload
    record    the payload of one fragment of type FULL, or the joined payloads of fragments FIRST, MIDDLE..., LAST
    batch     a record in a log file: sequence number of the first operation (8), count of operations (4), operations
    operation type (1), key, and a value unless it is a deletion; each of the two is preceded by its length as a varint
    MANIFEST  has the format of a log file; each record is an *edit* of the list of SSTables. An edit adds or removes
              tables, and sets fields such as the number of the oldest log that is still needed

The sequence numbers of batches are contiguous across files. All numbers are little-endian.

In this module, a *log* is one of LevelDB's write-ahead log files, unless it is called the Raft log. Except in
`read_log`, the `path` of a public function is the database's directory.

See: LevelDB doc/log_format.md, doc/impl.md, db/version_edit.cc, db/write_batch.cc.
"""

from __future__ import annotations

import os
import re
import shutil
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.storage.checksum import crc32c

_BLOCK_BYTES = 32768
_HEADER = struct.Struct("<IHB")  # fragment header: checksum, payload length, type
_TYPE_OFFSET = 6  # of the type byte in a fragment header
_BATCH_HEADER = struct.Struct("<QI")  # sequence number, count of operations
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4  # the types of fragments
_DELETION = 0  # the type of an operation, and of a table's entry
_MASK_DELTA = 0xA282EAD8
LEVELS = 7
_LAST_LEVEL = LEVELS - 1  # LevelDB starts no merge from this level
# The tags of the fields in an edit of the manifest.
_EDIT_COMPARATOR, _EDIT_LOG_NUMBER, _EDIT_COMPACT_POINTER, _EDIT_DELETED_TABLE, _EDIT_NEW_TABLE = 1, 2, 5, 6, 7
_EDIT_NEXT_FILE, _EDIT_LAST_SEQUENCE, _EDIT_PREVIOUS_LOG = 3, 4, 9
_SINGLE_NUMBER_TAGS = (_EDIT_LOG_NUMBER, _EDIT_NEXT_FILE, _EDIT_LAST_SEQUENCE, _EDIT_PREVIOUS_LOG)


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
        payload, offset = self.payload, _BATCH_HEADER.size
        while offset < len(payload):
            kind = payload[offset]
            key, offset = _read_string(payload, offset + 1)
            if kind != _DELETION:
                _, offset = _read_string(payload, offset)
            yield key


@dataclass(frozen=True, slots=True)
class LogContent:
    """The readable part of a log file.

    Attributes:
        records: the intact records, up to the first damaged one.
        fault: a description of the corruption after these records. None if the log ends in a way that LevelDB accepts:
            at a record boundary, with a truncated record, or with zero padding.
        end: the offset after the last intact record.
        has_later_record: whether another record starts after the damaged record.
    """

    records: list[LogRecord]
    fault: str | None
    end: int
    has_later_record: bool


class Version(NamedTuple):
    """Identifies a set of tables of an open database.

    LevelDB writes an edit to the manifest before it applies it, so the manifest's size alone may be one edit ahead. The
    counts tell the two apart, because every edit that changes the tables changes them.
    """

    table_counts: list[int]
    """For each level."""
    manifest: str
    """The name of the manifest."""
    manifest_bytes: int


class InternalKey(NamedTuple):
    """One version of a key."""

    key: bytes
    sequence: int
    is_tombstone: bool

    @classmethod
    def decode(cls, encoded: bytes) -> InternalKey:
        return cls(encoded[:-8], int.from_bytes(encoded[-7:], "little"), encoded[-8] == _DELETION)


class Table(NamedTuple):
    """A table file, with its first and its last key."""

    number: int
    smallest: bytes
    largest: bytes


class Manifest(NamedTuple):
    """The result of all edits of a manifest."""

    levels: list[list[Table]]
    log_number: int
    """That of the oldest log that LevelDB would replay."""
    next_file_number: int
    last_sequence: int


def log_files(path: Path) -> list[Path]:
    """Return LevelDB's log files in the directory, oldest first."""
    files = [file for file in path.iterdir() if re.fullmatch(r"\d+\.log", file.name)]
    return sorted(files, key=lambda file: int(file.stem))


def link_or_copy(table: Path | str, target: Path | str) -> None:
    """Hard-link an (immutable) LevelDB table, or copy it if the file system does not support links."""
    try:
        os.link(table, target)
    except OSError:
        shutil.copyfile(table, target)


def read_log(path: Path) -> LogContent:
    """Read a log file up to the first damaged record."""
    data = path.read_bytes()
    records: list[LogRecord] = []
    parts: list[bytes] = []  # the payloads of the current record's fragments so far
    start = end = offset = 0  # `start` of the current record; `end` of the last complete record
    fault = None
    while True:
        offset = _skip_trailer(offset)
        fragment = _read_fragment(data, offset)
        if fragment is None:  # end of file; LevelDB accepts this even in the middle of a record
            return LogContent(records, None, end, has_later_record=False)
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
    if not parts and not any(data[offset:]):  # space that was allocated to the file and never written
        return LogContent(records, None, end, has_later_record=False)
    return LogContent(records, f"{fault} at offset {offset}", end, _has_record_start(data, offset))


def log_of_deletes(first_sequence: int, keys: Sequence[bytes]) -> bytes:
    """Return a log file with one batch that deletes `keys`."""
    operations = b"".join(bytes((_DELETION,)) + _varint(len(key)) + key for key in keys)
    return _file_of_record(_BATCH_HEADER.pack(first_sequence, len(keys)) + operations)


def _file_of_record(payload: bytes) -> bytes:
    room = _BLOCK_BYTES - _HEADER.size
    parts = [payload[offset : offset + room] for offset in range(0, len(payload), room)]
    kinds = [_FULL] if len(parts) == 1 else [_FIRST, *[_MIDDLE] * (len(parts) - 2), _LAST]
    return b"".join(
        _HEADER.pack(_mask(crc32c(bytes((kind,)) + part)), len(part), kind) + part
        for kind, part in zip(kinds, parts, strict=True)
    )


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
    if end > (offset // _BLOCK_BYTES + 1) * _BLOCK_BYTES:
        return "a length that does not fit its block"
    if end > len(data):
        return None
    if kind not in (_FULL, _FIRST, _MIDDLE, _LAST):
        return f"an unknown record type {kind}"
    if unmask(checksum) != crc32c(data[offset + _TYPE_OFFSET : end]):  # covers the type byte and the payload
        return "a checksum that does not match"
    return kind, data[offset + _HEADER.size : end]


def _mask(checksum: int) -> int:
    return (((checksum >> 15) | (checksum << 17)) + _MASK_DELTA) & 0xFFFFFFFF


def unmask(masked: int) -> int:
    """Recover the CRC32C from a masked checksum. Masking rotates the CRC and adds a constant."""
    rotated = (masked - _MASK_DELTA) & 0xFFFFFFFF
    return ((rotated >> 17) | (rotated << 15)) & 0xFFFFFFFF


def _has_record_start(data: bytes, offset: int) -> bool:
    """Return whether an intact FULL or FIRST fragment exists at or after `offset`."""
    # Length fields may be damaged, so try every offset. Checking the type byte first rules out most offsets cheaply.
    while offset + _HEADER.size <= len(data):
        kind = data[offset + _TYPE_OFFSET]
        fragment = _read_fragment(data, offset) if kind in (_FULL, _FIRST, _MIDDLE, _LAST) else None
        if not isinstance(fragment, tuple):
            offset += 1
        elif kind in (_FULL, _FIRST):
            return True
        else:
            _, payload = fragment
            offset += _HEADER.size + len(payload)
    return False


# Manifests.


def current_manifest(path: Path) -> Path:
    """Return the manifest that the file CURRENT names."""
    return path / (path / "CURRENT").read_text().strip()


def oldest_needed_log(path: Path) -> int | None:
    """Return the number of the oldest log file that LevelDB would replay, or 0 if the manifest does not name a log.

    Return None if CURRENT or the manifest is missing or damaged. A read error is raised, because it may pass: LevelDB
    would then open a database that has not been repaired.
    """
    try:
        manifest = current_manifest(path)
        content = read_log(manifest)
        if content.fault is not None:
            return None  # the edits after the fault may name a newer log
        number = 0
        for record in content.records:
            number = _log_number(record.payload) or number
    except (FileNotFoundError, IsADirectoryError, ValueError, IndexError):
        return None  # LevelDB will report the error
    return number


def read_manifest(path: Path) -> Manifest | None:
    """Return what the current manifest says. Return None, or raise, as `oldest_needed_log` does."""
    levels: list[dict[int, Table]] = [{} for _ in range(LEVELS)]
    numbers = dict.fromkeys(_SINGLE_NUMBER_TAGS, 0)
    try:
        content = read_log(current_manifest(path))
        if content.fault is not None:
            return None
        for record in content.records:
            for tag, number, table in _edit_fields(record.payload):
                if table is None:
                    numbers[tag] = number
                elif tag == _EDIT_NEW_TABLE:
                    levels[number][table.number] = table
                else:
                    levels[number].pop(table.number, None)
    except (FileNotFoundError, IsADirectoryError, ValueError, IndexError):
        return None
    tables = [list(level.values()) for level in levels]
    return Manifest(tables, numbers[_EDIT_LOG_NUMBER], numbers[_EDIT_NEXT_FILE], numbers[_EDIT_LAST_SEQUENCE])


def cut_manifest(manifest: Path, version: Version) -> set[int]:
    """Truncate a copy of a manifest after the edit that led to `version`, and return the numbers of its tables.

    Raises:
        ValueError: the manifest has no such edit.
    """
    os.truncate(manifest, version.manifest_bytes)
    records, levels = read_log(manifest).records, [set[int]() for _ in range(LEVELS)]
    for record in records:
        _apply_edit(levels, record.payload)
    for record in reversed(records):
        if list(map(len, levels)) == version.table_counts:
            os.truncate(manifest, record.end)
            return set[int]().union(*levels)
        _apply_edit(levels, record.payload, undo=True)
    raise ValueError(f"{manifest} never had {version.table_counts} tables in its levels")


def manifest_of_tables(keys: Mapping[int, bytes], table_bytes: int) -> bytes:
    """Return a manifest that lists one table for each key, by table number."""
    # No log is needed, the next file number is free, and the last sequence number is 0.
    numbers = [_EDIT_LOG_NUMBER, 0, _EDIT_NEXT_FILE, max(keys) + 1, _EDIT_LAST_SEQUENCE, 0]
    edit = b"".join(map(_varint, numbers))
    for number, key in keys.items():
        bound = _varint(len(key) + 8) + key + bytes(8)  # a key is followed by its sequence number and type
        edit += b"".join(map(_varint, (_EDIT_NEW_TABLE, _LAST_LEVEL, number, table_bytes))) + bound + bound
    return _file_of_record(edit)


def empty_manifest(log_number: int) -> bytes:
    """Return a manifest without tables, which makes all logs before `log_number` obsolete."""
    numbers = [_EDIT_LOG_NUMBER, log_number, _EDIT_NEXT_FILE, log_number + 1, _EDIT_LAST_SEQUENCE, 0]
    return _file_of_record(b"".join(map(_varint, numbers)))


def _varint(number: int) -> bytes:
    return bytes((number,)) if number < 0x80 else bytes((number & 0x7F | 0x80,)) + _varint(number >> 7)


def _apply_edit(levels: list[set[int]], edit: bytes, *, undo: bool = False) -> None:
    """Update the numbers of the live tables in each level."""
    for level, number, is_new in _edited_tables(edit):
        if is_new != undo:
            levels[level].add(number)
        else:
            levels[level].discard(number)


def _edited_tables(edit: bytes) -> Iterator[tuple[int, int, bool]]:
    """Yield (level, table number, is_new) for each table that an edit adds or removes.

    A table that moves to another level is yielded twice: first as removed, then as added.
    """
    for tag, level, table in _edit_fields(edit):
        if table is not None:
            yield level, table.number, tag == _EDIT_NEW_TABLE


def _edit_fields(edit: bytes) -> Iterator[tuple[int, int, Table | None]]:
    """Yield (tag, value, None) for each number, and (tag, level, table) for each table. A removed one has no keys."""
    offset = 0
    while offset < len(edit):
        tag, offset = read_varint(edit, offset)
        number, offset = read_varint(edit, offset)  # a length, a level or a value, depending on the tag
        if tag == _EDIT_COMPARATOR:
            offset += number  # skip the comparator's name
        elif tag == _EDIT_COMPACT_POINTER:
            _, offset = _read_string(edit, offset)
        elif tag in (_EDIT_DELETED_TABLE, _EDIT_NEW_TABLE):
            table_number, offset = read_varint(edit, offset)
            smallest = largest = b""
            if tag == _EDIT_NEW_TABLE:
                _, offset = read_varint(edit, offset)  # the table's size
                smallest, offset = _read_string(edit, offset)
                largest, offset = _read_string(edit, offset)
            yield tag, number, Table(table_number, smallest[:-8], largest[:-8])  # without sequence number and type
        elif tag in _SINGLE_NUMBER_TAGS:
            yield tag, number, None
        else:
            raise ValueError(f"unknown tag {tag} in a manifest edit")


def _log_number(edit: bytes) -> int | None:
    """Return the log number that an edit sets, or None."""
    offset = 0
    while offset < len(edit):
        tag, offset = read_varint(edit, offset)
        if tag == _EDIT_LOG_NUMBER:
            return read_varint(edit, offset)[0]
        if tag != _EDIT_COMPARATOR:  # LevelDB writes nothing else before the log number
            return None
        _, offset = _read_string(edit, offset)
    return None


def read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the number at `offset`, and the offset after it."""
    number = shift = 0
    while True:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
        shift += 7


def _read_string(data: bytes, offset: int) -> tuple[bytes, int]:
    length, offset = read_varint(data, offset)
    return data[offset : offset + length], offset + length


# Repairs. Run them only while no process has the database open.


def repair_manifest(path: Path) -> None:
    """Cut off a torn last edit of the manifest, so that LevelDB can open the database after a power loss.

    An edit also counts as torn if it adds a missing table: LevelDB writes the edit before it syncs the table's name.

    The earlier edits list the files that the database needs. If all these files still exist, dropping the last edit
    loses no data.

    LevelDB deletes the files that an edit makes obsolete only after the edit is durable. So if one of the listed files
    is missing, the last edit was written completely and was corrupted later. This function leaves such a manifest for
    LevelDB to reject.
    """
    levels, log_number = [set[int]() for _ in range(LEVELS)], 0
    existing_file_numbers = {
        int(file.stem) for file in path.iterdir() if re.fullmatch(r"\d+\.(ldb|sst|log)", file.name)
    }
    try:
        manifest = current_manifest(path)
        content = read_log(manifest)
        records, fault = content.records, content.fault
        if fault is None and any(
            is_new and number not in existing_file_numbers for _, number, is_new in _edited_tables(records[-1].payload)
        ):
            records, fault = records[:-1], "a new table is missing"
        if fault is None or content.has_later_record or not records:
            return
        for record in records:
            _apply_edit(levels, record.payload)
            log_number = _log_number(record.payload) or log_number
    except (FileNotFoundError, IsADirectoryError, ValueError, IndexError):
        return
    if log_number and {log_number}.union(*levels) <= existing_file_numbers:  # a manifest is in use once it names a log
        _truncate(manifest, records[-1].end, fault)


def lacks_edits(path: Path) -> bool:
    """Return whether the manifest has lost edits that were durable. Opening it would delete the tables that they added.

    LevelDB deletes a log only after an edit has added the table with its content, and has named a newer log.
    """
    if (manifest := read_manifest(path)) is None or not manifest.log_number:
        return False
    logs = [int(file.stem) for file in log_files(path)]
    tables = {int(file.stem) for file in path.iterdir() if re.fullmatch(r"\d+\.(ldb|sst)", file.name)}
    unlisted = tables - {table.number for level in manifest.levels for table in level}
    return manifest.log_number not in logs and min(max(logs, default=0), max(unlisted, default=0)) > manifest.log_number


def repair_unsynced_tail(path: Path, before_loss: Callable[[], None] = lambda: None) -> str | None:
    """Discard all writes after the first gap in LevelDB's log files.

    This is only safe for the state machine's database (`StateStore`), which syncs its log files from oldest to newest.
    There, syncing a write makes all earlier writes durable too. So a write that follows a gap was never synced, unless
    the gap is damage.

    Args:
        before_loss: called while the files are unchanged, if this function or LevelDB is about to discard anything.
    Returns:
        A description of what was discarded, or None.
    """
    oldest_log_number = oldest_needed_log(path)
    if oldest_log_number is None:
        return None
    files = [file for file in log_files(path) if int(file.stem) >= oldest_log_number]

    def cut(index: int, offset: int, reason: str) -> str | None:
        before_loss()
        return _truncate_logs(files, index, offset, reason)

    if oldest_log_number and (not files or int(files[0].stem) != oldest_log_number):
        return cut(0, 0, "the log before it is missing")
    expected_seq: int | None = None
    has_partial_record = False
    for index, file in enumerate(files):
        content = read_log(file)
        for record in content.records:
            first_seq, next_seq = record.sequences
            if expected_seq is not None and first_seq != expected_seq:
                return cut(index, record.start, f"writes {expected_seq} to {first_seq - 1} are missing before it")
            expected_seq = next_seq
        if content.fault is not None:
            return cut(index, content.end, content.fault)
        # LevelDB starts a new log only when the old one is full. So an empty older log has lost its content.
        if not content.records and index + 1 < len(files):
            return cut(index + 1, 0, f"{file.name} before it is empty")
        has_partial_record |= content.end < file.stat().st_size
    if has_partial_record:  # a damaged length looks the same, and hides the records after it
        before_loss()
    return None


@dataclass(frozen=True, slots=True)
class TornWrite:
    """The damaged last record of a database's newest log file."""

    file: Path
    offset: int  # where the record begins
    fault: str  # why LevelDB would reject the record; empty if it is only incomplete, and LevelDB would drop it

    def cut(self) -> str:
        """Truncate the file before the record, and return a description of the repair."""
        return _truncate(self.file, self.offset, self.fault)


def find_torn_write(path: Path) -> TornWrite | None:
    """Return the last record if it appears torn by a power loss. Otherwise return None.

    This is only valid for the Raft log (`LogStore`). That class starts a write only after the previous write is
    durable, so only the last record can be torn. A damaged record that is followed by another record is real
    corruption, which is left for LevelDB to reject.
    """
    oldest_log_number = oldest_needed_log(path)
    files = [file for file in log_files(path) if file.stat().st_size]  # an interrupted start adds an empty one
    if oldest_log_number is None or not files or int(files[-1].stem) < oldest_log_number:
        return None
    content = read_log(files[-1])
    if content.fault is None:
        return TornWrite(files[-1], content.end, "") if content.end < files[-1].stat().st_size else None
    return None if content.has_later_record else TornWrite(files[-1], content.end, content.fault)


def _truncate_logs(files: list[Path], index: int, offset: int, reason: str) -> str | None:
    """Truncate `files[index]` at `offset` and delete all later files.

    Return a description, or None if nothing changed.
    """
    if index >= len(files) or (index == len(files) - 1 and files[index].stat().st_size == 0):
        return None
    # Delete the newest file first, so that a crash during the repair still leaves a prefix of the history.
    for file in reversed(files[index + 1 :]):
        file.unlink()
        sync_directory(file.parent)
    return _truncate(files[index], offset, reason)


def _truncate(path: Path, offset: int, reason: str) -> str:
    with path.open("r+b") as file:
        file.truncate(offset)
        sync_descriptor(file.fileno())
    return f"{path}: cut at offset {offset}: {reason}"
