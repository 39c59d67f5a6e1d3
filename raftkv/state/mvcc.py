"""`Reader`, which reads the key space at the current or a past revision.

A reader's source is the *store* (the database itself), a *view*, or an `Overlay`. A view is the store as it was at one
moment, for another thread. An overlay shows the store together with changes that are not written to it yet.

A *change id* consists of a revision and the position of the change within that revision. The store has three kinds of
entries, which `raftkv.state.keys` describes in detail:
- `c` + key: the current metadata of a *live* key, which is a key that exists now.
- `h` + key + change id: a history entry, which holds the metadata that the change replaced.
- `r` + change id: the *record* of the change, which holds a header (`RECORD_HEAD`), the key and the value.

Invariant: `Reader.compact_revision` <= the revision being read <= `Reader.revision`.

A range [start, stop) has no upper bound if `stop` is None. A *cutoff* is a change id that names a moment: a read at a
cutoff sees the changes before it. So a read can also see a transaction's first writes without its later ones.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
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
from raftkv.state.listing_cache import KEY_BYTES_MAX, LISTING_KEYS_MAX, ListingCache
from raftkv.state.range_counts import RangeCounts, count_keys
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps, TooMuchWork
from raftkv.state.store import StateDamaged

Pair = tuple[bytes, bytes]
"""A key and its metadata."""
_UNCHANGED = b""  # in place of metadata: the key has a history, but no change after the cutoff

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

    __slots__ = (
        "_counts",
        "compact_revision",
        "count_entries",
        "get",
        "iterate",
        "listings",
        "now",
        "revision",
    )

    def __init__(
        self,
        source: ReadableStore,
        revision: int,
        compact_revision: int,
        *,
        listings: ListingCache | None = None,
        count: Callable[[bytes, bytes | None], int] | None = None,
        counts: RangeCounts | None = None,
        now: bytes = b"",
    ) -> None:
        self.get = source.get
        self.iterate = source.iterate
        self.revision = revision
        self.compact_revision = compact_revision
        self.count_entries = count  # quickly counts the entries in [start, stop); only a view provides it
        self._counts = counts
        self.listings = listings  # caches the (key, metadata) pairs of ranges of live keys; None for a view
        self.now = now or CHANGE_ID.pack(revision + 1, 0)
        """The cutoff of the latest state. It lies within `revision` while a command is still writing that revision."""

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

    def cutoff(self, revision: int) -> bytes:
        """Return the cutoff at the end of `revision`, which must have passed `check_revision`."""
        return self.now if revision == self.revision else CHANGE_ID.pack(revision + 1, 0)

    def find_key_meta(self, key: bytes, revision: int) -> bytes | None:
        """Return the metadata of `key` at `revision`, or None if it did not exist."""
        return self.key_meta_at(key, self.cutoff(revision))

    def key_meta_at(self, key: bytes, cutoff: bytes) -> bytes | None:
        """Return the metadata of `key` at a cutoff, or None if it did not exist."""
        current_meta = self.get(b"c" + key)
        if cutoff == self.now or (current_meta is not None and current_meta[:CHANGE_ID_BYTES] < cutoff):
            return current_meta
        prefix = history_prefix(key)
        # The key's first history entry after the cutoff holds the wanted metadata. But if that metadata is itself newer
        # than the cutoff, the key did not exist then.
        for _, key_meta in self.iterate(prefix + cutoff, history_prefix_end(prefix)):
            return key_meta if key_meta[:CHANGE_ID_BYTES] < cutoff else None
        return None

    def walk(self, start: bytes, stop: bytes | None, revision: int) -> Iterator[Pair]:
        """Yield (key, metadata) in key order for [start, stop). `revision` must have passed `check_revision`."""
        return (pair for pairs, _ in self.scan(start, stop, self.cutoff(revision)) for pair in pairs)

    def scan(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Iterator[tuple[list[Pair], int]]:
        """Like `walk`, but in steps: yield the pairs that each step has found, which may be none, and its cost.

        Only the last step costs less than `STEP_COST`.
        """
        if stop is not None and start >= stop:
            return iter(())
        if cutoff != self.now:
            return _in_steps(self._walk_at(start, stop, cutoff))
        if self.listings is not None and (listing := self._cached_listing(self.listings, start, stop)) is not None:
            return iter(((listing, 1 + len(listing) // 2),))
        return _in_steps((key[1:], key_meta) for key, key_meta in self.iterate(b"c" + start, live_key_bound(stop)))

    def is_empty(self, start: bytes, stop: bytes) -> bool:
        """Return whether a directory has no live key. A crowded one costs no more than a small one."""
        listings = self.listings
        assert listings is not None, "only the state machine asks, whose readers have the cache"
        if (line := listings.by_creation.lines.get(start)) is not None:
            return not line.order
        if (listing := self._cached_listing(listings, start, stop)) is not None:
            return not listing
        if next(self.iterate(b"c" + start, b"c" + stop), None) is not None:
            return False
        listings.add_listing(start, stop, [])
        return True

    def count(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Steps[int]:
        """Return how many keys `scan` would yield."""
        if stop is not None and start >= stop:
            return 0
        count = None if self._counts is None else (yield from self._counts.derive(self, start, stop, cutoff))
        if count is None:
            count = yield from count_keys(self, start, stop, cutoff)
            assert count is not None, "no limit was set on the cost"
        self.remember_count(start, stop, cutoff, count)
        return count

    def remember_count(self, start: bytes, stop: bytes | None, cutoff: bytes, count: int) -> None:
        """Note how many keys a range has, so that `count` need not find out."""
        if self._counts is not None:
            self._counts.remember(start, stop, cutoff, count)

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
            pairs: list[Pair] = []
            for key, key_meta in entries:
                if len(pairs) == LISTING_KEYS_MAX or len(key) > KEY_BYTES_MAX:
                    listings.mark_large(parent_start)
                    return None
                pairs.append((key[1:], key_meta))
            listings.add_listing(parent_start, parent_stop, pairs)
            listing = listings.listing(start, stop)
        return listing

    def _walk_at(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield each key that the store knows, with its metadata at a past cutoff; None if it did not exist then."""
        # Merge two sorted streams. `history` yields the old metadata of each key that was replaced or deleted after the
        # cutoff. Every other live key is either unchanged or was created later.
        history = self._history(start, stop, cutoff)
        old_pair = next(history, None)
        for store_key, current_meta in self.iterate(b"c" + start, live_key_bound(stop)):
            key = store_key[1:]
            while old_pair is not None and old_pair[0] < key:
                yield old_pair[0], old_pair[1] or None
                old_pair = next(history, None)
            old_meta: bytes | None = _UNCHANGED
            if old_pair is not None and old_pair[0] == key:
                old_meta = old_pair[1]
                old_pair = next(history, None)
            if old_meta == _UNCHANGED:
                old_meta = current_meta if current_meta[:CHANGE_ID_BYTES] < cutoff else None
            yield key, old_meta
        while old_pair is not None:
            yield old_pair[0], old_pair[1] or None
            old_pair = next(history, None)

    def _history(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield each key that has a history, with its metadata at `cutoff`.

        The metadata is None if the key did not exist, and `_UNCHANGED` if it has not changed since. Leaving out the
        unchanged keys would make a read of one page look through the rest of the range for the next changed key.
        """
        end = history_bound(stop)  # the position of `stop` among the `h` entries
        entries = self.iterate(history_bound(start), end)
        prefix = b""  # `history_prefix` of the key whose entries are being read
        was_yielded = True  # whether the result for this key was yielded
        skip_count = 0
        while (entry := next(entries, None)) is not None:
            store_key, key_meta = entry
            if store_key[:-CHANGE_ID_BYTES] != prefix:
                if not was_yielded:
                    yield key_from_history_prefix(prefix), _UNCHANGED
                prefix = store_key[:-CHANGE_ID_BYTES]
                was_yielded = False
                skip_count = 0
            if not was_yielded and store_key[-CHANGE_ID_BYTES:] >= cutoff:
                was_yielded = True
                skip_count = 0
                yield key_from_history_prefix(prefix), key_meta if key_meta[:CHANGE_ID_BYTES] < cutoff else None
                continue
            skip_count += 1
            if skip_count == _SKIPS_BEFORE_SEEK:
                entries = self.iterate(history_prefix_end(prefix) if was_yielded else prefix + cutoff, end)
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

    def fill_key_value(self, kv: KeyValue, key: bytes, key_meta: bytes, value: bytes) -> None:
        """Set all fields of `kv` from a key, its metadata and its value."""
        kv.key = key
        kv.mod_revision, _, kv.create_revision, kv.version, lease = KEY_META.unpack(key_meta)
        if lease:
            kv.lease = lease
        kv.value = value

    def records(self, revision: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield (change id, record) for all changes up to `revision` that are still readable, oldest first.

        Compacted records are skipped even if they are still in the store, or have come back. Replicas with the same
        compact revision therefore give the same result.
        """
        entries = self.iterate(RECORD_PREFIX, RECORD_PREFIX + CHANGE_ID.pack(revision + 1, 0))
        pairs = ((key[1:], record) for key, record in entries)
        return self._still_readable(pairs)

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
        cost_max: float = float("inf"),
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
            TooMuchWork: during the iteration, once it has cost more than `cost_max`.
        """
        if from_revision < self.compact_revision:
            raise Refused(self.refusal(RefusalCode.COMPACTED))
        return self._changes(from_revision, limit, prev_kv, key_filter, cost_max)

    def _changes(
        self,
        from_revision: int,
        limit: int,
        prev_kv: bool,
        key_filter: Callable[[bytes], object] | None,
        cost_left: float,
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
                events.append(event := self.event(mod_revision, position, record, key, prev_kv))
                cost_left -= 2 + event.prev_kv.ByteSize() // BYTES_PER_COST if prev_kv else 1
            if (cost_left := cost_left - 1 - len(record) // BYTES_PER_COST) < 0:
                raise TooMuchWork
        if revision:
            yield revision, events

    def changed_keys(self, first_revision: int, last_revision: int) -> Iterator[tuple[bytes, bytes, bytes]]:
        """Yield (change id, record, key) for each change of these revisions that the store still has."""
        first, end = CHANGE_ID.pack(first_revision, 0), CHANGE_ID.pack(last_revision + 1, 0)
        for store_key, record in self.iterate(RECORD_PREFIX + first, RECORD_PREFIX + end):
            (key_length,) = RECORD_KEY_LENGTH.unpack_from(record, RECORD_KEY_LENGTH_OFFSET)
            yield store_key[1:], record, record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]

    def event(self, mod_revision: int, position: int, record: bytes, key: bytes, prev_kv: bool) -> Event:
        """Return the watch event for the record of a change."""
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


def _in_steps(found: Iterable[tuple[bytes, bytes | None]]) -> Iterator[tuple[list[Pair], int]]:
    pairs: list[Pair] = []
    cost = SEEK_COST
    for key, key_meta in found:
        if key_meta is not None:
            pairs.append((key, key_meta))
        cost += 1 + len(key) // BYTES_PER_COST
        if cost >= STEP_COST:
            yield pairs, cost
            pairs, cost = [], 0
    yield pairs, cost
