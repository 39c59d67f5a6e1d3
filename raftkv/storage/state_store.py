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
import os
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import itemgetter
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.common.node_files import DATABASE
from raftkv.common.own_files import remove_claimed_folder
from raftkv.storage.checksum import crc32c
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
from raftkv.storage.leveldb.missing_tables import confirm_miss
from raftkv.storage.leveldb.split_keys import protect_split_keys
from raftkv.storage.log.keys import CRC_RESIDUE
from raftkv.storage.recent_writes import RecentWrites
from raftkv.storage.state_damage import StateDamage, has_compaction_met_damage
from raftkv.storage.state_view import StateView

STATE_OPTIONS = EngineOptions(
    # The write buffer is twice LevelDB's default, which halves the number of flushes and compactions. This makes a put
    # 7% cheaper and costs 5 MB of memory per node.
    write_buffer_bytes=8 << 20,
    cache_bytes=4 << 20,
    # Each open file is a table of 2 MiB.
    open_files_max=80,
    # Turning compression off halves the cost of a put, and the state is small enough for any disk.
    compression=None,
    # The block size is a compromise: a read verifies a whole block, but a LevelDB compaction needs one call to write
    # each block.
    block_bytes=8 << 10,
    bloom_filter_bits=10,
)
_COMPACTION_FAULT = "a LevelDB compaction found a damaged table"
_BEFORE_EVERY_KEY = b"\0"
"""An unused key that each write also deletes while `StateStore.compact` runs.

There can be gaps between the key ranges of a manual compaction's input tables. LevelDB may flush a memtable into such a
gap, where the new table overlaps the compaction's output and hides keys. This key sorts before all others, so a
memtable that contains it fits in no gap.
"""


class HeldTables:
    """Tables that LevelDB must not remove yet, even after merging them."""

    def __init__(self, version: Version, iterator: leveldb.RawIterator, on_close: Callable[[], None]) -> None:
        self.version = version
        # An open iterator pins the tables.
        self._iterator: leveldb.RawIterator | None = iterator
        # This callback is called once, when the tables are released.
        self._on_close = on_close

    def close(self) -> None:
        """Let LevelDB remove the tables. Repeated calls do nothing."""
        if self._iterator is not None:
            self._iterator.close()
            self._iterator = None
            self._on_close()


