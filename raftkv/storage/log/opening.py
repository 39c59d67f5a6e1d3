"""The checks and repairs that run when the Raft log is opened.

The log must belong to this node, must not have lost its newest writes, and must have no gaps. Otherwise, opening fails
with an explanation. The only data ever discarded is a torn last write that was never acknowledged.

The log is written in numbered batches. A batch ends with a *tail*: a record of its number, the hard state, and the last
index and term. A tail's key sorts directly after the key of that last entry. Only the newest tail is valid. The
*watermark* is a file beside the log with the number of the last synced batch. A batch is acknowledged only after it is
synced. The *state* is the state machine's database.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.node_files import DATABASE
from raftkv.common.own_files import make_scratch_folder, remove_folder
from raftkv.raft.types import ConfState, Entry, SnapshotMeta, TermStart
from raftkv.storage.errors import (
    DAMAGED_STORE_ADVICE,
    CorruptRecord,
    StoreDamaged,
    StoreForeign,
    StoreFormatUnknown,
    StoreMissing,
    StoreUnusable,
)
from raftkv.storage.leveldb.bad_sectors import quotes_io_error
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import (
    Engine,
    EngineOptions,
    error_text,
    explain_open_failure,
    has_database,
    is_locked,
)
from raftkv.storage.leveldb.files import (
    TornWrite,
    current_manifest,
    find_torn_write,
    lacks_edits,
    repair_manifest,
)
from raftkv.storage.leveldb.folders import DIAGNOSTIC_FILES, copy_database
from raftkv.storage.log import keys
from raftkv.storage.log.index import LogIndex
from raftkv.storage.log.keys import BadRecord, Identity, Tail
from raftkv.storage.log_marker import remove_markers
from raftkv.storage.watermark import Watermark

COUNTER_MAX = (1 << 63) - 1
"""The upper limit for the boot count and the batch number. No log counts this far, so a larger value is damage, and
could overflow at the next write.
"""
# The directory of a new node's state. Each received snapshot gets a new directory.
FIRST_STATE_NAME = "state-1"
_COPY_NAME = "state-00.tmp"
"""The directory for a temporary copy of the log. It is named like an unfinished state directory, so that startup
cleanup removes it if this process is killed.
"""


@dataclass(frozen=True, slots=True)
class LoadedLog:
    """The content of a log that was verified."""

    tail: Tail
    # The end of the compacted prefix.
    meta: SnapshotMeta
    # The number of times that the log has been opened before.
    boot_count: int
    # The name of the directory that holds the current state.
    state_name: str
    # The terms of all entries.
    index: LogIndex
    # The encoded lineage of the cluster. It is empty if the log stores none.
    lineage: bytes
    # The index, term and checksum of the first entry of each of the latest terms in the compacted prefix.
    term_starts: list[TermStart]


def watermark_path(path: Path) -> Path:
    """Return the path of the log's watermark file.

    The file lies outside the log directory, so that the node can detect a deleted log.
    """
    return path.with_name(path.name + ".watermark")


def log_has_members(path: Path) -> bool:
    """Return whether the log in `path` records any cluster members. A joining node has none until its first snapshot.

    Raises:
        StoreUnusable: see `LogStore.open`.
    """
    try:
        # This record describes the compacted prefix and its conf state.
        value = _read_record(path, keys.KEY_SNAPSHOT_META)
        if value is None and (batches := _durable_batches(path)):
            raise StoreDamaged(path, f"is incomplete, but had {batches} durable batches", DAMAGED_STORE_ADVICE)
        return value is not None and bool(keys.decode_meta(value).conf.members())
    except (leveldb.Error, BadRecord, OSError) as error:
        raise explain_open_failure(path, error) from error


def readable_owner(path: Path) -> tuple[int, int] | None:
    """Return (cluster id, node id) of a possibly damaged log, or None if neither its watermark nor the log has them."""
    if owner := Watermark.owner(watermark_path(path)):
        return owner
    with suppress(StoreUnusable, leveldb.Error, BadRecord, OSError):
        if value := _read_record(path, keys.KEY_IDENTITY):
            identity = keys.decode_identity(value)
            return identity.cluster_id, identity.node_id
    return None


def readable_lineage(path: Path) -> bytes:
    """Return the encoded cluster lineage from a log that may be damaged, or b"" if it is missing or unreadable."""
    with suppress(StoreUnusable, leveldb.Error, BadRecord, OSError):
        if value := _read_record(path, keys.KEY_LINEAGE):
            return keys.verify_checksum(keys.KEY_LINEAGE, value)
    return b""


def _read_record(path: Path, key: bytes) -> bytes | None:
    """Read one record of a log that is not open."""
    if not has_database(path):
        return None
    torn_write = None if is_locked(path) else _inspect_files(path)
    # Only `LogStore.open` may discard a torn write, so read from a copy that omits the write.
    with (
        _copy_without(torn_write, path)
        if torn_write
        else closing(Engine.open(path, EngineOptions(), create=False)) as engine
    ):
        return engine.get(key)


def _inspect_files(path: Path) -> TornWrite | None:
    """Repair and check LevelDB's files before they are opened. Return a torn last write for the caller to handle."""
    repair_manifest(path)
    if lacks_edits(path):
        raise StoreDamaged(current_manifest(path), "is truncated, and omits tables that exist", DAMAGED_STORE_ADVICE)
    torn_write = find_torn_write(path)
    if torn_write is None or torn_write.fault:
        return torn_write
    # The last record is incomplete, so LevelDB would silently discard it. But damage to an acknowledged write can look
    # the same, so check a copy without the record against the watermark.
    try:
        with _copy_without(torn_write, path) as engine:
            tail = _last_tail(engine)
    except (StoreUnusable, leveldb.Error, BadRecord, OSError) as error:
        if quotes_io_error(error_text(error)):
            raise _explain_failed_copy(path, error) from error
        # The log could not be copied and read, so skip the check against the watermark. The node must still start,
        # because a full disk both causes incomplete writes and leaves no space for a copy. `load` still detects lost
        # batches.
        return None
    _check_complete(path, tail, _durable_batches(path))
    return None


