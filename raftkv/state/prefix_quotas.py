"""Quotas for prefixes: how many live keys a prefix may have, and how many bytes these keys and their values.

    before a command writes   `refusal` computes by how much it would raise the usage of each quota
    after a command           `account` reads the records that it wrote, and updates the usage
    after an entry            `count_step` counts some of the keys that existed before their quota

A command is refused only if it raises a usage to above its limit. So a prefix that is over its quota can still shrink.

Counting a large prefix at once would stop every replica for seconds, so each entry counts a few keys. Invariant: the
usage of a quota is that of its keys before `uncounted`, or of all its keys when `uncounted` is empty.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import count

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest
from raftkv._pb.quota_pb2 import PrefixQuota, QuotaDeleteResponse, QuotaSetRequest
from raftkv._pb.state_pb2 import StoredQuota
from raftkv.state.keys import (
    CHANGE_ID,
    CHANGE_ID_BYTES,
    CURRENT,
    NO_CHANGE,
    QUOTA,
    QUOTA_END,
    RECORD,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    TOMBSTONE,
    current_bound,
    prefix_end,
    span,
)
from raftkv.state.mvcc import Reader
from raftkv.state.overlay import Overlay
from raftkv.state.results import RefusalCode
from raftkv.state.store import KeyValueStore

QUOTAS_MAX = 1_000
STEP_KEYS = 256
STEP_BYTES = 1 << 20
"""One entry counts keys until it has reached either number. Replicas must agree on them, so they never change."""


class PrefixQuotas:
    """All quotas of one replica."""

    def __init__(self, store: KeyValueStore) -> None:
        self.by_prefix = {
            key[len(QUOTA) :]: StoredQuota.FromString(value) for key, value in store.iterate(QUOTA, QUOTA_END)
        }
        self.prefixes: tuple[bytes, ...] = ()
        """In order. Empty if there are no quotas; none of the three steps is needed then."""
        self._lengths: list[int] = []  # of the prefixes, each length once
        self._counting: list[StoredQuota] = []  # the quotas with uncounted keys, in the order of their prefixes
        self._index()

    def _index(self) -> None:
        self.prefixes = tuple(sorted(self.by_prefix))
        self._lengths = sorted({len(prefix) for prefix in self.prefixes})
        self._counting = [self.by_prefix[prefix] for prefix in self.prefixes if self.by_prefix[prefix].uncounted]

    def set(self, overlay: Overlay, request: QuotaSetRequest) -> RefusalCode | None:
        """Create a quota, or replace its limits."""
        prefix = request.prefix
        if not prefix:
            return RefusalCode.MALFORMED
        if prefix not in self.by_prefix:
            if len(self.by_prefix) >= QUOTAS_MAX:
                return RefusalCode.TOO_MANY_QUOTAS
            self.by_prefix[prefix] = StoredQuota(quota=PrefixQuota(prefix=prefix), uncounted=prefix)
            self._index()
        stored = self.by_prefix[prefix]
        stored.quota.max_keys, stored.quota.max_bytes = request.max_keys, request.max_bytes
        _store(overlay, stored)
        return None

    def delete(self, overlay: Overlay, prefix: bytes) -> QuotaDeleteResponse:
        """Remove a quota; its keys stay."""
        deleted = self.by_prefix.pop(prefix, None) is not None
        if deleted:
            self._index()
            overlay.set_meta(QUOTA + prefix, None)
        return QuotaDeleteResponse(deleted=deleted)

    def refusal(self, reader: Reader, writes: Iterable[PutRequest | DeleteRangeRequest]) -> RefusalCode | None:
        """Why the writes of one command must be refused; None if together they exceed no quota."""
        writes = list(writes)
        if not any(isinstance(write, PutRequest) and write.key.startswith(self.prefixes) for write in writes):
            return None
        added_keys, added_bytes = Counter[bytes](), Counter[bytes]()  # by prefix
        for key, size in _sizes_after(reader, writes).items():
            for stored in self._quotas_of(key):
                key_meta = reader.get(CURRENT + key)
                old_size = 0 if key_meta is None else _size(reader, key_meta)
                added_keys[stored.quota.prefix] += bool(size) - bool(old_size)
                added_bytes[stored.quota.prefix] += size - old_size
        for prefix in added_keys:
            quota = self.by_prefix[prefix].quota
            if added_keys[prefix] > 0 and 0 < quota.max_keys < quota.used_keys + added_keys[prefix]:
                return RefusalCode.KEYS_QUOTA
            if added_bytes[prefix] > 0 and 0 < quota.max_bytes < quota.used_bytes + added_bytes[prefix]:
                return RefusalCode.BYTES_QUOTA
        return None

    def account(self, overlay: Overlay, reader: Reader, since: int) -> None:
        """Add the changes after revision `since`, which are all in `overlay`, to the usage."""
        changed: dict[bytes, StoredQuota] = {}
        for record in _records_after(overlay, since):
            flags, replaced, _, _, _, key_bytes, value_bytes = RECORD_HEAD.unpack_from(record)
            key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_bytes]
            for stored in self._quotas_of(key):
                if stored.uncounted and key >= stored.uncounted:
                    continue
                size = 0 if flags & TOMBSTONE else key_bytes + value_bytes
                old_size = 0 if replaced == NO_CHANGE else _size(reader, replaced)
                stored.quota.used_keys += bool(size) - bool(old_size)
                stored.quota.used_bytes += size - old_size
                changed[stored.quota.prefix] = stored
        for stored in changed.values():
            _store(overlay, stored)

    def count_step(self, overlay: Overlay, reader: Reader) -> None:
        """Count the next keys of the first quota that has uncounted ones."""
        if not self._counting:
            return
        stored = self._counting[0]
        start, stop = span(stored.uncounted, prefix_end(stored.quota.prefix))
        keys = size = 0
        for store_key, key_meta in reader.iterate(CURRENT + start, current_bound(stop)):
            if keys >= STEP_KEYS or size >= STEP_BYTES:
                stored.uncounted = store_key[len(CURRENT) :]
                break
            keys += 1
            size += _size(reader, key_meta)
        else:
            stored.uncounted = b""
            del self._counting[0]
        stored.quota.used_keys += keys
        stored.quota.used_bytes += size
        _store(overlay, stored)

    def _quotas_of(self, key: bytes) -> list[StoredQuota]:
        found = [self.by_prefix.get(key[:length]) for length in self._lengths if length <= len(key)]
        return [stored for stored in found if stored is not None]


def _sizes_after(reader: Reader, writes: list[PutRequest | DeleteRangeRequest]) -> dict[bytes, int]:
    """The bytes of each key that the writes would change, with its value; 0 for a key that they would delete."""
    sizes: dict[bytes, int] = {}
    for write in writes:
        if isinstance(write, DeleteRangeRequest):
            start, stop = span(write.key, write.range_end)
            sizes.update([(key, 0) for key in sizes if start <= key and (stop is None or key < stop)])
            sizes.update((key, 0) for key, _ in reader.walk(start, stop, reader.revision))
        elif not write.ignore_value:
            sizes[write.key] = len(write.key) + len(write.value)
    return sizes


def _records_after(overlay: Overlay, since: int) -> Iterator[bytes]:
    for revision in range(since + 1, overlay.revision + 1):
        for number in count():
            record = overlay.pending.get(RECORD + CHANGE_ID.pack(revision, number))
            if record is None:
                break
            yield record


def _size(reader: Reader, change: bytes) -> int:
    """The bytes of key and value that a change has set. `change` begins with its id, as key metadata does."""
    return len(reader.record(change[:CHANGE_ID_BYTES])) - RECORD_HEAD_BYTES


def _store(overlay: Overlay, stored: StoredQuota) -> None:
    overlay.set_meta(QUOTA + stored.quota.prefix, stored.SerializeToString(deterministic=True))
