"""Reads and repairs LevelDB's own files before LevelDB opens them.

LevelDB replays its write-ahead log files when it opens a database. This module handles three problems there:
- With paranoid checks, LevelDB rejects a log whose last record was torn by a power loss, even though that record was
  never acknowledged.
- A power loss may cut off the end of an older log while a newer log survives.
  LevelDB replays both without noticing the gap.
- LevelDB takes some damaged headers for the end of a log, and deletes the log with the records behind the header.

A manifest has the format of a log file (see `log_format`), and each of its records is an *edit* of the list of tables.
An edit adds or removes tables, and sets fields such as the number of the oldest log that is still needed.

In this module, a *log* is one of LevelDB's write-ahead log files, unless it is called the Raft log. The `path` of a
public function is the database's directory.

See: LevelDB doc/impl.md, db/version_edit.cc.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.storage.errors import DAMAGED_STORE_ADVICE, StoreDamaged
from raftkv.storage.leveldb.log_format import DELETION, file_of_record, read_log, read_string, read_varint, varint

LEVELS = 7
# LevelDB starts no compaction from the last level.
_LAST_LEVEL = LEVELS - 1
# The tags of the fields in an edit of the manifest.
_EDIT_COMPARATOR = 1
_EDIT_LOG_NUMBER = 2
_EDIT_COMPACT_POINTER = 5
_EDIT_DELETED_TABLE = 6
_EDIT_NEW_TABLE = 7
_EDIT_NEXT_FILE = 3
_EDIT_LAST_SEQUENCE = 4
_EDIT_PREVIOUS_LOG = 9
_SINGLE_NUMBER_TAGS = (_EDIT_LOG_NUMBER, _EDIT_NEXT_FILE, _EDIT_LAST_SEQUENCE, _EDIT_PREVIOUS_LOG)


class Version(NamedTuple):
    """Identifies a set of tables of an open database.

    LevelDB writes an edit to the manifest before it applies the edit, so `manifest_bytes` may be one edit ahead of the
    tables. `table_counts` shows whether that is the case, because every edit that changes the tables changes the
    counts.
    """

    table_counts: list[int]
    """The number of tables in each level."""
    manifest: str
    """The name of the manifest."""
    manifest_bytes: int


class InternalKey(NamedTuple):
    """One version of a key in a LevelDB table: the key, its sequence number, and whether it is a deletion."""

    key: bytes
    sequence: int
    is_tombstone: bool

    @classmethod
    def decode(cls, encoded: bytes) -> InternalKey:
        return cls(encoded[:-8], int.from_bytes(encoded[-7:], "little"), encoded[-8] == DELETION)


class Table(NamedTuple):
    """A table file, with its first and its last key."""

    number: int
    smallest: bytes
    largest: bytes


class Manifest(NamedTuple):
    """The tables and counters of a database that result from applying all edits in its manifest."""

    levels: list[list[Table]]
    log_number: int
    """The number of the oldest write-ahead log that LevelDB would replay."""
    next_file_number: int
    last_sequence: int

    @property
    def table_numbers(self) -> set[int]:
        """The numbers of the tables of all levels."""
        return {table.number for level in self.levels for table in level}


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


# Reading and writing manifests.


def current_manifest(path: Path) -> Path:
    """Return the manifest that the file CURRENT names."""
    return path / (path / "CURRENT").read_text().strip()


def oldest_needed_log(path: Path) -> int | None:
    """Return the number of the oldest log file that LevelDB would replay, or 0 if the manifest does not name a log.

    Return None if CURRENT or the manifest is missing or damaged. A read error is raised instead, because it may be
    transient, and LevelDB would then open a database that has not been repaired.
    """
    try:
        manifest = current_manifest(path)
        content = read_log(manifest)
        if content.fault is not None:
            # The manifest is damaged, and its unreadable edits may name a newer log file.
            return None
        number = 0
        for record in content.records:
            number = _log_number(record.payload) or number
    except FileNotFoundError, IsADirectoryError, ValueError, IndexError:
        # CURRENT or the manifest is missing or damaged, which LevelDB will report when it opens the database.
        return None
    return number


def read_manifest(path: Path) -> Manifest | None:
    """Read the current manifest. Return None if it or CURRENT is missing or damaged, but raise other read errors."""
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
    except FileNotFoundError, IsADirectoryError, ValueError, IndexError:
        return None
    tables = [list(level.values()) for level in levels]
    return Manifest(tables, numbers[_EDIT_LOG_NUMBER], numbers[_EDIT_NEXT_FILE], numbers[_EDIT_LAST_SEQUENCE])


def cut_manifest(manifest: Path, version: Version) -> set[int]:
    """Truncate a copy of a manifest after the edit that led to `version`, and return the numbers of its tables.

    Raises:
        ValueError: the manifest has no such edit.
    """
    os.truncate(manifest, version.manifest_bytes)
    records = read_log(manifest).records
    levels = [set[int]() for _ in range(LEVELS)]
    for record in records:
        _apply_edit(levels, record.payload)
    for record in reversed(records):
        if list(map(len, levels)) == version.table_counts:
            os.truncate(manifest, record.end)
            return set[int]().union(*levels)
        _apply_edit(levels, record.payload, undo=True)
    raise ValueError(f"{manifest} never had {version.table_counts} tables in its levels")


def manifest_of_tables(keys: Mapping[int, bytes], table_bytes: int) -> bytes:
    """Return a manifest that lists one table for each item of `keys`, which maps a table's number to its only key."""
    # The edit says that no write-ahead log is needed, that new files are numbered after the tables, and that the last
    # sequence number is 0.
    numbers = [_EDIT_LOG_NUMBER, 0, _EDIT_NEXT_FILE, max(keys) + 1, _EDIT_LAST_SEQUENCE, 0]
    edit = b"".join(map(varint, numbers))
    for number, key in keys.items():
        # A key is followed by 8 bytes for its sequence number and type.
        bound = varint(len(key) + 8) + key + bytes(8)
        edit += b"".join(map(varint, (_EDIT_NEW_TABLE, _LAST_LEVEL, number, table_bytes))) + bound + bound
    return file_of_record(edit)


