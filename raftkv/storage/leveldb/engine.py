"""`Engine`, a LevelDB wrapper that enables paranoid checks, raises specific errors, and stops after a failed write.

A failed write *poisons* the engine: nothing more is written, and the LevelDB handle is never closed. The engine raises
a `NodeFatal` error, and the process must then exit without using or closing the database.

Poisoning is needed because LevelDB itself refuses further writes only after a failed sync. After a failed append to its
log file, it continues with a wrong file offset. Later writes appear to succeed, but are lost on the next open.

One thread writes. Closing while another thread still uses the handle crashes the interpreter, so call `close` only
after joining the writing thread.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.node_files import DATABASE
from raftkv.storage.errors import (
    DAMAGE_ADVICE,
    DAMAGED_STORE_ADVICE,
    FAILING_DISK_ADVICE,
    OTHER_CAUSE_ADVICE,
    READ_ONLY_ADVICE,
    DiskFailed,
    NodeFatal,
    StoreDamaged,
    StoreForeign,
    StoreLocked,
    StoreMissing,
    SyncFailed,
    WriteFailed,
    has_other_cause,
)
from raftkv.storage.leveldb.bad_sectors import find_unreadable_file, names_unreadable_table, quotes_io_error
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.files import LEVELS, Version, current_manifest
from raftkv.storage.leveldb.missing_tables import confirm_miss

AFTER_EVERY_KEY = b"\xff" * 256
"""Sorts after every key, because no key begins with this many 0xff bytes."""

COMPACTION_EDGES_BYTES = 44 << 20
"""The amount of data outside its key range that a LevelDB compaction can rewrite. The table at each end of the range
has 2 MiB, and overlaps up to ten tables in the next level.
"""

_is_database_file = re.compile(DATABASE.files).fullmatch

# Directories that are open in this process.
_open_paths: set[Path] = set()


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineOptions:
    """Settings for one LevelDB.

    Memory limits are low, because a node has two databases (the Raft log and the state machine's), and a developer may
    run five nodes on one machine.

    LevelDB collects new records in an in-memory *memtable*. A full memtable is written to a sorted file, a *table*.
    """

    write_buffer_bytes: int = 4 << 20
    """Size at which a memtable is full. LevelDB holds up to two memtables. 4 MiB is LevelDB's default."""
    cache_bytes: int = 2 << 20
    """Size of LevelDB's cache of uncompressed blocks. It excludes the operating system's page cache."""
    open_files_max: int = 64
    """How many tables may be open. Each takes a descriptor, and memory for its index and its Bloom filter."""
    block_bytes: int = 4 << 10
    """Size of a table's blocks. LevelDB writes a block with one call, and reads and verifies it as a whole."""
    table_bytes: int = 2 << 20
    """Size at which a compaction begins a new table. 2 MiB is LevelDB's default, and 1 MiB its minimum."""
    compression: str | None = "snappy"  # None disables compression
    bloom_filter_bits: int = 0
    """Bits per key; 0 means no filter."""


class Engine:
    """A LevelDB handle that permanently rejects writes after the first failed write."""

    def __init__(self, path: Path, handle: leveldb.DB) -> None:
        self.path = path
        self.handle = handle
        # The error of the first failed write.
        self._failure: NodeFatal | None = None
        _open_paths.add(path.resolve())

    @classmethod
    def open(cls, path: Path, options: EngineOptions, *, create: bool) -> Engine:
        """Open the LevelDB in the directory `path`.

        Args:
            path: the database's directory.
            options: limits and formats of the database.
            create: create a new database if there is none.
        Raises:
            StoreMissing: there is no LevelDB, and `create` is false.
            StoreLocked: the database is open in another process, or already in this one.
            StoreDamaged: LevelDB cannot open the database.
            StoreForeign: the path is not a directory, or the database belongs to another program.
        """
        if path.exists() and not path.is_dir():
            raise StoreForeign(path, "is not a directory", "point --data-dir at the node's own directory")
        # Detect a second open in this process before LevelDB does. LevelDB would open the lock file again and close it.
        # Closing any descriptor of a file releases the process's POSIX lock, so the first handle would lose its lock.
        if path.resolve() in _open_paths:
            raise StoreLocked(path, "already open in this process", "close it first")
        # LevelDB creates the directory and a lock file even if told not to create a database, so check first.
        is_new = not has_database(path)
        if is_new:
            if any(_database_files(path)):
                fault = "the file is missing or outdated, but other database files exist"
                raise StoreDamaged(path / "CURRENT", fault, DAMAGED_STORE_ADVICE)
            if not create:
                advice = "check --data-dir; to start a new node, use --initial-cluster-state new"
                raise StoreMissing(path, "no store here", advice)
        try:
            path.mkdir(parents=True, exist_ok=True)
            if not is_new:
                # A killed process may have left LevelDB's rename of the file CURRENT unsynced.
                sync_directory(path)
            elif not is_locked(path):
                # An interrupted creation of the database may have left the file CURRENT. Delete it, so that LevelDB
                # creates the database from scratch.
                (path / "CURRENT").unlink(missing_ok=True)
            handle = leveldb.DB(
                # plyvel cannot encode a name that is not valid in the file system's encoding, but it accepts bytes.
                os.fsencode(path),
                create_if_missing=create,
                paranoid_checks=True,
                write_buffer_size=options.write_buffer_bytes,
                lru_cache_size=options.cache_bytes,
                max_open_files=options.open_files_max,
                block_size=options.block_bytes,
                max_file_size=options.table_bytes,
                compression=options.compression,
                bloom_filter_bits=options.bloom_filter_bits,
            )
        except (leveldb.Error, OSError) as error:
            raise explain_open_failure(path, error) from error
        return cls(path, handle)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None. A damaged block or a missing table raises `leveldb.Error`."""
        value = self.handle.get(key, verify_checksums=True)
        return confirm_miss(self.handle, key) if value is None else value

    def iterate(self, start: bytes, stop: bytes | None, *, fill_cache: bool = True) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the records in [start, stop), verifying block checksums."""
        return verified_records(self.handle, start, stop, fill_cache=fill_cache)

    def iterate_back(self, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate backwards over the records before `stop`, verifying block checksums."""
        return verified_records(self.handle, b"", stop, reverse=True, fill_cache=False)

    def batch(self, *, sync: bool) -> leveldb.WriteBatch:
        """Return a new write batch. With `sync`, writing the batch also syncs it. Pass the same `sync` to `write`."""
        if self._failure is not None:
            raise self._failure
        return self.handle.write_batch(sync=sync)

    def write(self, batch: leveldb.WriteBatch, *, sync: bool) -> None:
        """Write a batch; with `sync` it is durable on return.

        Raises:
            SyncFailed, WriteFailed: the write failed. The engine is poisoned, and every later write raises this error.
        """
        if self._failure is not None:
            raise self._failure
        try:
            batch.write()
        except BaseException as error:
            raise self.poison(error, sync=sync) from error

    def poison(self, error: BaseException, *, sync: bool) -> NodeFatal:
        """Reject all further writes because of `error`, and return the exception to raise.

        The exception is `SyncFailed` if the failed operation included a `sync`, and `WriteFailed` otherwise.
        """
        if self._failure is None:
            error_type = SyncFailed if sync else WriteFailed
            operation = "synced write" if sync else "write"
            text = error_text(error)
            is_damage = isinstance(error, leveldb.CorruptionError) or names_unreadable_table(self.path, text)
            advice = DAMAGE_ADVICE if is_damage else FAILING_DISK_ADVICE
            self._failure = failure = error_type(
                f"{self.path}: {operation} failed: {text}; the node stops because "
                f"further writes could be lost; {advice}"
            )
            failure.is_damage = is_damage
            # Leak the handle on purpose. Freeing it, even at exit, would close the database and flush its buffers.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self.handle))
        return self._failure

    def raise_if_poisoned(self) -> None:
        """Raise the error of the first failed write, if there was one.

        Raises:
            NodeFatal: a write has failed.
        """
        if self._failure is not None:
            raise self._failure

    @property
    def poisoned(self) -> bool:
        """Whether a write has failed."""
        return self._failure is not None

    @property
    def closed(self) -> bool:
        """Whether the handle was closed."""
        return bool(self.handle.closed)

    def compact(self, start: bytes = b"", stop: bytes = AFTER_EVERY_KEY) -> None:
        """Let LevelDB merge the tables of [start, stop] and drop deleted records. Blocks only the calling thread."""
        if self._failure is not None:
            raise self._failure
        try:
            self.handle.compact_range(start=start, stop=stop)
        except BaseException as error:
            raise self.poison(error, sync=False) from error

    def rewrite(self, start: bytes = b"", stop: bytes = AFTER_EVERY_KEY) -> None:
        """Compact a range like `compact`, but also rewrite the tables of the last level, which LevelDB would skip.

        Args:
            start, stop: the range. This method appends a zero byte to each bound and deletes the resulting keys, so
                those two keys must be unused.
        """
        # Write the memtable to a table. Every compaction does that first, even for a tiny range like this one.
        self.compact(stop, stop + b"\0")
        # LevelDB rewrites a table only if it overlaps a table that is merged down from the level above. So write a
        # tombstone at each end of the range. The two tombstones form a new table that spans the whole range. Merging
        # that table down rewrites the range on every level.
        boundary_tombstones = self.batch(sync=False)
        boundary_tombstones.delete(start + b"\0")
        boundary_tombstones.delete(stop + b"\0")
        self.write(boundary_tombstones, sync=False)
        self.compact(start, stop + b"\0")

    def size_between(self, start: bytes, stop: bytes) -> int:
        """Return the approximate size of a key range in the table files, in bytes, including deleted records."""
        return int(self.handle.approximate_size(start, stop))

    def split_key(self, start: bytes, bytes_max: int) -> bytes:
        """Return the end of a key range that begins at `start` and takes about `bytes_max` in the tables.

        Return `AFTER_EVERY_KEY` if the rest of the database is no larger than that. Any other result ends with random
        bytes, which makes it a valid bound for `rewrite`.
        """
        if self.size_between(start, AFTER_EVERY_KEY) <= bytes_max:
            return AFTER_EVERY_KEY
        width = len(AFTER_EVERY_KEY)
        low = int.from_bytes(start[:width].ljust(width, b"\0"))
        high = int.from_bytes(AFTER_EVERY_KEY)
        # This is a binary search that treats the keys as numbers.
        while high - low > 1:
            middle = (low + high) // 2
            size = self.size_between(start, middle.to_bytes(width))
            if size < bytes_max * 3 // 4:
                low = middle
                continue
            high = middle
            if size <= bytes_max:
                break
        return min(high.to_bytes(width) + os.urandom(16), AFTER_EVERY_KEY)

    def compaction_bytes(self, start: bytes, stop: bytes) -> int:
        """Return the most extra disk space that compacting a key range takes before LevelDB deletes the old tables."""
        total_bytes = self.size_bytes() - self.unused_bytes()
        return min(total_bytes, max(self.recent_bytes(), self.size_between(start, stop) + COMPACTION_EDGES_BYTES))

    def recent_bytes(self) -> int:
        """Return the size of the write-ahead logs and of the tables in levels 0 and 1.

        These files span all keys, so a single LevelDB compaction may rewrite all of them.
        """
        # LevelDB rounds the sizes, so half a MiB more per level keeps the result an upper bound.
        table_bytes = sum((mib << 20) + (1 << 19) for level, count, mib in self._levels() if level < 2 and count)
        return self.size_bytes(".log") + table_bytes

    def version(self) -> Version:
        """Return a `Version` that identifies the current tables. The newest records may not be in any table yet."""
        manifest = current_manifest(self.path)
        # Retry if LevelDB's background thread appends to the manifest while the tables are counted.
        while True:
            manifest_bytes = manifest.stat().st_size
            table_counts = [0] * LEVELS
            for level, table_count, _ in self._levels():
                table_counts[level] = table_count
            if manifest.stat().st_size == manifest_bytes:
                return Version(table_counts, manifest.name, manifest_bytes)

    def unused_bytes(self) -> int:
        """Return the size of the obsolete tables still on disk, and of the tables that a compaction is writing."""
        return max(0, self.size_bytes(".ldb") - self.size_between(b"", AFTER_EVERY_KEY))

    def _levels(self) -> list[tuple[int, int, int]]:
        """Return (level number, table count, size rounded to MiB) for each level that is in use."""
        # The property `leveldb.sstables` is avoided, because it prints two whole keys per table and blocks all reads
        # and writes meanwhile.
        rows = re.findall(rb"^ *(\d) +(\d+) +(\d+) ", self.handle.get_property(b"leveldb.stats") or b"", re.MULTILINE)
        return [(int(level), int(table_count), int(mib)) for level, table_count, mib in rows]

    def size_bytes(self, suffix: str = "") -> int:
        """Return the total size of the database's files, or of those with this suffix."""
        total = 0
        for file in list(os.scandir(self.path)):
            try:
                total += file.stat().st_size if file.name.endswith(suffix) and _is_database_file(file.name) else 0
            except FileNotFoundError:
                # LevelDB's own thread removes tables after a compaction.
                continue
        return total

    def close(self) -> None:
        """Close the handle; does nothing after a failed write. No other thread may be using it."""
        if self._failure is None:
            self.handle.close()
            _open_paths.discard(self.path.resolve())


def verified_records(
    source: leveldb.DB, start: bytes, stop: bytes | None, *, reverse: bool = False, fill_cache: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate over the records in [start, stop) as they are at this call. A damaged block raises `leveldb.Error`.

    This uses a raw iterator, because plyvel's ordinary iterator ends without an error if no readable record follows a
    damaged block.
    """
    cursor = source.raw_iterator(verify_checksums=True, fill_cache=fill_cache)
    return _backwards(cursor, start, stop) if reverse else _forwards(cursor, start, stop)


def _forwards(cursor: leveldb.RawIterator, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    cursor.seek(start)
    while cursor.valid():
        key = cursor.key()
        if stop is not None and key >= stop:
            return
        yield key, cursor.value()
        cursor.next()


def seek_before(cursor: leveldb.RawIterator, stop: bytes | None) -> None:
    """Move the cursor to the last key before `stop`, or to the last key of the database if `stop` is None."""
    if stop is not None:
        cursor.seek(stop)
    if stop is not None and cursor.valid():
        cursor.prev()
    else:
        cursor.seek_to_last()


def _backwards(cursor: leveldb.RawIterator, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
    seek_before(cursor, stop)
    while cursor.valid() and (key := cursor.key()) >= start:
        yield key, cursor.value()
        cursor.prev()


def has_database(path: Path) -> bool:
    """Return whether LevelDB has finished creating a database in `path`.

    The creation is unfinished while the file CURRENT names MANIFEST-000001. LevelDB never syncs that first manifest,
    and replaces it before it accepts the first write.
    """
    try:
        return (path / "CURRENT").read_bytes() != b"MANIFEST-000001\n"
    except OSError:
        return (path / "CURRENT").exists()


def is_locked(path: Path) -> bool:
    """Return whether the LevelDB in `path` is open in any process. If so, its files must not be changed."""
    # Check this process first: opening and closing the lock file would release this process's lock.
    if path.resolve() in _open_paths:
        return True
    try:
        with (path / "LOCK").open("r+b") as file:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError, PermissionError:
        # Only `BlockingIOError` and `PermissionError` count as a held lock. Returning True for other errors would make
        # callers skip their repairs of a database that may not be in use.
        return True
    return False


def error_text(error: BaseException) -> str:
    """Return an error's message as a string that may be logged. The LevelDB binding provides messages as bytes."""
    if isinstance(error, leveldb.Error) and error.args and isinstance(error.args[0], bytes):
        text = error.args[0].decode("utf-8", "replace")
    else:
        text = str(error) or type(error).__name__
    # "Corrupted key" is the only LevelDB error that quotes a key, and keys must not be logged.
    return "Corruption: corrupted key" if "Corruption: corrupted key for " in text else text


def _database_files(path: Path) -> Iterator[Path]:
    """Yield the files that show that `path` has held data: tables, later manifests, and logs that are not empty."""
    for file in path.iterdir() if path.is_dir() else ():
        # An interrupted creation leaves these manifests, so they do not show that there was data.
        if file.name in ("MANIFEST-000001", "MANIFEST-000002"):
            continue
        is_log = re.fullmatch(r"\d+\.log", file.name)
        if re.fullmatch(r"\d+\.(ldb|sst)|MANIFEST-\d+", file.name) or (is_log and file.stat().st_size > 0):
            yield file


def explain_open_failure(path: Path, error: BaseException) -> Exception:
    """Return the `StoreUnusable` with the right advice for an error in opening the database in `path`."""
    text = error_text(error)
    if "LOCK" in text and ("already held" in text or "temporarily unavailable" in text):
        return StoreLocked(path, "open in another process", "stop that process, or give this node its own --data-dir")
    if isinstance(error, leveldb.CorruptionError):
        return StoreDamaged(_file_named_in(path, text), text, DAMAGED_STORE_ADVICE)
    if "does not match existing comparator" in text or "exists (error_if_exists is true)" in text:
        return StoreForeign(path, text, "point --data-dir at the node's own directory")
    if "No space left" in text:
        return StoreDamaged(path, text, "free some space on this disk and start the node again")
    if "Read-only" in text:
        return StoreDamaged(path, text, READ_ONLY_ADVICE)
    if "Permission denied" in text:
        return StoreDamaged(path, text, "give the node's user read and write access to this directory")
    if has_other_cause(text):
        return StoreDamaged(path, text, OTHER_CAUSE_ADVICE)
    # Opening a database also writes to it, so an I/O error counts as damage only if a file cannot be read.
    if quotes_io_error(text):
        file = find_unreadable_file(path)
        return StoreDamaged(file, text, DAMAGED_STORE_ADVICE) if file else DiskFailed(path, text, FAILING_DISK_ADVICE)
    return StoreDamaged(_file_named_in(path, text), text, DAMAGED_STORE_ADVICE)


def _file_named_in(path: Path, text: str) -> Path:
    """Return the file that LevelDB's message names, or the database's directory."""
    match = re.search(r"(\d{6,}\.(?:log|ldb|sst)|MANIFEST-\d+|CURRENT)", text)
    return path / match.group(1) if match else path
