"""Prefix quotas, which limit the number of live keys under a prefix and the total size of these keys and values.

The state machine calls three methods:

    before a command writes   `check_writes` checks whether the command would exceed a quota
    after a command           `update_usage` accounts for the records that the command wrote
    after a log entry         `count_step` counts a batch of keys that predate their quota

For a single small put, the fast paths call `check_and_count_put` instead of the first two methods.

All changes go to the `Overlay`, which buffers them in its `pending` dict until they are written to the database. A
`Reader` reads the keys as they are at one moment.

Each change of a key has a *change id*, which consists of a revision and the change's position in that revision. The
database holds:

    RECORD_PREFIX + change id   the *record* of that change: a header (`RECORD_HEAD`), the key and the value
    LIVE_KEY_PREFIX + key       a live key's metadata, which starts with the id of its latest change
    QUOTA_PREFIX + prefix       the prefix's `StoredQuota`

A command is rejected only if it increases usage beyond a limit, so a prefix that is over quota can still shrink.

Counting a large prefix at once would stall every replica for seconds, so each log entry counts only a few keys.
`StoredQuota.uncounted` is the position of this count: the usage includes only the keys that sort before it. It starts
as the prefix itself, and is empty once all keys are counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import count

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest
from raftkv._pb.quota_pb2 import PrefixQuota, QuotaDeleteResponse, QuotaSetRequest
from raftkv._pb.state_pb2 import StoredQuota
from raftkv.state.layout.keys import (
    CHANGE_ID,
    CHANGE_ID_BYTES,
    NO_CHANGE_ID,
    QUOTA_END,
    QUOTA_PREFIX,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_PREFIX,
    TOMBSTONE,
    key_interval,
    prefix_end,
)
from raftkv.state.reading.mvcc import Reader
from raftkv.state.results import RefusalCode
from raftkv.state.rights import KeyRanges, Span
from raftkv.state.steps import BYTES_PER_COST, Steps
from raftkv.state.store import ReadableStore
from raftkv.state.writing.overlay import Overlay

QUOTAS_MAX = 1_000
STEP_KEYS = 256
STEP_BYTES = 1 << 20
"""`count_step` stops after `STEP_KEYS` keys or `STEP_BYTES` bytes. All replicas must count identically, so these values
must never change."""


class PrefixQuotas:
    """All quotas of one replica."""

    def __init__(self, store: ReadableStore) -> None:
        self.by_prefix = {
            key[len(QUOTA_PREFIX) :]: StoredQuota.FromString(value)
            for key, value in store.iterate(QUOTA_PREFIX, QUOTA_END)
        }
        self.prefixes: tuple[bytes, ...] = ()
        """The prefixes that have a quota, sorted."""
        # The distinct lengths of the prefixes, sorted.
        self._prefix_lengths: list[int] = []
        # The quotas that still have uncounted keys, sorted by prefix.
        self._incomplete_quotas: list[StoredQuota] = []
        # A cache for `check_and_count_put`: the quotas that applied to the key of its latest call.
        # Each item is (`StoredQuota`, its `quota` field, its database key).
        self._cached_quotas: list[tuple[StoredQuota, PrefixQuota, bytes]] = []
        # The key of the latest `check_and_count_put` call, cut to the length of the longest prefix. Keys with the same
        # start have the same quotas, and can reuse `_cached_quotas`.
        self._cached_key_start = b""
        self._rebuild_index()

    def _rebuild_index(self) -> None:
        self._cached_key_start = b""
        self._cached_quotas = []
        self.prefixes = tuple(sorted(self.by_prefix))
        self._prefix_lengths = sorted({len(prefix) for prefix in self.prefixes})
        self._incomplete_quotas = [
            self.by_prefix[prefix] for prefix in self.prefixes if self.by_prefix[prefix].uncounted
        ]

    def set(self, overlay: Overlay, request: QuotaSetRequest) -> RefusalCode | None:
        """Create a quota, or replace its limits."""
        prefix = request.prefix
        if not prefix:
            return RefusalCode.MALFORMED
        if prefix not in self.by_prefix:
            if len(self.by_prefix) >= QUOTAS_MAX:
                return RefusalCode.TOO_MANY_QUOTAS
            self.by_prefix[prefix] = StoredQuota(quota=PrefixQuota(prefix=prefix), uncounted=prefix)
            self._rebuild_index()
        stored = self.by_prefix[prefix]
        stored.quota.max_keys = request.max_keys
        stored.quota.max_bytes = request.max_bytes
        _save_quota(overlay, stored)
        return None

    def delete(self, overlay: Overlay, prefix: bytes) -> QuotaDeleteResponse:
        """Remove a quota. The keys under its prefix are not deleted."""
        deleted = self.by_prefix.pop(prefix, None) is not None
        if deleted:
            self._rebuild_index()
            overlay.set_internal_entry(QUOTA_PREFIX + prefix, None)
        return QuotaDeleteResponse(deleted=deleted)

    def check_writes(
        self, reader: Reader, writes: Iterable[PutRequest | DeleteRangeRequest]
    ) -> Steps[RefusalCode | None]:
        """Return the error code if the writes of one command together exceed a quota, and None otherwise."""
        writes = list(writes)
        if not any(isinstance(write, PutRequest) and write.key.startswith(self.prefixes) for write in writes):
            return None
        added_keys = Counter[bytes]()  # by prefix
        added_bytes = Counter[bytes]()  # by prefix
        for key, size in _sizes_after(reader, writes):
            quotas = self._quotas_of(key) if key else ()
            key_meta = reader.live(key) if quotas else None
            old_size = 0 if key_meta is None else _record_size(reader, key_meta)
            for stored in quotas:
                # A size of 0 means that the key does not exist.
                added_keys[stored.quota.prefix] += bool(size) - bool(old_size)
                added_bytes[stored.quota.prefix] += size - old_size
            yield (1 + len(quotas) + old_size // BYTES_PER_COST) if key else size
        for prefix in added_keys:
            if code := _exceeded_limit(self.by_prefix[prefix].quota, added_keys[prefix], added_bytes[prefix]):
                return code
        return None

    def check_and_count_put(
        self, overlay: Overlay, key: bytes, size: int, replaced_change_id: bytes
    ) -> list[bytes] | None:
        """Check one put against its quotas and update their usage, as `check_writes` and `update_usage` would.

        Args:
            size: the length of the key plus the length of the new value.
            replaced_change_id: the id of the key's current record, or `NO_CHANGE_ID` for a new key.
        Returns:
            The updated quotas, encoded for `overlay.hash_input`, the input of the hash that replicas compare. The
            caller must append this list to `overlay.hash_input` after the bytes that describe the put itself.

            None if the put needs the general path (`check_writes` and `update_usage`), for example because it exceeds a
            quota. In that case nothing has changed.
        """
        pending = overlay.pending
        if replaced_change_id == NO_CHANGE_ID:
            added_keys = 1
            added_bytes = size
        else:
            record_key = RECORD_PREFIX + replaced_change_id
            old_record = pending[record_key] if record_key in pending else overlay.get_from_store(record_key)
            if old_record is None:
                # A missing record means that the database is damaged. The general path reports that.
                return None
            added_keys = 0
            added_bytes = size - (len(old_record) - RECORD_HEAD_BYTES)
        # Protobuf creates a wrapper object on each access to `stored.quota`, so the loops use cached references.
        key_start = key[: self._prefix_lengths[-1]]
        if key_start != self._cached_key_start:
            self._cached_key_start = key_start
            self._cached_quotas = [
                (stored, stored.quota, QUOTA_PREFIX + stored.quota.prefix) for stored in self._quotas_of(key)
            ]
        # Return None, so that the caller uses the general path, if one of the quotas still has uncounted keys or if the
        # put would exceed it.
        for stored, quota, _ in self._cached_quotas:
            if (self._incomplete_quotas and stored.uncounted) or _exceeded_limit(quota, added_keys, added_bytes):
                return None
        hash_input = []
        for stored, quota, store_key in self._cached_quotas:
            quota.used_keys += added_keys
            # As in `update_usage`, keep the usage from dropping below 0 after a storage fault.
            quota.used_bytes = max(0, quota.used_bytes + added_bytes)
            pending[store_key] = encoded = stored.SerializeToString(deterministic=True)
            hash_input.append(store_key + encoded)
        return hash_input

    def update_usage(self, overlay: Overlay, reader: Reader, after_revision: int) -> Steps[None]:
        """Add the changes made after `after_revision` to the usage of the quotas that cover their keys."""
        changed: dict[bytes, StoredQuota] = {}
        for record in _records_after(overlay, after_revision):
            flags, replaced_id, _, _, _, key_length, value_length = RECORD_HEAD.unpack_from(record)
            key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
            # Skip a quota whose initial count has not reached this key yet. `count_step` will count the keys from
            # `uncounted` on.
            quotas = [stored for stored in self._quotas_of(key) if not stored.uncounted or key < stored.uncounted]
            size = 0 if flags & TOMBSTONE else key_length + value_length
            old_size = _record_size(reader, replaced_id) if quotas and replaced_id != NO_CHANGE_ID else 0
            for stored in quotas:
                # Keep the usage from dropping below 0. If a storage fault has brought back a deleted key, that key is
                # subtracted twice.
                stored.quota.used_keys = max(0, stored.quota.used_keys + bool(size) - bool(old_size))
                stored.quota.used_bytes = max(0, stored.quota.used_bytes + size - old_size)
                changed[stored.quota.prefix] = stored
            yield 1 + len(quotas) + (len(record) + old_size) // BYTES_PER_COST
        for stored in changed.values():
            _save_quota(overlay, stored)

    def count_step(self, overlay: Overlay, reader: Reader) -> int:
        """Count a few more existing keys towards the first quota with uncounted keys, and return the cost."""
        if not self._incomplete_quotas:
            return 0
        stored = self._incomplete_quotas[0]
        start, stop = key_interval(stored.uncounted, prefix_end(stored.quota.prefix))
        key_count = size = 0
        for key, key_meta in reader.walk(start, stop, reader.revision):
            if key_count >= STEP_KEYS or size >= STEP_BYTES:
                stored.uncounted = key
                break
            key_count += 1
            size += _record_size(reader, key_meta)
        else:
            stored.uncounted = b""
            del self._incomplete_quotas[0]
        stored.quota.used_keys += key_count
        stored.quota.used_bytes += size
        _save_quota(overlay, stored)
        return key_count + size // BYTES_PER_COST

    def _quotas_of(self, key: bytes) -> list[StoredQuota]:
        candidates = [self.by_prefix.get(key[:length]) for length in self._prefix_lengths if length <= len(key)]
        return [stored for stored in candidates if stored is not None]


def _exceeded_limit(quota: PrefixQuota, added_keys: int, added_bytes: int) -> RefusalCode | None:
    """Return the error code if the additional usage exceeds a limit of the quota. A limit of 0 means unlimited."""
    if added_keys > 0 and 0 < quota.max_keys < quota.used_keys + added_keys:
        return RefusalCode.KEYS_QUOTA
    if added_bytes > 0 and 0 < quota.max_bytes < quota.used_bytes + added_bytes:
        return RefusalCode.BYTES_QUOTA
    return None


def _sizes_after(reader: Reader, writes: list[PutRequest | DeleteRangeRequest]) -> Iterator[tuple[bytes, int]]:
    """Yield each key that the writes would change, with its new size (key plus value), or 0 if they delete it.

    The keys come in the order of their first write. This order decides which error is reported if several quotas are
    exceeded. In between, pairs of (b"", cost) report the cost of the work since the previous pair.
    """
    put_sizes: dict[bytes, int] = {}
    for write in writes:
        if isinstance(write, DeleteRangeRequest):
            start, stop = key_interval(write.key, write.range_end)
            put_sizes.update([(key, 0) for key in put_sizes if start <= key and (stop is None or key < stop)])
            yield b"", 1 + len(put_sizes) // 16
        elif not write.ignore_value:
            put_sizes[write.key] = len(write.key) + len(write.value)
    yielded_puts: set[bytes] = set()
    deleted_spans: list[Span] = []
    for write in writes:
        if isinstance(write, PutRequest):
            if not write.ignore_value and write.key not in yielded_puts:
                yielded_puts.add(write.key)
                yield write.key, put_sizes[write.key]
            continue
        already_deleted = KeyRanges(deleted_spans)
        start, stop = key_interval(write.key, write.range_end)
        for gap_start, gap_stop in already_deleted.gaps(start, stop):
            for pairs, cost in reader.scan(gap_start, gap_stop, reader.now):
                yield b"", cost
                for key, _ in pairs:
                    if key not in yielded_puts:
                        if key in put_sizes:
                            yielded_puts.add(key)
                        yield key, put_sizes.get(key, 0)
        if stop is None or start < stop:
            deleted_spans.append((start, stop))
        yield b"", 1 + len(deleted_spans) // 4


def _records_after(overlay: Overlay, after_revision: int) -> Iterator[bytes]:
    for revision in range(after_revision + 1, overlay.revision + 1):
        for position in count():
            store_key = RECORD_PREFIX + CHANGE_ID.pack(revision, position)
            record = overlay.get(store_key) if overlay.has_spilled else overlay.pending.get(store_key)
            if record is None:
                break
            yield record


def _record_size(reader: Reader, id_or_key_meta: bytes) -> int:
    """Return a record's size (key plus value), given its change id or key metadata that starts with this id."""
    return len(reader.record(id_or_key_meta[:CHANGE_ID_BYTES])) - RECORD_HEAD_BYTES


def _save_quota(overlay: Overlay, stored: StoredQuota) -> None:
    overlay.set_internal_entry(QUOTA_PREFIX + stored.quota.prefix, stored.SerializeToString(deterministic=True))