def _durable_batches(path: Path) -> int:
    """Return the number of the last durable batch from the log's watermark, or 0 if there is no readable watermark."""
    if (owner := Watermark.owner(watermark_path(path))) is None:
        return 0
    with closing(Watermark.open(watermark_path(path), *owner)) as watermark:
        return watermark.batch


def _check_complete(path: Path, tail: Tail | None, durable_batches: int) -> None:
    if tail is None and durable_batches:
        raise StoreDamaged(path, f"is empty, but had {durable_batches} durable batches", DAMAGED_STORE_ADVICE)
    if tail is not None and tail.batch < durable_batches:
        raise StoreDamaged(
            path,
            f"ends with batch {tail.batch} (index {tail.last_index}), but batch {durable_batches} was durable: "
            "the newest part of the log is lost, including writes that this node acknowledged",
            DAMAGED_STORE_ADVICE,
        )


def append_verified_entry(result: list[Entry], path: Path, key: bytes, value: bytes, index: int, prev_term: int) -> int:
    """Decode the next entry and append it to `result`.

    `index` is the expected index of the entry. Each entry also records the term of its predecessor, which must equal
    `prev_term`.

    Returns:
        The entry's term.
    Raises:
        CorruptRecord: the record is damaged, or is not the expected entry.
    """
    found_index = keys.entry_index(key)
    if found_index != index:
        raise CorruptRecord(
            path, keys.entry_key(index), f"the entry is missing; the next entry is {found_index}", index=index
        )
    try:
        recorded_term, entry = keys.decode_entry(index, key, value)
    except BadRecord as error:
        raise CorruptRecord(path, key, str(error), index=index) from error
    if recorded_term != prev_term or entry.term < prev_term:
        fault = f"follows an entry of term {recorded_term}, but the one before it has term {prev_term}"
        raise CorruptRecord(path, key, fault, index=index)
    result.append(entry)
    return entry.term


def close_after_failure(engine: Engine, watermark: Watermark | None) -> None:
    """Release a log's resources after opening it has failed."""
    if watermark is not None:
        watermark.close()
    engine.close()


def discard_torn_write(path: Path, identity: Identity) -> str | None:
    """Discard a torn last write if the watermark proves that it was never acknowledged.

    Return a description of the repair, or None if nothing was discarded.

    Raises:
        StoreDamaged: the damage may affect more than an unacknowledged last write.
    """
    try:
        if not has_database(path) or is_locked(path):
            return None
        if (torn_write := _inspect_files(path)) is None:
            return None
        if not _is_complete_without(torn_write, path, identity):
            fault = f"has {torn_write.fault}, in a write that may have been acknowledged"
            raise StoreDamaged(torn_write.file, fault, DAMAGED_STORE_ADVICE)
        return torn_write.cut()
    except OSError as error:
        raise explain_open_failure(path, error) from error


def _is_complete_without(torn_write: TornWrite, path: Path, identity: Identity) -> bool:
    """Return whether the log would still have every acknowledged batch if `torn_write` were cut off.

    Finding the last intact batch requires opening the database. Opening modifies the files, so this function uses a
    copy.
    """
    watermark = open_watermark(path, identity, new=False)
    watermark.close()
    try:
        with _copy_without(torn_write, path) as engine:
            tail = _last_tail(engine)
        last_intact_batch = tail.batch if tail else 0
        return last_intact_batch >= watermark.batch
    except (FileNotFoundError, StoreUnusable, leveldb.Error, BadRecord) as error:
        if isinstance(error, leveldb.IOError) or isinstance(error.__cause__, leveldb.IOError | OSError):
            raise _explain_failed_copy(path, error) from error
        return False


