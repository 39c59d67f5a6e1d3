"""`Overlay`, a write buffer that holds the changes of a batch of log entries.

The overlay lies over the state's database. One client key is represented by several database entries.

Later commands of the batch read the changes of earlier commands through the overlay. At the end of the batch, the state
machine stores all changes in one write. A very large batch *spills* into the database before that; see
`raftkv.state.writing.unfinished`.

A put or delete *opens* a new revision, unless one is open already. All further changes belong to that revision until
`close_revision` is called. A *change id* consists of the revision and the change's position within it.

The prefix of a database key says what the database entry holds (see `raftkv.state.layout.keys`):

    b"c"     the current metadata of a live key
    b"h"     the history of a key: its metadata before a change
    b"r"     the record of a change: its flags and metadata, the key and the value
    b"l/k"   the attachment of a key to a lease (`KEYS_BY_LEASE_PREFIX`)
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from itertools import islice

from raftkv.state.index.live_index import LiveIndex
from raftkv.state.index.pages import Pair
from raftkv.state.layout.keys import (
    CHANGE_ID,
    CHANGE_ID_BYTES,
    KEY_META,
    KEY_META_BYTES,
    KEY_META_WITHOUT_ID,
    KEYS_BY_LEASE_PREFIX,
    LARGE_ANSWER_PREFIX,
    LEASE_ID,
    NO_CHANGE_ID,
    NO_LEASE,
    RECORD_HEAD,
    SPILLED_PREFIX,
    TOMBSTONE,
    history_prefix,
)
from raftkv.state.layout.size import LIVE_KEY_OVERHEAD, RECORD_STORE_KEY_BYTES
from raftkv.state.reading.mvcc import Reader
from raftkv.state.steps import STEP_COST, Steps
from raftkv.state.store import KeyValueStore
from raftkv.state.writing.lease_key_cache import LeaseKeyCache
from raftkv.state.writing.operations import Operations

NOT_PENDING = b"\xff absent"
"""A sentinel for a key that is not in `Overlay.pending`. None cannot be used, because it marks a deleted key."""
SPILL_CHANGES = 4096
"""An overlay *spills* (writes its changes to the database before the batch ends) when it holds this many changes. Puts
on the fast path of `plain_puts` do not count, because the size of their log entry already limits what they write.
"""
BYTES_PER_CHANGE = 2048
"""A large change counts as several towards `SPILL_CHANGES`: one more for every `BYTES_PER_CHANGE` bytes."""
_SPILLED_PREFIXES = (b"c", b"h", b"r", KEYS_BY_LEASE_PREFIX)


class Overlay:
    """A readable and writable layer over a database. `get` and `iterate` work as in `KeyValueStore`."""

    def __init__(
        self,
        store: KeyValueStore,
        revision: int,
        index: LiveIndex,
        lease_keys: LeaseKeyCache,
        operations: Operations | None = None,
    ) -> None:
        self.pending: dict[bytes, bytes | None] = {}
        """The buffered writes: database keys with their new values, where None means deleted. The dict only grows,
        until `spill_if_full` replaces it.
        """
        self.lease_store_keys: list[bytes] = []
        """The keys in `pending` that describe leases or the attachment of keys to leases. This list exists because
        searching `pending` for them would be slow.
        """
        self.revision = revision
        """The latest complete revision. New changes belong to the next revision, until
        `close_revision` completes it.
        """
        # The number of changes in the open revision, or 0 if no revision is open.
        self._open_change_count = 0
        self.hash_input: list[bytes] = []
        """The changes in canonical bytes, for the running hash of all changes, which replicas compare to detect
        corruption. The state machine clears the list after hashing it.
        """
        self.added_bytes = 0
        """The growth of the key space in bytes, including the open revision; see `raftkv.state.layout.size`."""
        self.unspilled_changes = 0
        self.spill_changes = SPILL_CHANGES
        self.write_spilled: Callable[[dict[bytes, bytes | None]], None] | None = None
        """A function that writes a part of a large batch to the database early. If it is None, `spill_if_full` does
        nothing.
        """
        self.has_spilled = False
        self.created_keys = self.deleted_keys = 0
        self.operations = operations or Operations()
        self._store = store
        self.index = index
        """The in-memory index of live keys, including the changes in this overlay. Every put and delete
        must update it.
        """
        self.get_from_store = store.get
        """Reads a key from the database, without the changes in this overlay."""
        # A cache of the keys that are attached to leases. Every attach and detach must update it.
        self._lease_keys = lease_keys
        # The last result of `_sorted_keys`.
        self._sorted_keys_cache: list[bytes] = []

    def get(self, key: bytes) -> bytes | None:
        value = self.pending.get(key, NOT_PENDING)
        return self.get_from_store(key) if value is NOT_PENDING else value

    def live(self, key: bytes) -> bytes | None:
        """Return the current metadata of a client's key, or None if it does not exist."""
        return self.index.get(self, key)

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        pending = self.pending
        sorted_keys = self._sorted_keys()
        low = bisect_left(sorted_keys, start)
        high = len(sorted_keys) if stop is None else bisect_left(sorted_keys, stop, low)
        if low == high:
            return self._store.iterate(start, stop)
        return self._merge(start, stop, [(key, pending[key]) for key in sorted_keys[low:high]])

    def _merge(
        self, start: bytes, stop: bytes | None, changes: list[tuple[bytes, bytes | None]]
    ) -> Iterator[tuple[bytes, bytes]]:
        index = 0
        end = len(changes)
        for pair in self._store.iterate(start, stop):
            key = pair[0]
            while index < end and changes[index][0] < key:
                new_key, value = changes[index]
                index += 1
                if value is not None:
                    yield new_key, value
            if index < end and changes[index][0] == key:
                value = changes[index][1]
                index += 1
                if value is not None:
                    yield key, value
            else:
                yield pair
        for new_key, value in changes[index:]:
            if value is not None:
                yield new_key, value

    def _sorted_keys(self) -> list[bytes]:
        # A dict keeps the order of insertion, and no key is ever removed from `pending`, so new keys are at its end.
        new_key_count = len(self.pending) - len(self._sorted_keys_cache)
        # Sorting is faster for many new keys, and inserting is faster for a few.
        if new_key_count > 8:
            self._sorted_keys_cache.extend(islice(self.pending, len(self._sorted_keys_cache), None))
            # The list is mostly sorted already, so this takes about linear time.
            self._sorted_keys_cache.sort()
        elif new_key_count:
            for key in islice(reversed(self.pending), new_key_count):
                insort(self._sorted_keys_cache, key)
        return self._sorted_keys_cache

    @property
    def read_revision(self) -> int:
        """The revision that reads see: `revision + 1` if that revision already has a change, otherwise `revision`."""
        return self.revision + 1 if self._open_change_count else self.revision

    def reader(self, compact_revision: int) -> Reader:
        """Return a reader of the key space with all changes so far, including those of the open revision."""
        return Reader(self, self.read_revision, compact_revision, index=self.index, now=self._now())

    def _now(self) -> bytes:
        return CHANGE_ID.pack(self.revision + 1, self._open_change_count)

    def put(self, key: bytes, value: bytes, lease: int, old_meta: bytes | None = NOT_PENDING) -> None:
        """Set a key, as a part of the revision that is being written (the *open* revision).

        `lease` replaces the key's previous lease; 0 means no lease. A caller that has just read the key's metadata can
        pass it as `old_meta`, which saves a lookup.
        """
        pending = self.pending
        if old_meta is NOT_PENDING:
            old_meta = self.index.get(self, key)
        revision = self.revision + 1
        change_id = CHANGE_ID.pack(revision, self._open_change_count)
        self._open_change_count += 1
        if old_meta is None:
            # The key is new, so this put replaces no earlier change.
            replaced_id = NO_CHANGE_ID
            create_revision = revision
            version = 1
            self.created_keys += 1
            # This is the size of the new `c` entry, which holds the key's current metadata.
            self.added_bytes += len(key) + LIVE_KEY_OVERHEAD
            if lease:
                self.set_lease_entry(KEYS_BY_LEASE_PREFIX + LEASE_ID.pack(lease) + key, b"")
                self._lease_keys.attach(lease, key)
        else:
            # The old metadata starts with the id of the change that set the old value.
            replaced_id = old_meta[:CHANGE_ID_BYTES]
            _, _, create_revision, version, old_lease = KEY_META.unpack(old_meta)
            version += 1
            history_key = history_prefix(key) + change_id
            pending[history_key] = old_meta
            self.added_bytes += len(history_key) + KEY_META_BYTES
            if lease != old_lease:
                self._change_lease(key, old_lease, lease)
        # A key's metadata consists of the id of its latest change, its create revision, its version and its lease.
        pending[b"c" + key] = key_meta = change_id + KEY_META_WITHOUT_ID.pack(create_revision, version, lease)
        self.index.set(key, key_meta, old_meta)
        # A record starts with its flags, which are 0 for a put.
        record = RECORD_HEAD.pack(0, replaced_id, create_revision, version, lease, len(key), len(value)) + key + value
        pending[b"r" + change_id] = record
        # Count both the record and its database key.
        self.added_bytes += len(record) + RECORD_STORE_KEY_BYTES
        self.unspilled_changes += 1 + len(record) // BYTES_PER_CHANGE
        self.hash_input.append(change_id)
        self.hash_input.append(record)

    def set_lease_entry(self, store_key: bytes, value: bytes | None) -> None:
        """Write the database entry of a lease, or of a key's attachment to a lease. None deletes the entry."""
        self.pending[store_key] = value
        self.lease_store_keys.append(store_key)

    def _change_lease(self, key: bytes, old_lease: int, lease: int) -> None:
        if old_lease:
            self.set_lease_entry(KEYS_BY_LEASE_PREFIX + LEASE_ID.pack(old_lease) + key, None)
            self._lease_keys.detach(old_lease, key)
        if lease:
            self.set_lease_entry(KEYS_BY_LEASE_PREFIX + LEASE_ID.pack(lease) + key, b"")
            self._lease_keys.attach(lease, key)

    def delete(self, key: bytes, key_meta: bytes, flags: int = TOMBSTONE) -> None:
        """Delete a key in the open revision, and detach it from its lease.

        Args:
            key_meta: the current metadata of the key.
            flags: flags of the record: TOMBSTONE, and EXPIRED if the lease has expired.
        """
        change_id = CHANGE_ID.pack(self.revision + 1, self._open_change_count)
        self._open_change_count += 1
        # The zeros are the create revision, version, lease and value length.
        record = RECORD_HEAD.pack(flags, key_meta[:CHANGE_ID_BYTES], 0, 0, 0, len(key), 0) + key
        history_key = history_prefix(key) + change_id
        self.pending[history_key] = key_meta
        self.pending[b"c" + key] = None
        self.index.set(key, None, key_meta)
        self.pending[b"r" + change_id] = record
        # The key's `c` entry is removed, and an `h` entry and a record are added.
        self.added_bytes += (
            len(history_key) + KEY_META_BYTES - len(key) - LIVE_KEY_OVERHEAD + len(record) + RECORD_STORE_KEY_BYTES
        )
        self.unspilled_changes += 1 + len(key) // BYTES_PER_CHANGE
        self.deleted_keys += 1
        # The last eight bytes of the metadata are the id of the key's lease.
        if key_meta[-8:] != NO_LEASE:
            self.set_lease_entry(KEYS_BY_LEASE_PREFIX + key_meta[-8:] + key, None)
            self._lease_keys.detach(LEASE_ID.unpack(key_meta[-8:])[0], key)
        self.hash_input.append(change_id)
        self.hash_input.append(record)

    def delete_range(self, start: bytes, stop: bytes | None) -> Steps[int]:
        """Delete the keys in [start, stop) as a part of the revision that is being written, and return their number."""
        deleted = 0
        while True:
            found: list[tuple[list[Pair], int]] = []
            # Delete the keys in rounds, each large enough for `spill_if_full` to write the buffered deletions to the
            # database afterwards.
            cost_left = SPILL_CHANGES + 2 * STEP_COST
            for step in self.reader(compact_revision=-1).scan(start, stop, self._now()):
                found.append(step)
                yield step[1]
                # Stop only after a step that has found a key, because only a found key advances `start`.
                if step[0] and (cost_left := cost_left - step[1]) <= 0:
                    break
            for pairs, cost in found:
                for key, key_meta in pairs:
                    self.delete(key, key_meta)
                if pairs:
                    deleted = deleted + len(pairs)
                    start = pairs[-1][0] + b"\0"
                yield cost
            self.spill_if_full()
            if cost_left > 0:
                return deleted

    def set_internal_entry(self, store_key: bytes, value: bytes | None) -> None:
        """Write an internal database entry, such as a role, and add it to `hash_input`. None deletes the entry."""
        self.pending[store_key] = value
        self.hash_input.append(store_key + (value or b""))

    def close_revision(self) -> int:
        """Close the open revision, if any, and return the latest revision."""
        if self._open_change_count:
            self._open_change_count = 0
            self.revision += 1
        return self.revision

    def spill_if_full(self) -> None:
        """Write the buffered changes of keys and the new large session results to the database, if there are many.

        No iteration over the overlay may be in progress.
        """
        if self.unspilled_changes < self.spill_changes or self.write_spilled is None:
            return
        spilled = self.pending
        self.pending = {key: spilled.pop(key) for key in list(spilled) if not key.startswith(_SPILLED_PREFIXES)}
        for key, value in list(self.pending.items()):
            # A large session result can be written early too, because its database key is written only once.
            if value is not None and key.startswith(LARGE_ANSWER_PREFIX):
                spilled[key] = self.pending.pop(key)
                spilled[SPILLED_PREFIX + key] = b""
                self.pending[SPILLED_PREFIX + key] = None
        self.unspilled_changes = 0
        self.lease_store_keys = []
        self._sorted_keys_cache = []
        self.write_spilled(spilled)
        self.has_spilled = True