class StateStore:
    """A `raftkv.state.store.KeyValueStore` on disk."""

    def __init__(self, engine: Engine, handle: leveldb.DB) -> None:
        # The LevelDB wrapper, which rejects all writes after a failed write.
        self._engine = engine
        self._handle = handle
        self.path = engine.path
        self.damage = StateDamage(engine.path)
        # This lock keeps `sync` from running during `compact`. While `compact` runs, there can be an empty log file
        # that is followed by a newer log. After a crash, `open` would mistake the empty file for lost writes and
        # discard the newer log. A `sync` at that time would wrongly report the writes in the newer log as durable.
        self._maintenance_lock = threading.Lock()
        # This is True while `compact` runs. Each write then also deletes `_BEFORE_EVERY_KEY`.
        self._is_rewriting = False
        # This is True once the state is closed or replaced. `sync` and `compact` then do nothing.
        self._retired = False
        # The ids of the open readers. A reader is a `StateView` or a `HeldTables`.
        self._readers: set[int] = set()
        self._readers_changed = threading.Condition()
        # The number of readers that have ever been opened. This is also the id of the newest reader.
        self._reader_count = 0
        # The id of the newest open reader, or 0 if no reader is open.
        self._newest_open_reader = 0
        self._recent_writes = RecentWrites()
        # This lock keeps `view` from running after a write has been recorded in `_recent_writes` and before it reaches
        # LevelDB.
        self._write_lock = threading.Lock()
        self.has_closed_reader = False
        """Whether a view or a `HeldTables` has been closed since the last `forget_closed_readers`. If so, there may be
        obsolete tables for `remove_replaced` to delete.
        """
        self.has_closed_oldest_reader = False
        """Whether the oldest open reader (a view or a `HeldTables`) has been closed since the last
        `forget_closed_readers`. Closing a newer reader frees little, because an older reader still keeps most of its
        tables.
        """
        self.repaired: str | None = None
        """A description of the writes that `open` discarded after a power loss, or None. Raft replays those writes."""

    @classmethod
    def open(
        cls,
        path: Path,
        *,
        create: bool,
        options: EngineOptions | None = None,
        extra_tables: int = 0,
        before_loss: Callable[[], None] = lambda: None,
    ) -> StateStore:
        """Open the state in the directory `path`. After a power loss, discard any writes that follow a lost write.

        Opening also keeps deleted keys from coming back in a database that an earlier release wrote; see `split_keys`.

        Args:
            path: the state's directory.
            create: create a new state if there is none.
            options: LevelDB's settings; `STATE_OPTIONS` by default.
            extra_tables: how many more tables may be open than `options` allows.
            before_loss: called before any write is discarded.
        Raises:
            StoreMissing: there is no database, and `create` is false.
            StoreLocked: the database is already open.
            StoreForeign: `path` is not a directory, or the database belongs to another program.
            StoreDamaged: the database cannot be opened.
            CorruptRecord: the stored data is corrupt.
        """
        repaired = None
        is_damaged = has_compaction_met_damage(path)
        try:
            if has_database(path) and not is_locked(path):
                repair_manifest(path)
                repaired = repair_unsynced_tail(path, before_loss)
                protect_split_keys(path)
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
        store = cls(engine, engine.handle)
        store.repaired = repaired
        if is_damaged:
            store.damage.fault = _COMPACTION_FAULT
        return store

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None.

        Raises:
            CorruptRecord: the stored data is corrupt.
        """
        try:
            # Verify LevelDB's block checksums too. A record's own checksum cannot show that damage hides a newer
            # version of the key.
            value = self._handle.get(key, verify_checksums=True)
            if value is None and (value := confirm_miss(self._handle, key)) is None:
                return None
        except leveldb.Error as error:
            raise self.damage.found(key, error_text(error)) from error
        if crc32c(key + value) != CRC_RESIDUE:
            raise self.damage.found(key, "checksum does not match")
        return value[:-4]

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the current state like `StateView.iterate`. The iterator does not see later writes."""
        # This must not be a generator function. LevelDB's iterator has to be created now, or it would see writes made
        # between this call and the first `next`.
        try:
            pairs = verified_records(self._handle, start, stop, reverse=reverse, fill_cache=True)
        except leveldb.Error as error:
            # Creating the iterator fails if a table cannot be opened.
            raise self.damage.found(start, error_text(error)) from error
        return _verify_checksums(pairs, self.damage, start)

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
        """Write all puts and deletes as one atomic batch, without a sync. No key may be in both.

        Raises:
            NodeFatal: this write or an earlier write failed, so the node must stop.
        """
        with self._write_lock:
            if (newest := self._newest_open_reader) > self._recent_writes.forgotten_view:
                puts = list(puts)
                deletes = list(deletes)
                self._recent_writes.add_all(chain(map(itemgetter(0), puts), deletes), newest)
            batch = self._engine.batch(sync=False)
            put = batch.put
            for key, value in puts:
                # Append the checksum. One CRC call on `key + value` is faster than a call for each of them.
                put(key, value + crc32c(key + value).to_bytes(4, "little"))
            for key in deletes:
                batch.delete(key)
            if self._is_rewriting:
                batch.delete(_BEFORE_EVERY_KEY)
            self._engine.write(batch, sync=False)

    def view(self) -> StateView:
        """Return a consistent view of the current state, which other threads may read concurrently with writes.

        Raises:
            CorruptRecord: a table cannot be opened.
        """
        with self._write_lock:
            try:
                cursor = self._handle.raw_iterator(verify_checksums=True, fill_cache=False)
            except leveldb.Error as error:
                raise self.damage.found(b"", error_text(error)) from error
            return StateView(
                self._engine, self.damage, cursor, self._add_reader(), self._recent_writes, self._reader_closed
            )

    def hold_tables(self) -> HeldTables:
        """Keep the current tables on disk until the returned object is closed. `retire` also waits until then.

        Raises:
            OSError: the manifest cannot be found.
        """
        # Retry if LevelDB's background thread changes the tables between the two calls of `version`.
        while True:
            version = self._engine.version()
            with contextlib.ExitStack() as stack:
                try:
                    iterator = stack.enter_context(contextlib.closing(self._handle.raw_iterator()))
                except leveldb.Error as error:
                    # Creating the iterator fails if a table cannot be opened.
                    raise self.damage.found(b"", error_text(error)) from error
                if version == self._engine.version():
                    stack.pop_all()
                    break
        return HeldTables(version, iterator, partial(self._reader_closed, self._add_reader()))

    def sync(self) -> None:
        """Make all earlier writes durable. Blocks only the calling thread.

        Raises:
            SyncFailed: the file system has reported a failure. The store accepts no more writes.
        """
        with self._maintenance_lock:
            if not self._retired:
                self._sync()

    def next_part(self, start: bytes, bytes_max: int) -> tuple[bytes, int]:
        """Return the end of the next key range for `compact`, and the free space that compacting the range needs.

        The range begins at `start` and takes about `bytes_max` on disk. The first range starts at b"", and the last
        range ends at `AFTER_EVERY_KEY`. Like `compact`, this call blocks the calling thread and `sync`.
        """
        with self._maintenance_lock:
            if self._retired:
                return AFTER_EVERY_KEY, 0
            stop = self._engine.split_key(start, bytes_max)
            return stop, self._engine.compaction_bytes(start, stop)

    def compact(self, start: bytes = b"", stop: bytes = AFTER_EVERY_KEY) -> None:
        """Reclaim the disk space of obsolete records in a key range from `next_part`, or in the whole database.

        This blocks the calling thread and `sync`, but not reads and writes.

        Raises:
            CorruptState: the state is damaged. After a compaction that meets damage, LevelDB accepts no writes.
        """
        if self.damage.fault:
            raise self.damage.found(b"", self.damage.fault)
        with self._maintenance_lock:
            if not self._retired:
                with self._write_lock:
                    self._is_rewriting = True
                try:
                    # This is a LevelDB compaction that includes the last level.
                    self._engine.rewrite(start, stop)
                finally:
                    self._is_rewriting = False
                # LevelDB returns no status from a compaction, so look for an error in its file LOG.
                if has_compaction_met_damage(self.path):
                    raise self.damage.found(start, _COMPACTION_FAULT)

    def prefix_compaction_bytes(self, prefixes: Iterable[bytes]) -> int:
        """Return the free space that `compact_prefixes` needs."""
        return max(self._engine.compaction_bytes(prefix, prefix + AFTER_EVERY_KEY) for prefix in prefixes)

    def compact_prefixes(self, prefixes: Iterable[bytes]) -> None:
        """Compact the key range of each prefix, so that LevelDB drops its deleted keys. This blocks like `compact`."""
        for prefix in prefixes:
            with self._maintenance_lock:
                if self._retired or self.damage.fault:
                    return
                self._engine.compact(prefix, prefix + AFTER_EVERY_KEY)

    def remove_replaced(self) -> None:
        """Delete the obsolete tables that LevelDB kept for readers that are now closed. This blocks like `compact`."""
        with self._maintenance_lock:
            if not self._retired and self._engine.unused_bytes():
                # LevelDB looks for unused files only after a flush or a compaction. Compacting an empty range flushes.
                self._engine.compact(AFTER_EVERY_KEY, AFTER_EVERY_KEY + b"\0")

    def forget_closed_readers(self) -> None:
        """Reset `has_closed_reader` and `has_closed_oldest_reader`.

        Call this when the obsolete tables of all closed readers have been deleted, or are about to be.
        """
        with self._readers_changed:
            self.has_closed_reader = False
            self.has_closed_oldest_reader = False

    def retire(self) -> threading.Thread:
        """Close and delete this state as soon as all of its views are closed. This is for a state that was replaced.

        Do not use this object after the call. A `sync` or `compact` that another thread begins later does nothing.

        Returns:
            The thread that waits for the views.
        """
        self._retired = True
        self.damage.on_found = None
        thread = threading.Thread(target=self._remove, name="raftkv-retired-state", daemon=True)
        thread.start()
        return thread

    def size_bytes(self) -> int:
        """Return the total size of the state's files."""
        return self._engine.size_bytes()

    def replaced_bytes(self) -> int:
        """Return how much of `size_bytes` is in obsolete tables kept for readers, or in tables being written."""
        return self._engine.unused_bytes()

    def due_compaction_bytes(self) -> int:
        """Return the free space that LevelDB's automatic compactions may need for the data written so far."""
        return self._engine.recent_bytes()

    def flush_bytes(self) -> int:
        """Return the free space that `remove_replaced` needs to turn LevelDB's write-ahead logs into tables."""
        return self._engine.size_bytes(".log")

    @property
    def has_readers(self) -> bool:
        """Whether a view is open or tables are held, so that LevelDB cannot delete the tables that it replaces."""
        return bool(self._readers)

    def memtable_number(self) -> int:
        """Return the number of LevelDB's newest write-ahead log, which identifies the current memtable."""
        # Use `os.listdir`, because creating a `Path` for each of many files is slow.
        names = os.listdir(self.path)  # noqa: PTH208
        return max((int(name[:-4]) for name in names if name.endswith(".log") and name[:-4].isdecimal()), default=0)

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
        self.damage.on_found = None
        with self._maintenance_lock:
            self._engine.close()

    def _add_reader(self) -> int:
        with self._readers_changed:
            self._reader_count = number = self._reader_count + 1
            self._readers.add(number)
            # This assignment comes last, because the garbage collector may close a view at any point, which recomputes
            # the field from `_readers`.
            self._newest_open_reader = number
            return number

    def _reader_closed(self, number: int) -> None:
        with self._readers_changed:
            self.has_closed_reader = True
            if number == min(self._readers):
                self.has_closed_oldest_reader = True
            self._readers.remove(number)
            self._newest_open_reader = max(self._readers, default=0)
            if not self._readers:
                self._recent_writes.clear()
            self._readers_changed.notify_all()

    def _remove(self) -> None:
        with self._readers_changed:
            self._readers_changed.wait_for(lambda: not self._readers)
        with self._maintenance_lock:
            # plyvel holds the GIL while LevelDB finishes a background write, so a stalled disk stops every thread here.
            # A compaction would wait without the GIL, but it writes tables for which the disk's budget has no space.
            self._engine.close()
            # If any files remain, the next start removes them.
            remove_claimed_folder(self.path, DATABASE)

    def _sync(self) -> None:
        self._engine.raise_if_poisoned()
        try:
            for file in log_files(self.path):
                _sync_file(file)
            sync_directory(self.path)
        except OSError as error:
            # After `poison`, the engine rejects all further writes.
            raise self._engine.poison(error, sync=True) from error


def _sync_file(path: Path) -> None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        # LevelDB has deleted this write-ahead log, because a synced table has replaced it.
        return
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def _verify_checksums(
    pairs: Iterator[tuple[bytes, bytes]], damage: StateDamage, start: bytes
) -> Iterator[tuple[bytes, bytes]]:
    key = start
    try:
        for key, value in pairs:
            if crc32c(key + value) != CRC_RESIDUE:
                raise damage.found(key, "checksum does not match")
            yield key, value[:-4]
    except leveldb.Error as error:
        raise damage.found(key, error_text(error)) from error