def _explain_failed_copy(path: Path, error: Exception) -> Exception:
    """Return the error to raise if the copy of a log cannot be written or read. The log itself may be intact."""
    return explain_open_failure(path, error.__cause__ or error)


@contextmanager
def _copy_without(torn_write: TornWrite, path: Path) -> Iterator[Engine]:
    """Open a temporary copy of the log in `path` that omits `torn_write`."""
    copy = path.with_name(_COPY_NAME)
    try:
        make_scratch_folder(copy, DATABASE)
        copy_database(path, copy, without=(*DIAGNOSTIC_FILES, torn_write.file.name))
        (copy / torn_write.file.name).write_bytes(torn_write.file.read_bytes()[: torn_write.offset])
        with closing(Engine.open(copy, EngineOptions(), create=False)) as engine:
            yield engine
    finally:
        remove_folder(copy, DATABASE)


def check_identity(engine: Engine, identity: Identity, *, create: bool) -> Identity | None:
    """Check that the log belongs to the node `identity`. Return the stored identity, or None for a new log.

    A new log is accepted only if `create` is set.

    Raises:
        StoreUnusable: see `LogStore.open`.
    """
    path = engine.path
    value = engine.get(keys.KEY_IDENTITY)
    if value is None:
        if next(engine.iterate(b"", None), None) is not None:
            if Watermark.owner(watermark_path(path)):
                raise StoreDamaged(path, "the record with the identity is missing", DAMAGED_STORE_ADVICE)
            raise StoreForeign(path, "a LevelDB, but not a raftkv log", "point --data-dir at the node's own directory")
        if not create:
            fault = "the data directory was never fully initialized (it has no identity)"
            raise StoreMissing(path, fault, "remove the data directory and start over as a new node")
        return None
    version = keys.identity_version(value)
    if version not in (keys.PREVIOUS_FORMAT_VERSION, keys.FORMAT_VERSION):
        supported = f"{keys.PREVIOUS_FORMAT_VERSION} and {keys.FORMAT_VERSION}"
        fault = f"written in format {version}; this version supports formats {supported}"
        later_version_hint = ", or a later one" if version > keys.FORMAT_VERSION else ""
        raise StoreFormatUnknown(path, fault, "run the raftkv version that wrote it" + later_version_hint)
    try:
        stored = keys.decode_identity(value)
    except BadRecord as error:
        raise StoreDamaged(path, f"identity: {error}", DAMAGED_STORE_ADVICE) from error
    if (stored.cluster_id, stored.node_id, stored.name) != (identity.cluster_id, identity.node_id, identity.name):
        raise StoreForeign(
            path,
            f"belongs to node {stored.name!r} ({stored.node_id:x}) of cluster {stored.cluster_id:x}, "
            f"not to node {identity.name!r} ({identity.node_id:x}) of cluster {identity.cluster_id:x}",
            "point --data-dir at this node's own directory, or start the node with its original name and cluster",
        )
    return stored


def open_watermark(path: Path, identity: Identity, *, new: bool) -> Watermark:
    """Open the watermark of the log in `path`, or create it for a `new` log.

    Raises:
        StoreDamaged: the watermark is missing, or proves that an empty log has lost its content.
    """
    file = watermark_path(path)
    try:
        watermark = Watermark.open(file, identity.cluster_id, identity.node_id)
    except FileNotFoundError:
        if not new:
            raise StoreDamaged(
                file, "the file is missing, so the log beside it cannot be verified as complete", DAMAGED_STORE_ADVICE
            ) from None
        # This log is new, so any `log.reached-<n>` marker files belong to an earlier log.
        remove_markers(path.parent)
        return Watermark.create(file, identity.cluster_id, identity.node_id)
    if new and watermark.batch > 0:
        watermark.close()
        raise StoreDamaged(path, f"is empty, but had {watermark.batch} durable batches", DAMAGED_STORE_ADVICE)
    return watermark


def write_empty_log(engine: Engine, identity: Identity) -> Identity:
    """Durably write the records of an empty log to a new database, and return the stored identity."""
    # A new log takes the same path as a stored one of the previous format. The format is upgraded when the log first
    # needs a newer field of the conf state, such as the ids of the members' data directories.
    stored = replace(identity, format_version=keys.PREVIOUS_FORMAT_VERSION)
    # Make the watermark's name durable first, because a log with records is rejected if its watermark is missing.
    sync_directory(engine.path.parent)
    batch = engine.batch(sync=True)
    batch.put(keys.KEY_IDENTITY, keys.encode_identity(stored))
    batch.put(keys.KEY_BOOT_COUNT, keys.encode_number(keys.KEY_BOOT_COUNT, 0))
    batch.put(*keys.encode_tail(Tail(batch=0, term=0, vote=0, commit=0, last_index=0, last_term=0)))
    batch.put(keys.KEY_SNAPSHOT_META, keys.encode_meta(SnapshotMeta(index=0, term=0, conf=ConfState(voters=()))))
    batch.put(keys.KEY_STATE_NAME, keys.append_checksum(keys.KEY_STATE_NAME, FIRST_STATE_NAME.encode()))
    engine.write(batch, sync=True)
    return stored