def empty_manifest(log_number: int) -> bytes:
    """Return a manifest without tables, which makes all logs before `log_number` obsolete."""
    numbers = [_EDIT_LOG_NUMBER, log_number, _EDIT_NEXT_FILE, log_number + 1, _EDIT_LAST_SEQUENCE, 0]
    return file_of_record(b"".join(map(varint, numbers)))


def _apply_edit(levels: list[set[int]], edit: bytes, *, undo: bool = False) -> None:
    """Apply a manifest edit to `levels`, which holds the table numbers of each level. With `undo`, revert the edit."""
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
    """Yield the fields of a manifest edit: (tag, value, None) for a number, and (tag, level, table) for a table.

    For a table that the edit removes, `smallest` and `largest` are empty.
    """
    offset = 0
    while offset < len(edit):
        tag, offset = read_varint(edit, offset)
        # This number is a length, a level or a value, depending on the tag.
        number, offset = read_varint(edit, offset)
        if tag == _EDIT_COMPARATOR:
            offset += number  # skip the comparator's name
        elif tag == _EDIT_COMPACT_POINTER:
            _, offset = read_string(edit, offset)
        elif tag in (_EDIT_DELETED_TABLE, _EDIT_NEW_TABLE):
            table_number, offset = read_varint(edit, offset)
            smallest = largest = b""
            if tag == _EDIT_NEW_TABLE:
                _, offset = read_varint(edit, offset)  # the table's size
                smallest, offset = read_string(edit, offset)
                largest, offset = read_string(edit, offset)
            # The last 8 bytes of each key, which hold its sequence number and type, are dropped.
            yield tag, number, Table(table_number, smallest[:-8], largest[:-8])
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
        # In a manifest edit, LevelDB writes nothing but the comparator's name before the log number.
        if tag != _EDIT_COMPARATOR:
            return None
        _, offset = read_string(edit, offset)
    return None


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
    levels = [set[int]() for _ in range(LEVELS)]
    log_number = 0
    existing_file_numbers = {
        int(file.stem) for file in path.iterdir() if re.fullmatch(r"\d+\.(ldb|sst|log)", file.name)
    }
    try:
        manifest = current_manifest(path)
        content = read_log(manifest)
        records = content.records
        fault = content.fault
        if fault is None and any(
            is_new and number not in existing_file_numbers for _, number, is_new in _edited_tables(records[-1].payload)
        ):
            records = records[:-1]
            fault = "a new table is missing"
        if fault is None or content.has_later_record or not records:
            return
        for record in records:
            _apply_edit(levels, record.payload)
            log_number = _log_number(record.payload) or log_number
    except FileNotFoundError, IsADirectoryError, ValueError, IndexError:
        return
    # LevelDB starts to use a manifest only after writing a log number to it, so the edits that remain after the
    # truncation must include a log number.
    if log_number and {log_number}.union(*levels) <= existing_file_numbers:
        _truncate(manifest, records[-1].end, fault)


