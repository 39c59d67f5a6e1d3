"""The state machine's key-value store in LevelDB. Batches are atomic but not synced; `sync` makes them durable.

After a power loss, the store has all writes made before the last sync, plus a prefix of the later ones.

LevelDB's own synced write is not enough to implement `sync`. LevelDB appends each batch to its newest `NNNNNN.log`.
When the memtable is full, LevelDB starts a new log and flushes the old memtable to a table in the background. Until
that table is synced, those writes are on disk only in the old log. A synced write would miss them, because it syncs
only the newest log.

`StateStore.sync` therefore syncs every log file, oldest first, and then the directory. A log that disappears during the
sync is safe to skip, because LevelDB has already synced the table and manifest that replace it. A log that appears
during the sync only holds later writes.

After a power loss, an older log may be truncated while a newer log is complete. LevelDB would replay both, leaving a
gap in the history. To prevent this, `StateStore.open` first discards all writes after the first missing or damaged
batch. Those writes cannot have been synced, because a sync would have covered the missing batch first. Every batch
includes the applied index, so the node can replay the discarded writes from the Raft log.

Assumptions about the file system: fsync makes a file's content and size durable, and reports a failure to do so; a
rename is atomic; after a sync of the directory, its names are durable. ext4, XFS and Btrfs do this with their default
options.

A *record* is a key with its value. Every value ends with a CRC32C of key and value. If a record is intact, the CRC32C
of its key and its whole value, including that checksum, is always `CRC_RESIDUE`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from raftkv.file_sync import sync_descriptor, sync_directory
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import CorruptRecord
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import (
    AFTER_EVERY_KEY,
    Engine,
    EngineOptions,
    error_text,
    explain_open_failure,
    has_database,
    is_locked,
    verified_records,
)
from raftkv.storage.leveldb.files import Version, log_files, repair_manifest, repair_unsynced_tail
from raftkv.storage.leveldb.key_filter import KeyFilter
from raftkv.storage.log.keys import CRC_RESIDUE

STATE_OPTIONS = EngineOptions(
    # Twice LevelDB's default, which halves the number of flushes and merges. This makes a put 7% cheaper and costs 5 MB
    # of memory per node.
    write_buffer_bytes=8 << 20,
    cache_bytes=4 << 20,
    open_files_max=80,  # tables of 2 MiB each
    compression=None,  # halves the cost of a put; the state is small enough for any disk
    block_bytes=8 << 10,  # a read verifies a whole block, and a merge writes each block with one call
    bloom_filter_bits=10,
)
READ_BATCH_SIZE = 200
COUNT_BATCH_SIZE = 1000
PAUSE_S = 0.0001
"""A `StateView` reader sleeps this long after each batch of records, to release the GIL.

