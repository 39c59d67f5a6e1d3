"""Repairs the live keys of a state that fails its consistency check, during a restore or a recovery.

The check is in `raftkv.state.integrity.consistency`. The records of changes are taken as the truth, because each change
writes a new record, and only the removal of compacted data deletes any. The history entries are left as they are,
because a new cluster compacts all of them.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from raftkv._pb.state_pb2 import StoredQuota
from raftkv.state.integrity.consistency import StateInconsistent, readable, stored_header
from raftkv.state.layout import keys
from raftkv.state.layout.keys import (
    CHANGE_ID,
    CHANGE_ID_BYTES,
    LIVE_KEY_PREFIX,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    StateHeader,
)
from raftkv.state.store import KeyValueStore, StateDamaged, write_all

_Writes = dict[bytes, bytes | None]


@dataclass(frozen=True, slots=True)
class Mended:
    """The inconsistency that `mend` has found in a state, and the keys that it has changed to repair the state."""

    problem: str
    dropped: list[bytes]
    """The keys that the repair has removed, because they had already been deleted or have no stored value."""
    revived: list[bytes]
    """The keys whose latest value the repair has restored."""


def mend(store: KeyValueStore) -> Mended | None:
    """Check a state, and if it is inconsistent, make its live keys and their leases agree with its records of changes.

    Return None if the state is consistent.
    """
    header = stored_header(store.iterate)
    try:
        deque(readable(header, store.iterate(b"", None)), maxlen=0)
    except StateInconsistent as error:
        problem = str(error)
    else:
        return None
    writes = _apply_later_records(store, header, _drop_keys_without_record(store))
    write_all(store, writes)
    lease_writes = _attach_to_leases(store)
    write_all(store, lease_writes | _count_again(store))
    changed = sorted((key[1:], meta) for key, meta in (writes | lease_writes).items() if key[:1] == LIVE_KEY_PREFIX)
    return Mended(problem, [key for key, meta in changed if not meta], [key for key, meta in changed if meta])


def _version_in(change_id: bytes, record: bytes) -> tuple[bytes, bytes | None]:
    """Return the database key of the live key that `record` changes, and the metadata that the change gives that key.

    The metadata is None if the change is a deletion.
    """
    flags, _, *numbers, key_length, _ = RECORD_HEAD.unpack_from(record)
    live_key = LIVE_KEY_PREFIX + record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
    return live_key, None if flags & keys.TOMBSTONE else change_id + keys.KEY_META_WITHOUT_ID.pack(*numbers)


def _drop_keys_without_record(store: KeyValueStore) -> _Writes:
    writes: _Writes = {}
    for live_key, key_meta in store.iterate(LIVE_KEY_PREFIX, keys.LIVE_KEY_END):
        change_id = key_meta[:CHANGE_ID_BYTES]
        record = store.get(keys.RECORD_PREFIX + change_id) or b""
        named_key, right_meta = _version_in(change_id, record) if len(record) >= RECORD_HEAD_BYTES else (b"", None)
        if (named_key, right_meta) != (live_key, key_meta):
            writes[live_key] = right_meta if named_key == live_key else None
    return writes


def _apply_later_records(store: KeyValueStore, header: StateHeader, writes: _Writes) -> _Writes:
    """Add to `writes` the effect of each record that is newer than its key's metadata, and return `writes`."""
    first_uncompacted_id = CHANGE_ID.pack(header.compact_revision + 1, 0)
    for record_key, record in store.iterate(
        keys.RECORD_PREFIX, keys.RECORD_PREFIX + CHANGE_ID.pack(header.revision + 1, 0)
    ):
        if len(record) < RECORD_HEAD_BYTES or len(record_key) != 1 + CHANGE_ID_BYTES:
            continue
        change_id = record_key[1:]
        live_key, key_meta = _version_in(change_id, record)
        stored = store.get(live_key)
        current = writes.get(live_key, stored)
        if current is not None and current[:CHANGE_ID_BYTES] >= change_id:
            continue
        # A record at or before the compact revision shows that the key's stored version is outdated, so remove the key.
        # Do not restore the key from this record, because the compaction may have removed the record of a later
        # deletion.
        writes[live_key] = key_meta if change_id >= first_uncompacted_id else None
        if writes[live_key] == stored:
            del writes[live_key]
    return writes


def _attach_to_leases(store: KeyValueStore) -> _Writes:
    prefix = keys.KEYS_BY_LEASE_PREFIX
    writes = _Writes()
    stray = {attachment for attachment, _ in store.iterate(prefix, keys.prefix_end(prefix))}
    for live_key, key_meta in store.iterate(LIVE_KEY_PREFIX, keys.LIVE_KEY_END):
        lease = key_meta[-keys.LEASE_ID.size :]
        if lease == keys.NO_LEASE:
            continue
        attachment = prefix + lease + live_key[1:]
        if store.get(keys.LEASE_PREFIX + lease) is None:
            # The key's lease no longer exists, so the key should have been deleted together with that lease.
            writes[live_key] = None
        elif attachment in stray:
            stray.remove(attachment)
        else:
            writes[attachment] = b""
    return writes | dict.fromkeys(stray)


def _count_again(store: KeyValueStore) -> _Writes:
    """Return the writes that reset the key count and the quotas' usage, so that the new cluster recounts them."""
    writes: _Writes = {keys.KEY_COUNT_KEY: None}
    for store_key, value in store.iterate(keys.QUOTA_PREFIX, keys.QUOTA_END):
        try:
            stored = StoredQuota.FromString(value)
        except DecodeError as error:
            raise StateDamaged("is damaged: a quota cannot be decoded") from error
        stored.quota.used_keys = stored.quota.used_bytes = 0
        stored.uncounted = stored.quota.prefix
        writes[store_key] = stored.SerializeToString(deterministic=True)
    return writes
