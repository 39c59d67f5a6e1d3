"""`Reader`, which reads the key space at the current or a past revision.

A reader's source is the *store* (the database itself), a *view*, or an `Overlay`. A view is a point-in-time snapshot of
the store for another thread. An overlay shows the store together with changes that are not written to it yet.

A *change id* consists of a revision and the position of the change within that revision. The store has three kinds of
entries, which `raftkv.state.keys` describes in detail:
- `c` + key: the current metadata of a *live* key, which is a key that exists now.
- `h` + key + change id: a history entry, which holds the metadata that the change replaced.
- `r` + change id: the *record* of the change, which holds a header (`RECORD_HEAD`), the key and the value.

Invariant: `Reader.compact_revision` <= the revision being read <= `Reader.revision`.

A range [start, stop) has no upper bound if `stop` is None.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Protocol

from raftkv._pb.common_pb2 import Event, KeyValue
from raftkv.state.keys import (
    CHANGE_ID,
    CHANGE_ID_BYTES,
    EXPIRED,
    KEY_META,
    NO_CHANGE_ID,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_KEY_LENGTH,
    RECORD_KEY_LENGTH_OFFSET,
    RECORD_PREFIX,
    TOMBSTONE,
    history_bound,
    history_prefix,
    history_prefix_end,
    key_from_history_prefix,
    live_key_bound,
)
from raftkv.state.listing_cache import LISTING_KEYS_MAX, ListingCache
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.store import StateDamaged

_SKIPS_BEFORE_SEEK = 8
"""After skipping this many history entries of one key, seek instead of iterating further. A seek costs about as much as
eight iterator steps.
"""


class ReadableStore(Protocol):
    """What a reader reads: a store, a view of it, or an overlay."""

    def get(self, key: bytes) -> bytes | None: ...

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]: ...


class Reader:
    """The key space at one moment.

    `key_meta` is a key's packed metadata: (id of the change that set the key, create revision, version, lease).
    """

    __slots__ = ("_count", "_listings", "compact_revision", "get", "iterate", "revision", "swept")

    def __init__(
        self,
        source: ReadableStore,
        revision: int,
        compact_revision: int,
        *,
        swept: bool = False,
        listings: ListingCache | None = None,
        count: Callable[[bytes, bytes | None], int] | None = None,
    ) -> None:
        self.get = source.get
        self.iterate = source.iterate
        self.revision = revision
        self.compact_revision = compact_revision
        self.swept = swept
        """Whether all compacted data has been deleted from the store, which happens gradually after a compaction.
        If some remains, `records` has to filter it out."""
        self._count = count  # quickly counts the entries in [start, stop); only a view provides it
        self._listings = listings  # caches the (key, metadata) pairs of ranges of live keys; None for a view

    def refusal(self, code: RefusalCode) -> Refusal:
        """Describe why a request is refused: `code`, plus this reader's current and compact revisions."""
        return Refusal(code, self.revision, self.compact_revision)

    def check_revision(self, revision: int) -> int:
        """Return the revision to read at.

        Args:
            revision: as in a request; 0 and below mean the latest.
        Raises:
            Refused: FUTURE_REVISION or COMPACTED. The compact revision itself can still be read.
        """
        if revision <= 0:
            return self.revision
        if revision > self.revision:
            raise Refused(self.refusal(RefusalCode.FUTURE_REVISION))
        if revision < self.compact_revision:
            raise Refused(self.refusal(RefusalCode.COMPACTED))
        return revision

    def find_key_meta(self, key: bytes, revision: int) -> bytes | None:
        """Return the metadata of `key` at `revision`, or None if it did not exist.

        `revision` must have passed `check_revision`.
        """
        current_meta = self.get(b"c" + key)
        if revision == self.revision:
            return current_meta
        cutoff_id = CHANGE_ID.pack(revision + 1, 0)  # the id of the first change after `revision`
        if current_meta is not None and current_meta[:CHANGE_ID_BYTES] < cutoff_id:
            return current_meta
        prefix = history_prefix(key)
        # The key's first history entry after `revision` holds the wanted metadata. But if that metadata is itself newer
        # than `revision`, the key did not exist at `revision`.
        for _, key_meta in self.iterate(prefix + cutoff_id, history_prefix_end(prefix)):
            return key_meta if key_meta[:CHANGE_ID_BYTES] < cutoff_id else None
        return None

    def walk(self, start: bytes, stop: bytes | None, revision: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, metadata) in key order for [start, stop). `revision` must have passed `check_revision`."""
        if stop is not None and start >= stop:
            return iter(())
        if revision == self.revision:
            if (
                self._listings is not None
                and (listing := self._cached_listing(self._listings, start, stop)) is not None
            ):
                return iter(listing)
            return ((key[1:], key_meta) for key, key_meta in self.iterate(b"c" + start, live_key_bound(stop)))
        return self._walk_at(start, stop, CHANGE_ID.pack(revision + 1, 0))

    def count(self, start: bytes, stop: bytes | None, revision: int) -> int:
        """Return how many keys `walk` would yield."""
        if self._count is not None and revision == self.revision and (stop is None or start < stop):
            return self._count(b"c" + start, live_key_bound(stop))
        return sum(1 for _ in self.walk(start, stop, revision))

    def _cached_listing(
        self, listings: ListingCache, start: bytes, stop: bytes | None
    ) -> list[tuple[bytes, bytes]] | None:
        """Return the cached (key, metadata) pairs for [start, stop), or None.

        On a cache miss, try to cache the parent directory, which includes the requested keys. For example, a miss for
        the prefix "locks/a/" caches all keys under "locks/".
        """
        listing = listings.listing(start, stop)
        if listing is None and (parent := listings.parent_to_list(start, stop)) is not None:
            parent_start, parent_stop = parent
            entries = self.iterate(b"c" + parent_start, b"c" + parent_stop)
            pairs = [(key[1:], key_meta) for key, key_meta in islice(entries, LISTING_KEYS_MAX + 1)]
            if len(pairs) > LISTING_KEYS_MAX:
                listings.mark_large(parent_start)
            else:
                listings.add_listing(parent_start, parent_stop, pairs)
                listing = listings.listing(start, stop)
        return listing

    def cache_listing(self, start: bytes, stop: bytes | None, revision: int, pairs: list[tuple[bytes, bytes]]) -> None:
        """Cache `pairs`, which must be the complete output of `walk` for [start, stop)."""
        if self._listings is not None and revision == self.revision:
            self._listings.add_listing(start, stop, pairs)

    def _walk_at(self, start: bytes, stop: bytes | None, cutoff_id: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Walk the keys of a past revision. `cutoff_id` is the id of the first change after that revision."""
        # Merge two sorted streams. `history` yields (key, old metadata) for each key that was replaced or deleted after
        # the revision. Every other live key is either unchanged or was created later.
        history = self._history(start, stop, cutoff_id)
        old_pair = next(history, None)  # (key, metadata); the metadata is None if the key did not exist yet
        for store_key, current_meta in self.iterate(b"c" + start, live_key_bound(stop)):
            key = store_key[1:]
            while old_pair is not None and old_pair[0] < key:
                if old_pair[1] is not None:
                    yield old_pair[0], old_pair[1]
                old_pair = next(history, None)
            if old_pair is not None and old_pair[0] == key:
                if old_pair[1] is not None:
                    yield key, old_pair[1]
                old_pair = next(history, None)
            elif current_meta[:CHANGE_ID_BYTES] < cutoff_id:
                yield key, current_meta
        while old_pair is not None:
            if old_pair[1] is not None:
                yield old_pair[0], old_pair[1]
            old_pair = next(history, None)

    def _history(self, start: bytes, stop: bytes | None, cutoff_id: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield (key, metadata as of a past revision) for each key that was replaced or deleted after that revision.

        The metadata is None if the key did not exist. For `cutoff_id`, see `_walk_at`.
        """
        end = history_bound(stop)  # the position of `stop` among the `h` entries
        entries = self.iterate(history_bound(start), end)
        prefix = b""  # `history_prefix` of the key whose entries are being read
        was_yielded = False  # whether the result for this key was yielded
        skip_count = 0
        while (entry := next(entries, None)) is not None:
            store_key, key_meta = entry
            if store_key[:-CHANGE_ID_BYTES] != prefix:
                prefix = store_key[:-CHANGE_ID_BYTES]
                was_yielded = False
                skip_count = 0
            if not was_yielded and store_key[-CHANGE_ID_BYTES:] >= cutoff_id:
                was_yielded = True
                skip_count = 0
                yield key_from_history_prefix(prefix), key_meta if key_meta[:CHANGE_ID_BYTES] < cutoff_id else None
                continue
            skip_count += 1
            if skip_count == _SKIPS_BEFORE_SEEK:
                entries = self.iterate(history_prefix_end(prefix) if was_yielded else prefix + cutoff_id, end)
                skip_count = 0

    def record(self, change_id: bytes) -> bytes:
        """Return the record of a change.

        Raises:
            StateDamaged: the record is missing.
        """
        record = self.get(b"r" + change_id)
        if record is None:
            revision, position = CHANGE_ID.unpack(change_id)
            raise StateDamaged(f"the state refers to a missing record: change {position} of revision {revision}")
        return record

    def value(self, key: bytes, key_meta: bytes) -> bytes:
        """Return the value that `key` had with this metadata."""
        return self.record(key_meta[:CHANGE_ID_BYTES])[RECORD_HEAD_BYTES + len(key) :]

    def values(self, pairs: Sequence[tuple[bytes, bytes]]) -> list[bytes]:
        """Return the values for pairs of key and metadata, in the order of the pairs.

        The records are read oldest first, because records written together share a disk block. This is ten times as
        fast as key order if the store exceeds its cache. Metadata starts with the change id, so it sorts by age.
        """
        values = [b""] * len(pairs)
        for index in sorted(range(len(pairs)), key=lambda index: pairs[index][1]):
            key, key_meta = pairs[index]
            values[index] = self.value(key, key_meta)
        return values

    def fill_key_value(self, kv: KeyValue, key: bytes, key_meta: bytes, value: bytes) -> None:
        """Set all fields of `kv` from a key, its metadata and its value."""
        kv.key = key
        kv.mod_revision, _, kv.create_revision, kv.version, lease = KEY_META.unpack(key_meta)
        if lease:
            kv.lease = lease
        kv.value = value

    def records(self, revision: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield (change id, record) for all changes up to `revision` that are still readable, oldest first.

        Compacted records are skipped even if they are still in the store. Replicas with the same compact revision
        therefore give the same result.
        """
        entries = self.iterate(RECORD_PREFIX, RECORD_PREFIX + CHANGE_ID.pack(revision + 1, 0))
        pairs = ((key[1:], record) for key, record in entries)
        return pairs if self.swept else self._still_readable(pairs)

    def _still_readable(self, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        """Drop each record from before the compact revision, unless it holds its key's value at that revision."""
        first_uncompacted_id = CHANGE_ID.pack(max(self.compact_revision, 0), 0)
        for change_id, record in pairs:
            if change_id < first_uncompacted_id:
                flags, _, _, _, _, key_length, _ = RECORD_HEAD.unpack_from(record)
                key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
                key_meta = None if flags & TOMBSTONE else self.find_key_meta(key, self.compact_revision)
                if key_meta is None or key_meta[:CHANGE_ID_BYTES] != change_id:
                    continue
            yield change_id, record

    def changes(
        self,
        from_revision: int,
        limit: int,
        *,
        prev_kv: bool = False,
        key_filter: Callable[[bytes], object] | None = None,
    ) -> Iterator[tuple[int, list[Event]]]:
        """Yield the revisions from `from_revision` on, in order, each with all its events.

        Args:
            from_revision: 1 or more. It may equal the compact revision, whose events are all kept.
            limit: the maximum number of revisions.
            prev_kv: include the previous state of each key if it is not compacted.
            key_filter: only events whose key passes this filter are included. If a revision has no such event, it is
                yielded with an empty list.
        Raises:
            Refused: COMPACTED, before iteration starts. A future revision is not refused; it yields nothing.
        """
        if from_revision < self.compact_revision:
            raise Refused(self.refusal(RefusalCode.COMPACTED))
        return self._changes(from_revision, limit, prev_kv, key_filter)

    def _changes(
        self, from_revision: int, limit: int, prev_kv: bool, key_filter: Callable[[bytes], object] | None
    ) -> Iterator[tuple[int, list[Event]]]:
        events: list[Event] = []
        revision = 0
        for store_key, record in self.iterate(
            RECORD_PREFIX + CHANGE_ID.pack(from_revision, 0), RECORD_PREFIX + CHANGE_ID.pack(self.revision + 1, 0)
        ):
            mod_revision, position = CHANGE_ID.unpack_from(store_key, 1)
            if mod_revision != revision:
                if revision:
                    yield revision, events
                    limit -= 1
                if limit <= 0:
                    return
                revision, events = mod_revision, []
            (key_length,) = RECORD_KEY_LENGTH.unpack_from(record, RECORD_KEY_LENGTH_OFFSET)
            key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
            if key_filter is None or key_filter(key):
                events.append(self._event(mod_revision, position, record, key, prev_kv))
        if revision:
            yield revision, events

    def _event(self, mod_revision: int, position: int, record: bytes, key: bytes, prev_kv: bool) -> Event:
        flags, replaced_id, create_revision, version, lease, key_length, _ = RECORD_HEAD.unpack_from(record)
        event = Event()
        event.kv.key = key
        event.kv.mod_revision = mod_revision
        if flags & TOMBSTONE:
            event.type = Event.DELETE
            if flags & EXPIRED:  # deleted because its lease expired
                event.expired = True
        else:
            event.kv.create_revision = create_revision
            event.kv.version = version
            event.kv.lease = lease
            event.kv.value = record[RECORD_HEAD_BYTES + key_length :]
        # `prev_kv` is the key's state at mod_revision - 1. `replaced_id` is the id of the change that this one
        # replaced. It is NO_CHANGE_ID for a put that creates the key, and such a put usually has no `prev_kv`.
        # But if `position` > 0, the key may have existed until an earlier change of the same revision deleted it.
        if prev_kv and (replaced_id != NO_CHANGE_ID or position) and mod_revision - 1 >= self.compact_revision:
            key_meta = self.find_key_meta(key, mod_revision - 1)
            if key_meta is not None:
                self.fill_key_value(event.prev_kv, key, key_meta, self.value(key, key_meta))
        return event