A batch has READ_BATCH_SIZE records, or COUNT_BATCH_SIZE when counting, and takes about 0.2 ms. Without the pauses, the
event loop would wait 5 ms (Python's switch interval) whenever it needs the GIL, which would delay every client.
"""
FILTER_KEYS_AT_OPEN = 50_000
"""How many keys `open` loads into `KeyFilter`, an in-memory Bloom filter that is separate from LevelDB's filters.
Loading them takes up to 50 ms. `fill_filter` loads the remaining keys."""


class StateView:
    """The state as it was when the view was taken. Any thread may read it.

    Until the view is closed, LevelDB keeps replaced and deleted records on disk.
    """

    def __init__(self, path: Path, snapshot: leveldb.Snapshot, on_close: Callable[[], None]) -> None:
        self._path = path
        self._snapshot = snapshot
        self._on_close = on_close  # called once, when the view is closed
        self._is_open = True

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None.

        Raises:
            CorruptRecord: the stored data is corrupt.
        """
        return _get(self._snapshot, self._path, key)

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs with start <= key < stop in key order, descending if `reverse`.

        A `stop` of None is unbounded.
        """
        return _with_pauses(_iterate(self._snapshot, self._path, start, stop, reverse, fill_cache=False))

    def count(self, start: bytes, stop: bytes | None) -> int:
        """Return the number of pairs that `iterate` would yield.

        Raises:
            CorruptRecord: the stored data is corrupt.
        """
        total, last_key = 0, start
        try:
            keys = self._snapshot.iterator(
                start=start, stop=stop, include_value=False, verify_checksums=True, fill_cache=False
            )
            while batch := list(itertools.islice(keys, COUNT_BATCH_SIZE)):
                total, last_key = total + len(batch), batch[-1]
                if len(batch) == COUNT_BATCH_SIZE:
                    time.sleep(PAUSE_S)
            # This iterator is the faster one, but it hides an error in its last step. So repeat that step.
            list(verified_records(self._snapshot, last_key, stop, fill_cache=False))
        except leveldb.Error as error:
            raise CorruptRecord(self._path, start, f"a record at or after it: {error_text(error)}") from error
        return total

    def close(self) -> None:
        """Release the view. Repeated calls do nothing."""
        if self._is_open:
            self._is_open = False
            self._snapshot.close()
            self._on_close()

    __del__ = close  # several readers may share a view


class HeldTables:
    """Tables that LevelDB must not remove yet, even after merging them."""

    def __init__(self, version: Version, iterator: leveldb.RawIterator, on_close: Callable[[], None]) -> None:
        self.version = version
        self._iterator: leveldb.RawIterator | None = iterator  # an open iterator pins the tables
        self._on_close = on_close  # called once, when the tables are released

    def close(self) -> None:
        """Let LevelDB remove the tables. Repeated calls do nothing."""
        if self._iterator is not None:
            self._iterator.close()
            self._iterator = None
            self._on_close()


class StateStore:
    """A `raftkv.state.store.KeyValueStore` on disk."""

    def __init__(self, engine: Engine, handle: leveldb.DB, filter_prefix: bytes) -> None:
        self._engine = engine  # the LevelDB wrapper, which rejects all writes after a failed write
        self._handle = handle
        self._filter_prefix = filter_prefix  # the Bloom filter covers the keys with this first byte; empty if disabled
        self._filter = KeyFilter(_keys(engine, filter_prefix) if filter_prefix else iter(()))
        self._may_have = self._filter.may_have
        self.path = engine.path
        # This lock keeps `sync` from running during `compact`. While `compact` runs, there can be an empty log file
        # that is followed by a newer log. After a crash, `open` would mistake the empty file for lost writes and
        # discard the newer log. A `sync` at that time would wrongly report the writes in the newer log as durable.
        self._maintenance_lock = threading.Lock()
        self._retired = False  # True once the state is closed or replaced: `sync` and `compact` do nothing then
        self._open_view_count = 0  # open `StateView`s and `HeldTables`; `retire` waits for them
        self._views_changed = threading.Condition()
        self.repaired: str | None = None
        """A description of the writes that `open` discarded after a power loss, or None. Raft replays those writes."""

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        create: bool,
        filter_prefix: bytes = b"",
        options: EngineOptions | None = None,
        extra_tables: int = 0,
    ) -> StateStore:
        """Open the state in the directory `path`. After a power loss, discard any writes that follow a lost write.

        Args:
            path: the state's directory.
            create: create a new state if there is none.
            filter_prefix: a one-byte prefix of the keys to track in a Bloom filter. Choose keys that are often
                looked up before they exist. An empty prefix disables the filter.
            options: LevelDB's settings; `STATE_OPTIONS` by default.
            extra_tables: how many more tables may be open than `options` allows.
        Raises:
            StoreMissing: there is no database, and `create` is false.
            StoreLocked: the database is already open.
            StoreForeign: `path` is not a directory, or the database belongs to another program.
            StoreDamaged: the database cannot be opened.
            CorruptRecord: the stored data is corrupt.
        """
        repaired = None
        try:
            if has_database(path) and not is_locked(path):
                repair_manifest(path)
                repaired = repair_unsynced_tail(path)
        except OSError as error:
            raise explain_open_failure(path, error) from error
        options = options or STATE_OPTIONS
        options = replace(options, open_files_max=options.open_files_max + extra_tables)
        engine = Engine.open(path, options, create=create)
        try:
            sync_directory(path)
            sync_directory(path.parent)
        except OSError as error:
            engine.close()
            raise explain_open_failure(path, error) from error
        store = cls(engine, engine.handle, filter_prefix)
        store.repaired = repaired
        try:
            store.fill_filter(FILTER_KEYS_AT_OPEN)
        except BaseException:
            engine.close()
            raise
        return store

    @property
    def filter_incomplete(self) -> bool:
        """Whether the filter still lacks some keys. Until it has all of them, every lookup reads the database."""
        return bool(self._filter_prefix) and not self._filter.complete

    def fill_filter(self, budget: int) -> bool:
        """Add the next `budget` keys to the filter, and return whether there are more.

        Raises:
            CorruptRecord: the stored data is corrupt.
        """
        return self.filter_incomplete and self._filter.step(budget)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None.

        Raises:
            CorruptRecord: the stored data is corrupt.
        """
        if key[:1] == self._filter_prefix and not self._may_have(key):
            return None
        return _get(self._handle, self.path, key)

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the current state like `StateView.iterate`. The iterator does not see later writes."""
        if start and start[:1] == self._filter_prefix and not self._filter.may_have_range(start, stop):
            return iter(())
        return _iterate(self._handle, self.path, start, stop, reverse, fill_cache=True)

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
        """Write all puts and deletes as one atomic batch, without a sync. No key may be in both.

        Raises:
            NodeFatal: this write or an earlier write failed, so the node must stop.
        """
        batch = self._engine.batch(sync=False)
        put = batch.put
        filter_prefix = self._filter_prefix
        filter_keys = []
        for key, value in puts:
            # Append the checksum. One CRC call on `key + value` is faster than a call for each of them.
            put(key, value + crc32c(key + value).to_bytes(4, "little"))
            if key[:1] == filter_prefix:
                filter_keys.append(key)
        self._filter.add_all(filter_keys)
        for key in deletes:
            batch.delete(key)
        self._engine.write(batch, sync=False)

    def view(self) -> StateView:
        """Return a consistent view of the current state, which another thread may read concurrently with writes."""
        with self._views_changed:
            self._open_view_count += 1
        return StateView(self.path, self._engine.view(), self._view_closed)

    def hold_tables(self) -> HeldTables:
        """Keep the current tables on disk until the returned object is closed. Even `retire` waits for that.

        Raises:
            OSError: the manifest cannot be found.
        """
        while True:  # retry if LevelDB's background thread changes the tables in between
            version = self._engine.version()
            with contextlib.ExitStack() as stack:
                try:
                    iterator = stack.enter_context(contextlib.closing(self._handle.raw_iterator()))
                except leveldb.Error as error:  # a table cannot be opened
                    raise CorruptRecord(self.path, b"", error_text(error)) from error
                if version == self._engine.version():
                    stack.pop_all()
                    break
        with self._views_changed:
            self._open_view_count += 1
        return HeldTables(version, iterator, self._view_closed)

    def sync(self) -> None:
        """Make all earlier writes durable. Blocks only the calling thread.

        Raises:
            SyncFailed: the file system has reported a failure. The store accepts no more writes.
        """
        with self._maintenance_lock:
            if not self._retired:
                self._sync()

    def next_part(self, start: bytes, bytes_max: int) -> tuple[bytes, int]:
        """Return the end of a range of about `bytes_max` for `compact`, and the free space that compacting it needs.

        The first range starts at b"", and the last one ends at `AFTER_EVERY_KEY`. This blocks like `compact`.
        """
        with self._maintenance_lock:
            if self._retired:
                return AFTER_EVERY_KEY, 0
            stop = self._engine.split_key(start, bytes_max)
            return stop, self._engine.merge_bytes(start, stop)

    def compact(self, start: bytes = b"", stop: bytes = AFTER_EVERY_KEY) -> None:
        """Reclaim the disk space of a range from `next_part`, or of everything.

        This blocks the calling thread and `sync`, but not reads and writes.
        """
        with self._maintenance_lock:
            if not self._retired:
                self._engine.rewrite(start, stop)  # a LevelDB compaction that includes the last level

    def prefix_merge_bytes(self, prefixes: Iterable[bytes]) -> int:
        """Return the free space that `compact_prefixes` needs."""
        return max(self._engine.merge_bytes(prefix, prefix + AFTER_EVERY_KEY) for prefix in prefixes)

    def compact_prefixes(self, prefixes: Iterable[bytes]) -> None:
        """Drop the deleted keys that begin with one of `prefixes`. This blocks like `compact`."""
        for prefix in prefixes:
            with self._maintenance_lock:
                if self._retired:
                    return
                self._engine.compact(prefix, prefix + AFTER_EVERY_KEY)

    def remove_replaced(self) -> None:
        """Delete the tables that were replaced while they were held. This blocks like `compact`."""
        with self._maintenance_lock:
            if not self._retired and self._engine.has_unused_tables():
                # LevelDB looks for unused files only after a flush or a merge. Compacting an empty range flushes.
                self._engine.compact(AFTER_EVERY_KEY, AFTER_EVERY_KEY + b"\0")

    def retire(self) -> threading.Thread:
        """Close and delete this state as soon as all of its views are closed. This is for a state that was replaced.

        Do not use this object after the call. A `sync` or `compact` that another thread begins later does nothing.

        Returns:
            The thread that waits for the views.
        """
        self._retired = True
        thread = threading.Thread(target=self._remove, name="raftkv-retired-state", daemon=True)
        thread.start()
        return thread

    def size_bytes(self) -> int:
        """Return the total size of the state's files."""
        return self._engine.size_bytes()

    @property
    def has_readers(self) -> bool:
        """Whether a view is open, for which LevelDB may have to keep deleted records."""
        return self._open_view_count > 0

    @property
    def poisoned(self) -> bool:
        """Whether a write has failed."""
        return self._engine.poisoned

    def close(self) -> None:
        """Close the state without a sync.

        After a failed write, the database is left open on purpose, because closing it would flush its buffers.

        This waits for a running `sync` or `compact`. No other method may be running in another thread.
        """
        self._retired = True
        with self._maintenance_lock:
            self._engine.close()

    def _view_closed(self) -> None:
        with self._views_changed:
            self._open_view_count -= 1
            self._views_changed.notify_all()

    def _remove(self) -> None:
        with self._views_changed:
            self._views_changed.wait_for(lambda: not self._open_view_count)
        with self._maintenance_lock:
            self._engine.close()
            shutil.rmtree(self.path, ignore_errors=True)  # leftovers are removed at the next start

    def _sync(self) -> None:
        self._engine.raise_if_poisoned()
        try:
            for file in log_files(self.path):
                _sync_file(file)
            sync_directory(self.path)
        except OSError as error:
            raise self._engine.poison(error, sync=True) from error  # the engine rejects all further writes


def _sync_file(path: Path) -> None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return  # a synced table has replaced this log
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def _get(source: leveldb.DB | leveldb.Snapshot, path: Path, key: bytes) -> bytes | None:
    try:
        value = source.get(key, verify_checksums=True)  # a record's own checksum cannot show that a newer one is hidden
    except leveldb.Error as error:
        raise CorruptRecord(path, key, error_text(error)) from error
    if value is None:
        return None
    if crc32c(key + value) != CRC_RESIDUE:
        raise CorruptRecord(path, key, "checksum does not match")
    return value[:-4]


def _keys(engine: Engine, first_byte: bytes) -> Iterator[bytes]:
    """Yield the keys that begin with `first_byte`. Keys written after the iteration starts are not included."""
    key = first_byte
    try:
        for key, _ in engine.iterate(first_byte, bytes((first_byte[0] + 1,)), fill_cache=False):
            yield key
    except leveldb.Error as error:
        raise CorruptRecord(engine.path, key, f"the record at or after it: {error_text(error)}") from error


def _with_pauses(pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
    """Let other threads run after every READ_BATCH_SIZE pairs."""
    pairs_until_pause = READ_BATCH_SIZE
    for pair in pairs:
        yield pair
        pairs_until_pause -= 1
        if not pairs_until_pause:
            pairs_until_pause = READ_BATCH_SIZE
            time.sleep(PAUSE_S)


def _iterate(
    source: leveldb.DB | leveldb.Snapshot,
    path: Path,
    start: bytes,
    stop: bytes | None,
    reverse: bool,
    *,
    fill_cache: bool,
) -> Iterator[tuple[bytes, bytes]]:
    # This must not be a generator function. LevelDB's iterator has to be created now, or it would see writes made
    # between this call and the first `next`.
    try:
        pairs = verified_records(source, start, stop, reverse=reverse, fill_cache=fill_cache)
    except leveldb.Error as error:  # a table cannot be opened
        raise CorruptRecord(path, start, error_text(error)) from error
    return _verify_checksums(pairs, path, start)


def _verify_checksums(pairs: Iterator[tuple[bytes, bytes]], path: Path, start: bytes) -> Iterator[tuple[bytes, bytes]]:
    key = start
    try:
        for key, value in pairs:
            if crc32c(key + value) != CRC_RESIDUE:
                raise CorruptRecord(path, key, "checksum does not match")
            yield key, value[:-4]
    except leveldb.Error as error:
        raise CorruptRecord(path, key, f"the record at or after it: {error_text(error)}") from error
