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
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from raftkv.file_sync import sync_descriptor, sync_directory
from raftkv.storage.checksum import crc32c

_BLOCK_BYTES = 32768
_HEADER = struct.Struct("<IHB")  # fragment header: checksum, payload length, type
_TYPE_OFFSET = 6  # of the type byte in a fragment header
_BATCH_HEADER = struct.Struct("<QI")  # sequence number, count of operations
_FULL, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4  # the types of fragments
_MASK_DELTA = 0xA282EAD8
LEVELS = 7
_LAST_LEVEL = LEVELS - 1  # LevelDB starts no merge from this level
# The tags of the fields in an edit of the manifest.
_EDIT_COMPARATOR, _EDIT_LOG_NUMBER, _EDIT_COMPACT_POINTER, _EDIT_DELETED_TABLE, _EDIT_NEW_TABLE = 1, 2, 5, 6, 7
_SINGLE_NUMBER_TAGS = (_EDIT_LOG_NUMBER, 3, 4, 9)
"""The tags that are followed by one number only. Tag 3 is the next file number, tag 4 is the last sequence number, and
tag 9 is the previous log number."""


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
    if _unmask(checksum) != crc32c(data[offset + _TYPE_OFFSET : end]):  # covers the type byte and the payload
        return "a checksum that does not match"
    return kind, data[offset + _HEADER.size : end]


def _unmask(masked: int) -> int:
    """Recover the CRC32C from a fragment's masked checksum. Masking rotates the CRC and adds a constant."""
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
    """Return a manifest that lists one table for each key, by table number. The list must fit into one block."""
    # No log is needed, the next file number is free, and the last sequence number is 0.
    numbers = [_EDIT_LOG_NUMBER, 0, 3, max(keys) + 1, 4, 0]
    edit = b"".join(map(_varint, numbers))
    for number, key in keys.items():
        bound = _varint(len(key) + 8) + key + bytes(8)  # a key is followed by its sequence number and type
        edit += b"".join(map(_varint, (_EDIT_NEW_TABLE, _LAST_LEVEL, number, table_bytes))) + bound + bound
    checksum = crc32c(bytes((_FULL,)) + edit)
    return _HEADER.pack((((checksum >> 15) | (checksum << 17)) + _MASK_DELTA) & 0xFFFFFFFF, len(edit), _FULL) + edit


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
    offset = 0
    while offset < len(edit):
        tag, offset = _read_varint(edit, offset)
        number, offset = _read_varint(edit, offset)  # a length, a level or a value, depending on the tag
        if tag == _EDIT_COMPARATOR:
            offset += number  # skip the comparator's name
        elif tag == _EDIT_COMPACT_POINTER:
            _, offset = _read_string(edit, offset)
        elif tag in (_EDIT_DELETED_TABLE, _EDIT_NEW_TABLE):
            table_number, offset = _read_varint(edit, offset)
            yield number, table_number, tag == _EDIT_NEW_TABLE
            if tag == _EDIT_NEW_TABLE:
                _, offset = _read_varint(edit, offset)  # the table's size
                _, offset = _read_string(edit, offset)  # its smallest key
                _, offset = _read_string(edit, offset)  # its greatest key
        elif tag not in _SINGLE_NUMBER_TAGS:
            raise ValueError(f"unknown tag {tag} in a manifest edit")


def _log_number(edit: bytes) -> int | None:
    """Return the log number that an edit sets, or None."""
    offset = 0
    while offset < len(edit):
        tag, offset = _read_varint(edit, offset)
        if tag == _EDIT_LOG_NUMBER:
            return _read_varint(edit, offset)[0]
        if tag != _EDIT_COMPARATOR:  # LevelDB writes nothing else before the log number
            return None
        _, offset = _read_string(edit, offset)
    return None


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    number = shift = 0
    while True:
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset
        shift += 7


def _read_string(data: bytes, offset: int) -> tuple[bytes, int]:
    length, offset = _read_varint(data, offset)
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


def repair_unsynced_tail(path: Path) -> str | None:
    """Discard all writes after the first gap in LevelDB's log files.

    This is only safe for the state machine's database (`StateStore`), which syncs its log files from oldest to newest.
    There, syncing a write makes all earlier writes durable too. So a write that follows a gap was never synced.

    Returns:
        A description of what was discarded, or None.
    """
    oldest_log_number = oldest_needed_log(path)
    if oldest_log_number is None:
        return None
    files = [file for file in log_files(path) if int(file.stem) >= oldest_log_number]
    if oldest_log_number and (not files or int(files[0].stem) != oldest_log_number):
        return _truncate_logs(files, index=0, offset=0, reason="the log before it is missing")
    expected_seq: int | None = None
    for index, file in enumerate(files):
        content = read_log(file)
        for record in content.records:
            first_seq, next_seq = record.sequences
            if expected_seq is not None and first_seq != expected_seq:
                return _truncate_logs(
                    files, index, record.start, f"writes {expected_seq} to {first_seq - 1} are missing before it"
                )
            expected_seq = next_seq
        if content.fault is not None:
            return _truncate_logs(files, index, content.end, content.fault)
        # LevelDB starts a new log only when the old one is full. So an empty older log has lost its content.
        if not content.records and index + 1 < len(files):
            return _truncate_logs(files, index + 1, offset=0, reason=f"{file.name} before it is empty")
    return None


@dataclass(frozen=True, slots=True)
class TornWrite:
    """The damaged last record of a database's newest log file."""

    file: Path
    offset: int  # where the record begins
    fault: str  # a description of the damage

    def cut(self) -> str:
        """Truncate the file before the record, and return a description of the repair."""
        return _truncate(self.file, self.offset, self.fault)


def find_torn_write(path: Path) -> TornWrite | None:
    """Return the last record if it appears torn by a power loss and LevelDB would reject it. Otherwise return None.

    This is only valid for the Raft log (`LogStore`). That class starts a write only after the previous write is
    durable, so only the last record can be torn. A damaged record that is followed by another record is real
    corruption, which is left for LevelDB to reject.
    """
    oldest_log_number = oldest_needed_log(path)
    files = [file for file in log_files(path) if file.stat().st_size]  # an interrupted start adds an empty one
    if oldest_log_number is None or not files or int(files[-1].stem) < oldest_log_number:
        return None
    content = read_log(files[-1])
    if content.fault is None or content.has_later_record:
        return None
    return TornWrite(files[-1], content.end, content.fault)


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
