"""The changes of a batch of entries that are applied but not written yet, as a layer over the store.

Later commands of the batch read the changes of earlier commands through the overlay. At the end of the batch, the state
machine stores all changes in one write.

All changes between two calls of `commit` belong to one revision and are numbered in order. The first of them opens the
revision, and `commit` or `rollback` ends it.

The store's keys begin with `c` (metadata of a live key), `h` (its history) or `r` (record of a change): see `keys`.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice

from raftkv.state.keys import (
    CHANGE_ID,
    CHANGE_ID_BYTES,
    KEY_META,
    KEY_META_BYTES,
    KEY_META_TAIL,
    LEASE_ID,
    LEASE_KEY,
    NO_CHANGE,
    NO_LEASE,
    RECORD_HEAD,
    TOMBSTONE,
    history_prefix,
)
from raftkv.state.lease_key_cache import LeaseKeyCache
from raftkv.state.listing_cache import ListingCache
from raftkv.state.mvcc import Reader
from raftkv.state.size import CURRENT_BYTES, RECORD_ID_BYTES
from raftkv.state.store import KeyValueStore

ABSENT = b"\xff absent"
"""What `pending.get` returns for a key that is not in the overlay. None would mean that the key is deleted."""


class Overlay:
    """A readable and writable layer over a store. `get` and `iterate` do the same as those of `KeyValueStore`."""

    def __init__(self, store: KeyValueStore, revision: int, listings: ListingCache, lease_keys: LeaseKeyCache) -> None:
        self.pending: dict[bytes, bytes | None] = {}
        """Keys of the store with their new values; None means deleted. No key is ever removed from this dict."""
        self.revision = revision
        """The last committed revision."""
        self._changes = 0  # how many changes the open revision has; 0 if none is open
        self.hash_input: list[bytes] = []
        """The changes in canonical bytes, for the rolling hash. The state machine empties the list after hashing it."""
        self.added_bytes = 0
        """By how many bytes the key space has grown, including the open revision; see `size`."""
        self._saved_bytes = 0  # `added_bytes` at the savepoint
        self._store = store
        self.listings = listings
        """The cache of listings. It must learn of every change of a live key."""
        self.get_stored = store.get
        """Reads a key from the store, without the changes in this overlay."""
        self._lease_keys = lease_keys  # the cache of keys by lease; it must learn of every attached and detached key
        self._sorted: list[bytes] = []  # the keys of `pending` when `_sorted_keys` was last called, in order

    def get(self, key: bytes) -> bytes | None:
        value = self.pending.get(key, ABSENT)
        return self.get_stored(key) if value is ABSENT else value

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        pending = self.pending
        order = self._sorted_keys()
        low = bisect_left(order, start)
        high = len(order) if stop is None else bisect_left(order, stop, low)
        if low == high:
            return self._store.iterate(start, stop)
        return self._merge(start, stop, [(key, pending[key]) for key in order[low:high]])

    def _merge(
        self, start: bytes, stop: bytes | None, changed: list[tuple[bytes, bytes | None]]
    ) -> Iterator[tuple[bytes, bytes]]:
        index = 0
        end = len(changed)
        for pair in self._store.iterate(start, stop):
            key = pair[0]
            while index < end and changed[index][0] < key:
                new_key, value = changed[index]
                index += 1
                if value is not None:
                    yield new_key, value
            if index < end and changed[index][0] == key:
                value = changed[index][1]
                index += 1
                if value is not None:
                    yield key, value
            else:
                yield pair
        for new_key, value in changed[index:]:
            if value is not None:
                yield new_key, value

    def _sorted_keys(self) -> list[bytes]:
        # A dict keeps the order of insertion, and no key is ever removed from `pending`, so new keys are at its end.
        new = len(self.pending) - len(self._sorted)
        if new > 8:
            self._sorted.extend(islice(self.pending, len(self._sorted), None))
            self._sorted.sort()  # about two sorted runs, so this is linear
        elif new:
            for key in islice(reversed(self.pending), new):
                insort(self._sorted, key)
        return self._sorted

    @property
    def read_revision(self) -> int:
        """The revision that a read of the overlay sees: the open one, or the last committed one if none is open."""
        return self.revision + 1 if self._changes else self.revision

    def reader(self, compact_revision: int) -> Reader:
        """A reader of the key space with all changes so far, including those of the open revision."""
        return Reader(self, self.read_revision, compact_revision, listings=self.listings)

    def put(self, key: bytes, value: bytes, lease: int) -> None:
        """Set a key in the open revision, and attach it to `lease` only; 0 means no lease."""
        pending = self.pending
        current_key = b"c" + key
        old_meta = pending.get(current_key, ABSENT)
        if old_meta is ABSENT:
            old_meta = self.get_stored(current_key)
        revision = self.revision + 1
        change_id = CHANGE_ID.pack(revision, self._changes)
        self._changes += 1
        if old_meta is None:
            replaced = NO_CHANGE
            create_revision = revision
            version = 1
            self.added_bytes += len(key) + CURRENT_BYTES
            if lease:
                pending[LEASE_KEY + LEASE_ID.pack(lease) + key] = b""
                self._lease_keys.attach(lease, key)
        else:
            replaced = old_meta[:CHANGE_ID_BYTES]  # the id of the change that set the old value
            _, _, create_revision, version, old_lease = KEY_META.unpack(old_meta)
            version += 1
            history_key = history_prefix(key) + change_id
            pending[history_key] = old_meta
            self.added_bytes += len(history_key) + KEY_META_BYTES
            if lease != old_lease:
                self._change_lease(key, old_lease, lease)
        pending[current_key] = key_meta = change_id + KEY_META_TAIL.pack(create_revision, version, lease)
        self.listings.put(key, key_meta)
        record = RECORD_HEAD.pack(0, replaced, create_revision, version, lease, len(key), len(value)) + key + value
        pending[b"r" + change_id] = record
        self.added_bytes += len(record) + RECORD_ID_BYTES
        self.hash_input.append(change_id)
        self.hash_input.append(record)

    def _change_lease(self, key: bytes, old_lease: int, lease: int) -> None:
        if old_lease:
            self.pending[LEASE_KEY + LEASE_ID.pack(old_lease) + key] = None
            self._lease_keys.detach(old_lease, key)
        if lease:
            self.pending[LEASE_KEY + LEASE_ID.pack(lease) + key] = b""
            self._lease_keys.attach(lease, key)

    def delete(self, key: bytes, key_meta: bytes, flags: int = TOMBSTONE) -> None:
        """Delete a key in the open revision, and detach it from its lease.

        Args:
            key_meta: the current metadata of the key.
            flags: flags of the record: TOMBSTONE, and EXPIRED if the lease has expired.
        """
        change_id = CHANGE_ID.pack(self.revision + 1, self._changes)
        self._changes += 1
        record = RECORD_HEAD.pack(flags, key_meta[:CHANGE_ID_BYTES], 0, 0, 0, len(key), 0) + key
        history_key = history_prefix(key) + change_id
        self.pending[history_key] = key_meta
        self.pending[b"c" + key] = None
        self.listings.delete(key)
        self.pending[b"r" + change_id] = record
        # The entry of the live key (`c`) is removed, and one of its history (`h`) is added.
        self.added_bytes += len(history_key) + KEY_META_BYTES - len(key) - CURRENT_BYTES + len(record) + RECORD_ID_BYTES
        if key_meta[-8:] != NO_LEASE:  # the last eight bytes are the id of the lease
            self.pending[LEASE_KEY + key_meta[-8:] + key] = None
            self._lease_keys.detach(LEASE_ID.unpack(key_meta[-8:])[0], key)
        self.hash_input.append(change_id)
        self.hash_input.append(record)

    def set_meta(self, store_key: bytes, value: bytes | None) -> None:
        """Set or delete replicated data outside the key space, and add that to the rolling hash."""
        self.pending[store_key] = value
        self.hash_input.append(store_key + (value or b""))

    def commit(self) -> int:
        """End the open revision, if there is one, and return the latest revision."""
        if self._changes:
            self._changes = 0
            self.revision += 1
        return self.revision

    def savepoint(self) -> dict[bytes, bytes | None]:
        """A copy of `pending`, to which `rollback` can return. Call this while no revision is open."""
        assert self._changes == 0, "a savepoint inside a revision"
        self._saved_bytes = self.added_bytes
        return dict(self.pending)

    def rollback(self, savepoint: dict[bytes, bytes | None]) -> None:
        """Undo the changes of the open revision. A savepoint can be used only once, because it becomes `pending`."""
        if self._changes:
            del self.hash_input[-2 * self._changes :]
        self._changes = 0
        self.added_bytes = self._saved_bytes
        self.listings.forget()
        self._lease_keys.forget()
        self.pending = savepoint
        self._sorted = []
