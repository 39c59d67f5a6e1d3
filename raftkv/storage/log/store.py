"""The Raft log on disk, stored in LevelDB.

Besides the entries, the log holds the identity of its node and cluster, the hard state, the end of the compacted
prefix, and the name of the *state directory*. That directory holds the state machine's database.

The hard state, any truncation and the new entries are written as one atomic batch, so a crash never leaves a partial
update. Each batch includes a *tail*, a record of the batch's number, the hard state, and the index and term of the
log's last entry. The tail's key sorts directly after that entry's key. A separate file, the *watermark*, holds the
number of the last synced batch.

`LogStore.open` reads the whole log. It verifies each entry's checksum, index and predecessor term. It then checks the
last entry against the tail, and the tail against the watermark. If a check fails, the log is not opened. Acknowledged
data is never discarded to make a check pass.

One thread writes (`append`, `compact`, `install`), and any thread may read. A reader that races with a compaction gets
the exception `Compacted`, and never sees a gap.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.raft.types import (
    TERM_STARTS_MAX,
    Compacted,
    ConfState,
    Entry,
    EntryMark,
    HardState,
    SnapshotMeta,
    TermStart,
)
from raftkv.storage.errors import CorruptRecord, NodeFatal
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import Engine, EngineOptions, error_text, explain_open_failure
from raftkv.storage.log import keys
from raftkv.storage.log import opening as log_opening
from raftkv.storage.log.keys import BadRecord, Identity, Tail
from raftkv.storage.log.opening import LoadedLog, append_verified_entry
from raftkv.storage.log_marker import LogMarker
from raftkv.storage.watermark import Watermark

# Blocks are large, because the log is read sequentially. Compression would slow down puts.
LOG_OPTIONS = EngineOptions(
    write_buffer_bytes=4 << 20, cache_bytes=1 << 20, open_files_max=32, compression=None, block_bytes=64 << 10
)

RECLAIM_STEP_BYTES = 16 << 20
"""The approximate limit on the disk space that one call of `reclaim_space` frees."""

# The number of compacted entries that are deleted in one batch, so that no batch gets large.
_PURGE_CHUNK = 16_384


class LogStore:
    """The durable log of one node. Implements `raftkv.raft.types.LogReader`."""

    def __init__(
        self,
        engine: Engine,
        watermark: Watermark,
        identity: Identity,
        loaded: LoadedLog,
        repaired: str | None,
    ) -> None:
        # The cluster and node that own the log, and its format version.
        self.identity = identity
        self.boot_count = loaded.boot_count + 1
        """How many times this log has been opened, including this time. No two runs of the node get the same number."""
        self.repaired = repaired
        """A description of the torn last write that `open` discarded, or None if no repair was needed."""
        self.lineage = loaded.lineage
        """The encoded cluster lineage that `save_lineage` has last stored, or b"" if none was ever stored."""
        self.term_starts = loaded.term_starts
        """The index, term and checksum of the first entry of each of the latest terms in the compacted prefix."""
        self.batch_at_open = loaded.tail.batch
        """The number of the last write batch that the log had when it was opened."""
        self.path = engine.path
        self._engine = engine
        self._watermark = watermark
        self._marker: LogMarker | None = None
        # The hard state and the position of the log's last entry, as of the last write batch.
        self._tail = loaded.tail
        # The index, term and conf state at the end of the compacted prefix.
        self._meta = loaded.meta
        self._state_name = loaded.state_name
        # This is not a log position, but a cache of the newest entries and of every entry's term.
        self._index = loaded.index
        self._directory_sync = _DirectorySync(engine.path)
        # The last index whose disk space `reclaim_space` has freed.
        self._reclaimed_index = 0

    @classmethod
    def open(cls, path: Path, identity: Identity, *, create: bool) -> LogStore:
        """Open the log in the directory `path` and verify all of it.

        Args:
            path: the log's directory; the watermark is beside it.
            identity: the node whose log it must be.
            create: create the log if there is none.
        Raises:
            StoreMissing: there is no log, and `create` is false.
            StoreLocked: the log is already open, in another process or in this one.
            StoreForeign: the log belongs to another node.
            StoreFormatUnknown: this version does not know the log's format.
            StoreDamaged: the log is corrupt.
        """
        if create:
            path.parent.mkdir(parents=True, exist_ok=True)
        repaired = log_opening.discard_torn_write(path, identity)
        engine = Engine.open(path, LOG_OPTIONS, create=create)
        watermark: Watermark | None = None
        try:
            # LevelDB does not sync the directory after it renames the file CURRENT into place.
            sync_directory(path)
            stored_identity = log_opening.check_identity(engine, identity, create=create)
            watermark = log_opening.open_watermark(path, identity, new=stored_identity is None)
            if stored_identity is None:
                stored_identity = log_opening.write_empty_log(engine, identity)
            store = cls(engine, watermark, stored_identity, log_opening.load(engine, watermark), repaired)
            store._save_boot_count()
        except (leveldb.Error, BadRecord) as error:
            log_opening.close_after_failure(engine, watermark)
            raise explain_open_failure(path, error) from error
        except BaseException:
            log_opening.close_after_failure(engine, watermark)
            raise
        return store

    # Reading: by any thread.

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state, and the conf state (the membership) at `snapshot().index`."""
        return self.hard_state, self._meta.conf

    def first_index(self) -> int:
        """Return the first index that is not compacted."""
        return self._index.first

    def last_index(self) -> int:
        """Return the index of the last entry, or the end of the compacted prefix if there is none."""
        return self._index.last

    def term(self, index: int) -> int:
        """Return the term of an entry, or of the last compacted one. Needs no disk access.

        Raises:
            LookupError: the log does not have the entry (`Compacted`, or not yet written).
        """
        return self._index.term(index)

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        """Return the entries in [low, high), up to `bytes_max` of data.

        The first entry is returned even if it is larger.

        Raises:
            LookupError: the log does not have `low` (`Compacted`, or not yet written).
            CorruptRecord: the stored data is corrupt.
        """
        if high <= low:
            return []
        # Get the part of the range that is in memory.
        cached_start, cached_entries = self._index.recent(low, high)
        if cached_start > low:
            result, bytes_left = self._read(low, cached_start, bytes_max)
            if bytes_left < 0:
                return result
        else:
            result = []
            bytes_left = bytes_max
        for entry in cached_entries:
            bytes_left -= len(entry.data)
            if bytes_left < 0 and result:
                break
            result.append(entry)
        return result

    def snapshot(self) -> SnapshotMeta:
        """Return the end of the compacted prefix.

        If nothing is compacted, this is index 0 with the initial conf state.
        """
        return self._meta

    @property
    def hard_state(self) -> HardState:
        """The hard state as last written."""
        tail = self._tail
        return HardState(tail.term, tail.vote, tail.commit)

    @property
    def state_name(self) -> str:
        """Name of the directory that holds the state machine's current data."""
        return self._state_name

    def size_bytes(self) -> int:
        """Return the size of the log on disk."""
        return self._engine.size_bytes()

    @property
    def poisoned(self) -> bool:
        """Whether a write has failed, after which all further writes are rejected."""
        return self._engine.poisoned

    # Writing: by one thread only.

    def start_marking(self) -> None:
        """Start keeping the number of a recent durable batch in a `LogMarker` file beside the log.

        This replaces the old markers, so the caller must first check them for a rollback of the data directory.
        """
        self._marker = LogMarker(self.path.parent, self._tail.batch)

    def bootstrap(self, conf: ConfState) -> None:
        """Record the conf state with which an empty log begins. Allowed only before the first entry."""
        assert self._tail.last_index == 0, "only an empty log can be bootstrapped"
        meta = SnapshotMeta(index=0, term=0, conf=conf)
        batch = self._engine.batch(sync=True)
        self._put_meta(batch, meta)
        self._write_batch(batch, self._tail)
        self._meta = meta

    def save_lineage(self, lineage: bytes) -> None:
        """Durably store the encoded cluster lineage to which the log's entries belong."""
        batch = self._engine.batch(sync=True)
        batch.put(keys.KEY_LINEAGE, keys.append_checksum(keys.KEY_LINEAGE, lineage))
        self._write_batch(batch, self._tail)
        self.lineage = lineage

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        """Durably replace `term_starts` with the term starts that came with a snapshot."""
        self.term_starts = list(starts)
        batch = self._engine.batch(sync=True)
        batch.put(keys.KEY_TERM_STARTS, keys.encode_term_starts(starts))
        self._write_batch(batch, self._tail)

    def needs_format_for(self, conf: ConfState) -> bool:
        """Return whether storing `conf` requires a newer format version than the log has."""
        return keys.format_for(conf) > self.identity.format_version

    def use_format_for(self, conf: ConfState) -> None:
        """Upgrade the log's format version if `conf` requires it."""
        if self.needs_format_for(conf):
            batch = self._engine.batch(sync=True)
            self._put_format(batch, conf)
            self._write_batch(batch, self._tail)

    def _put_format(self, batch: leveldb.WriteBatch, conf: ConfState) -> None:
        version = keys.format_for(conf)
        if version > self.identity.format_version:
            self.identity = replace(self.identity, format_version=version)
            batch.put(keys.KEY_IDENTITY, keys.encode_identity(self.identity))

    def _put_meta(self, batch: leveldb.WriteBatch, meta: SnapshotMeta) -> None:
        self._put_format(batch, meta.conf)
        batch.put(keys.KEY_SNAPSHOT_META, keys.encode_meta(meta))

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Write hard state and entries as one batch. All existing entries from `entries[0].index` on are replaced.

        Args:
            hard_state: None leaves the hard state unchanged.
            entries: contiguous; the first must not leave a gap after the last entry of the log.
        Raises:
            NodeFatal: this write or an earlier write failed.
        """
        tail = self._tail
        if hard_state is not None:
            tail = _with_hard_state(tail, hard_state)
        batch = self._engine.batch(sync=True)
        if entries:
            tail = self._put_entries(batch, tail, entries)
        assert tail.commit <= tail.last_index, f"commit {tail.commit} is after the last index {tail.last_index}"
        self._write_batch(batch, tail)
        if entries:
            self._index.append(entries)

    def compact(self, meta: SnapshotMeta) -> None:
        """Drop the entries up to `meta.index`. The state machine must be durable at `meta.index` or later.

        Raises:
            NodeFatal: this write or an earlier write failed.
        """
        first = self._index.first
        if meta.index < first:
            return  # already compacted that far
        assert meta.index <= self._index.last, f"compaction at {meta.index} is after the last index {self._index.last}"
        assert meta.term == self._index.term(meta.index), f"cannot compact to {meta.index}: the terms differ"
        batch = self._engine.batch(sync=True)
        self._put_meta(batch, meta)
        if indexes := self._index.term_starts(meta.index)[-TERM_STARTS_MAX:]:
            marks = [EntryMark.of(self.entries(index, index + 1, 0)[0]) for index in indexes]
            new_starts = [TermStart(*mark, self.term(mark.log_index - 1)) for mark in marks]
            self.term_starts = [*self.term_starts, *new_starts][-TERM_STARTS_MAX:]
            batch.put(keys.KEY_TERM_STARTS, keys.encode_term_starts(self.term_starts))
        self._write_batch(batch, replace(self._tail, commit=max(self._tail.commit, meta.index)))
        self._meta = meta
        # Update `_index` before deleting from disk. Otherwise a concurrent `_read` would report a deleted entry as
        # corruption.
        self._index.compact(meta.index)
        self._purge(first, meta.index)

    def reclaim_space(self) -> bool:
        """Reclaim some of the disk space of compacted entries, and return whether there is more to reclaim.

        LevelDB frees space only when it compacts SSTables. It rarely compacts those of the log, because entries arrive
        in key order. This method forces a LevelDB compaction, which blocks writes, so each call is limited to
        `RECLAIM_STEP_BYTES`.

        This method blocks. One thread may call it while other threads read and write.
        """
        low = self._reclaimed_index
        high = self._index.first - 1
        stop = high
        while (
            stop > low + 1 and self._engine.size_between(keys.entry_key(low), keys.entry_key(stop)) > RECLAIM_STEP_BYTES
        ):
            stop = (low + stop) // 2
        self._engine.compact(keys.entry_key(low), keys.entry_key(stop))
        self._reclaimed_index = stop
        return stop < high

    def install(self, meta: SnapshotMeta, hard_state: HardState | None, state_name: str) -> None:
        """Install a snapshot: atomically switch to its state directory and make the log start after `meta.index`.

        Later entries are kept only if the log contains the snapshot's last entry, with the same index and term (section
        5.1 of Ongaro's Raft dissertation).

        The stored commit index is capped at the end of the log. If `hard_state.commit` is higher, pass `hard_state`
        again when you `append` the entries that follow the snapshot.

        Args:
            meta: the index, term and conf state of the snapshot.
            hard_state: None leaves the hard state unchanged.
            state_name: the name of the received state's directory.
        Raises:
            NodeFatal: this write or an earlier write failed.
        """
        first = self._index.first
        last = self._index.last
        assert meta.index >= first - 1, f"snapshot at {meta.index} is older than the compacted prefix"
        keeps_suffix = meta.index <= last and self._index.term(meta.index) == meta.term
        assert keeps_suffix or meta.index >= self._tail.commit, (
            f"snapshot at {meta.index} contradicts committed entries"
        )
        tail = self._tail
        if hard_state is not None:
            tail = _with_hard_state(tail, hard_state)
        batch = self._engine.batch(sync=True)
        if not keeps_suffix:
            _delete_entries(batch, meta.index + 1, last)
            tail = replace(tail, last_index=meta.index, last_term=meta.term)
        self._put_meta(batch, meta)
        batch.put(keys.KEY_STATE_NAME, keys.append_checksum(keys.KEY_STATE_NAME, state_name.encode()))
        # Cap the commit index, which may refer to an entry that has not been appended yet.
        commit = min(max(tail.commit, meta.index), tail.last_index)
        self._write_batch(batch, replace(tail, commit=commit))
        self._meta = meta
        self._state_name = state_name
        if keeps_suffix:
            self._index.compact(meta.index)
        else:
            self._index.reset(meta.index, meta.term)
        self._purge(first, min(meta.index, last))

    def close(self) -> None:
        """Close the log. No other thread may be using it.

        After a failed write, this method does nothing, because closing would flush LevelDB's buffers to the disk.
        """
        self._engine.close()
        if not self._engine.poisoned:
            self._watermark.close()
            if self._marker is not None:
                self._marker.move_to(self._tail.batch)

    def _put_entries(self, batch: leveldb.WriteBatch, tail: Tail, entries: Sequence[Entry]) -> Tail:
        next_index = entries[0].index
        last = self._index.last
        assert self._tail.commit < next_index, f"entry {next_index} is committed and cannot be replaced"
        assert self._index.first <= next_index <= last + 1, (
            f"entry {next_index} is compacted or leaves a gap after {last}"
        )
        prev_term = self._index.term(next_index - 1)
        put = batch.put
        encode = keys.encode_entry
        for entry in entries:
            term = entry.term
            assert entry.index == next_index, f"expected entry {next_index}, but got entry {entry.index}"
            assert term >= prev_term, f"entry {entry.index} of term {term} follows one of term {prev_term}"
            put(*encode(entry, prev_term))
            prev_term = term
            next_index += 1
        # Delete any old entries that follow the new ones.
        _delete_entries(batch, next_index, last)
        assert prev_term <= tail.term, f"entry term {prev_term} is above the current term {tail.term}"
        return Tail(tail.batch, tail.term, tail.vote, tail.commit, next_index - 1, prev_term)

    def _write_batch(self, batch: leveldb.WriteBatch, tail: Tail) -> None:
        """Number the batch, write it durably together with `tail`, and advance the watermark.

        A write never starts before the previous write is durable. A power loss can therefore tear only the last write,
        and `open` relies on this.
        """
        tail = Tail(self._tail.batch + 1, tail.term, tail.vote, tail.commit, tail.last_index, tail.last_term)
        batch.put(*keys.encode_tail(tail))
        self._engine.write(batch, sync=True)
        try:
            self._directory_sync.sync_if_changed()
            self._watermark.advance(tail.batch)
        except (OSError, NodeFatal) as error:
            # After `poison`, the engine rejects all further writes.
            raise self._engine.poison(error, sync=True) from error
        self._tail = tail
        if self._marker is not None:
            self._marker.advance(tail.batch)

    def _purge(self, low: int, high: int) -> None:
        """Delete the compacted entries in [low, high] and their tail records from disk."""
        # A purge keeps the `Tail` record beside the log's last entry, because it holds the current hard state. The
        # previous purge may thus have left such a record at `low - 1`, so this purge starts there. If a crash
        # interrupts the purge, `open` completes it.
        last = self._tail.last_index
        assert high <= last, f"cannot drop entries up to {high} from a log that ends at {last}"
        for start in range(max(low - 1, 0), high + 1, _PURGE_CHUNK):
            end = min(start + _PURGE_CHUNK - 1, high)
            batch = self._engine.batch(sync=True)
            _delete_entries(batch, start, min(end, last - 1))
            if start <= last <= end:
                # Delete the last entry, but keep the `Tail` record beside it, which holds the current hard state.
                batch.delete(keys.entry_key(last))
            self._engine.write(batch, sync=True)

    def _save_boot_count(self) -> None:
        batch = self._engine.batch(sync=True)
        batch.put(keys.KEY_BOOT_COUNT, keys.encode_number(keys.KEY_BOOT_COUNT, self.boot_count))
        self._write_batch(batch, self._tail)

    def _read(self, low: int, high: int, bytes_max: int) -> tuple[list[Entry], int]:
        """Read the entries in [low, high) from disk, and return (entries, bytes left of `bytes_max`).

        The number of bytes left is negative if an entry did not fit. The first entry is returned even if it does not
        fit.
        """
        result: list[Entry] = []
        path = self._engine.path
        try:
            prev_term = self._index.term(low - 1)
            for key, value in self._engine.iterate(keys.entry_key(low), keys.entry_key(high), fill_cache=False):
                if keys.is_tail_key(key):
                    continue
                bytes_max -= len(value) - keys.ENTRY_OVERHEAD_BYTES
                if bytes_max < 0 and result:
                    return result, bytes_max
                prev_term = append_verified_entry(result, path, key, value, low + len(result), prev_term)
            if len(result) < high - low:
                missing_index = low + len(result)
                raise CorruptRecord(path, keys.entry_key(missing_index), "the entry is missing", index=missing_index)
        except leveldb.Error as error:
            raise CorruptRecord(path, keys.entry_key(low), error_text(error), index=low + len(result)) from error
        except CorruptRecord:
            if low < self._index.first:
                # The entries were compacted while they were being read.
                raise Compacted(f"index {low} is compacted; the log starts at {self._index.first}") from None
            raise
        return result, bytes_max


class _DirectorySync:
    """Makes the name of a new LevelDB write-ahead file (`*.log`) durable before anything in the file is acknowledged.

    LevelDB starts a new file when its memtable is full. A synced write syncs that file, but not its directory. On
    ext4, XFS and Btrfs, syncing a new file also makes its name durable, but POSIX does not promise that. This class
    therefore syncs the directory whenever its mtime has changed. Checking the mtime takes only a microsecond.
    """

    _CLOCK_TICK_NS = 50_000_000
    """An upper bound for the resolution of file timestamps. Two changes within one tick get the same mtime, so the
    second change could go unnoticed. The directory is therefore synced on every call until its mtime is older than one
    tick.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        # The directory's mtime when it was last synced.
        self._synced_mtime_ns = 0

    def sync_if_changed(self) -> None:
        # This runs on every append, and `os.stat` costs half as much as `Path.stat`.
        mtime_ns = os.stat(self._path).st_mtime_ns  # noqa: PTH116
        if mtime_ns == self._synced_mtime_ns:
            return
        sync_directory(self._path)
        if time.time_ns() - mtime_ns > self._CLOCK_TICK_NS:
            self._synced_mtime_ns = mtime_ns


def _delete_entries(batch: leveldb.WriteBatch, low: int, high: int) -> None:
    """Delete the entries in [low, high] and their tail records."""
    for index in range(low, high + 1):
        batch.delete(keys.entry_key(index))
        batch.delete(keys.tail_key(index))


def _with_hard_state(tail: Tail, hard_state: HardState) -> Tail:
    """Return a copy of `tail` with a newer hard state."""
    term = hard_state.term
    vote = hard_state.vote
    assert term >= tail.term, f"term decreases from {tail.term} to {term}"
    if term == tail.term:
        assert vote == tail.vote or tail.vote == 0, f"a second vote in term {term}"
    return Tail(tail.batch, term, vote, hard_state.commit, tail.last_index, tail.last_term)