def lacks_edits(path: Path) -> bool:
    """Return whether the manifest has lost edits that were durable.

    Opening the database would then delete the tables that those edits added. LevelDB deletes a write-ahead log only
    after an edit has added a table with the log's content and has named a newer log. So edits were lost if the log that
    the manifest names is gone, while a newer log and a newer, unlisted table exist.
    """
    if (manifest := read_manifest(path)) is None or not manifest.log_number:
        return False
    logs = [int(file.stem) for file in log_files(path)]
    unlisted = _existing_tables(path) - manifest.table_numbers
    return manifest.log_number not in logs and min(max(logs, default=0), max(unlisted, default=0)) > manifest.log_number


def _existing_tables(path: Path) -> set[int]:
    return {int(file.stem) for file in path.iterdir() if re.fullmatch(r"\d+\.(ldb|sst)", file.name)}


def repair_unsynced_tail(path: Path, before_loss: Callable[[], None] = lambda: None) -> str | None:
    """Discard all writes after the first gap in LevelDB's log files.

    This is only safe for the state machine's database (`StateStore`), which syncs its log files from oldest to newest.
    There, syncing a write makes all earlier writes durable too. So a write that follows a gap was never synced, unless
    the gap is damage.

    Args:
        before_loss: called before any file changes, if this function or LevelDB is about to discard anything.
    Returns:
        A description of what was discarded, or None.
    """
    manifest = read_manifest(path)
    if manifest is None or not manifest.table_numbers <= _existing_tables(path):
        # LevelDB will reject this database, and truncating its logs would only add to the damage.
        return None
    oldest_log_number = manifest.log_number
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
        if content.fault is not None or content.has_later_record:
            return cut(index, content.end, content.problem)
        # LevelDB starts a new log only when the old one is full. So an empty older log has lost its content.
        if not content.records and index + 1 < len(files):
            return cut(index + 1, 0, f"{file.name} before it is empty")
        has_partial_record |= content.end < file.stat().st_size
    # LevelDB will drop an incomplete last record, which may be damage that only looks like an unfinished write.
    if has_partial_record:
        before_loss()
    return None


@dataclass(frozen=True, slots=True)
class TornWrite:
    """The damaged last record of a database's newest log file."""

    file: Path
    offset: int  # where the record begins
    # The reason why LevelDB would reject the record. It is empty if the record is only incomplete, in which case
    # LevelDB would drop it.
    fault: str

    def cut(self) -> str:
        """Truncate the file before the record, and return a description of the repair."""
        return _truncate(self.file, self.offset, self.fault)


def find_torn_write(path: Path) -> TornWrite | None:
    """Return the last record if it appears torn by a power loss. Otherwise return None.

    This is only valid for the Raft log (`LogStore`). That class starts a write only after the previous write is
    durable, so only the last record can be torn.

    Raises:
        StoreDamaged: another record follows a damaged one. LevelDB must not open the database, because it might discard
            those records without an error.
    """
    if (oldest_log_number := oldest_needed_log(path)) is None:
        return None
    # Skip empty log files, because an interrupted start adds an empty file after the newest log.
    files = [file for file in log_files(path) if int(file.stem) >= oldest_log_number and file.stat().st_size]
    for file in files:
        content = read_log(file)
        if content.end == file.stat().st_size:
            continue
        if content.has_later_record or file != files[-1]:
            raise StoreDamaged(file, f"has {content.problem}, and later records follow", DAMAGED_STORE_ADVICE)
        return TornWrite(file, content.end, content.fault or "")
    return None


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