def load(engine: Engine, watermark: Watermark) -> LoadedLog:
    """Read and verify the whole log.

    Raises:
        StoreDamaged: the log is corrupt.
    """
    tail = _last_tail(engine)
    if tail is None:
        raise StoreDamaged(engine.path, "the record with the hard state is missing", DAMAGED_STORE_ADVICE)
    meta = keys.decode_meta(_get_required(engine, keys.KEY_SNAPSHOT_META, "compacted prefix"))
    boot_count = keys.decode_number(keys.KEY_BOOT_COUNT, _get_required(engine, keys.KEY_BOOT_COUNT, "boot count"))
    for name, number in (("boot count", boot_count), ("batch number", tail.batch)):
        if number > COUNTER_MAX:
            raise StoreDamaged(engine.path, f"the {name} {number} exceeds {COUNTER_MAX}", DAMAGED_STORE_ADVICE)
    state_name = keys.verify_checksum(
        keys.KEY_STATE_NAME, _get_required(engine, keys.KEY_STATE_NAME, "name of the state directory")
    )
    log_index = LogIndex(meta.index, meta.term)
    _check_complete(engine.path, tail, watermark.batch)
    try:
        _verify_entries(engine, log_index, keys.tail_key(tail.last_index))
    except (CorruptRecord, BadRecord) as error:
        fault = f"log entry {error.index}: {error.fault}" if isinstance(error, CorruptRecord) else str(error)
        raise StoreDamaged(engine.path, fault, DAMAGED_STORE_ADVICE) from error
    if (log_index.last, log_index.last_term) != (tail.last_index, tail.last_term) or tail.commit > log_index.last:
        raise StoreDamaged(
            engine.path,
            f"the entries end at index {log_index.last}, term {log_index.last_term}; "
            f"the last write ended at index {tail.last_index}, term {tail.last_term}, commit {tail.commit}",
            DAMAGED_STORE_ADVICE,
        )
    lineage = engine.get(keys.KEY_LINEAGE)
    term_starts = engine.get(keys.KEY_TERM_STARTS)
    return LoadedLog(
        tail,
        meta,
        boot_count,
        keys.decode_name(state_name),
        log_index,
        keys.verify_checksum(keys.KEY_LINEAGE, lineage) if lineage else b"",
        keys.decode_term_starts(term_starts) if term_starts else [],
    )


def _last_tail(engine: Engine) -> Tail | None:
    """Return the newest tail, which is the tail with the greatest key. `load` checks that no entries follow it."""
    for key, value in engine.iterate_back(keys.KEY_ENTRY_END):
        if keys.is_tail_key(key):
            return keys.decode_tail(key, value)
    return None


def _verify_entries(engine: Engine, log_index: LogIndex, tail_key: bytes) -> None:
    """Verify all entries and record their terms in `log_index`. Delete compacted entries that are still on disk.

    Args:
        log_index: a table of the entries' terms, not a position in the log.
        tail_key: the key of the newest *tail* (the record with the hard state), which must not be deleted. If all
            entries are compacted, this key lies among the keys of the compacted entries.
    """
    compacted_index = log_index.first - 1
    # Every log write is synced, so that only the last write can be torn.
    delete_batch = engine.batch(sync=True)
    first_entry_key = keys.entry_key(log_index.first)
    delete_count = 0
    for key, _ in engine.iterate(keys.KEY_ENTRY, first_entry_key, fill_cache=False):
        if key != tail_key:
            delete_batch.delete(key)
            delete_count += 1
    if delete_count:
        engine.write(delete_batch, sync=True)
    prev_term = log_index.term(compacted_index)
    expected_index = log_index.first
    for key, value in engine.iterate(first_entry_key, keys.KEY_ENTRY_END, fill_cache=False):
        if keys.is_tail_key(key):
            continue
        decoded_entries: list[Entry] = []
        prev_term = append_verified_entry(decoded_entries, engine.path, key, value, expected_index, prev_term)
        log_index.append_term(expected_index, prev_term)
        expected_index += 1


def _get_required(engine: Engine, key: bytes, description: str) -> bytes:
    value = engine.get(key)
    if value is None:
        raise StoreDamaged(engine.path, f"the record with the {description} is missing", DAMAGED_STORE_ADVICE)
    return value
