"""`Reader`, which reads the key space at the current or a past revision.

A reader's source is the database itself, a *view*, or an `Overlay`. A view is the database as it was at one moment, for
another thread. An overlay shows the database together with changes that are not written to it yet.

The live keys come from the `LiveIndex`, as far as it has them in memory.

A *change id* consists of a revision and the position of the change within that revision. The database has three kinds
of entries, which `raftkv.state.layout.keys` describes in detail:
- `c` + key: the current metadata of a *live* key, which is a key that exists now.
- `h` + key + change id: a history entry, which holds the metadata that the change replaced.
- `r` + change id: the *record* of the change, which holds a header (`RECORD_HEAD`), the key and the value.

Invariant: `Reader.compact_revision` <= the revision being read <= `Reader.revision`.

A range [start, stop) has no upper bound if `stop` is None. A *cutoff* is a change id that names a moment: a read at a
cutoff sees the changes before it. So a read can also see a transaction's first writes without its later ones.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Generator, Iterator
from heapq import merge
from operator import itemgetter

from raftkv._pb.common_pb2 import Event, KeyValue
from raftkv.state.index.live_index import LiveIndex
from raftkv.state.index.pages import Pair
from raftkv.state.index.past import Count, Difference, Past, find
from raftkv.state.layout.keys import (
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
)
from raftkv.state.reading.key_history import SeekCost, blind_seeks_cost, change_ids
from raftkv.state.results import Refusal, RefusalCode, Refused
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps, TooMuchWork, in_steps
from raftkv.state.store import ReadableStore, StateDamaged

# A placeholder for a key's metadata. It means that the key has history entries, but none after the cutoff of the read.
_UNCHANGED = b""

# A placeholder for the metadata of a key that has been deleted. It compares as newer than any change id.
_DELETED = b"\xff"
_HISTORY_LEAD = 3
"""`Reader._race` reads a past revision in two ways at once: through the history entries, and through the records of
later changes. The first way may do this many times as much work as the second.
"""
_meta_of = itemgetter(1)
_ASSUMED_REVISIONS = 1000
"""When `Reader._scan_or_look_up` estimates the average cost of scanning a revision, it adds this many imaginary
revisions with one small change each. A few large revisions then cannot distort the average.
"""

_SKIPS_BEFORE_SEEK = 8
"""After skipping this many history entries of one key, seek instead of iterating further. A seek costs about as much as
eight iterator steps.
"""


class Reader:
    """The key space at one moment.

    `key_meta` is a key's packed metadata: (id of the change that set the key, create revision, version, lease).
    """

    __slots__ = ("_source", "compact_revision", "get", "index", "iterate", "now", "revision")

    def __init__(
        self,
        source: ReadableStore,
        revision: int,
        compact_revision: int,
        *,
        index: LiveIndex | None = None,
        now: bytes = b"",
    ) -> None:
        """Create a reader of `source`. `index` must show the same moment as `source`.

        Without an index, everything is read from `source`.
        """
        self._source = source
        self.get = source.get
        self.iterate = source.iterate
        self.revision = revision
        self.compact_revision = compact_revision
        self.index = LiveIndex() if index is None else index
        self.now = now or CHANGE_ID.pack(revision + 1, 0)
        """The change id just after the latest change that this reader sees. It lies within `revision` while a command
        is still writing that revision.
        """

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
        """Return the cutoff for a read at `revision`: the change id before which the read sees all changes.

        `revision` must have passed `check_revision`.
        """
        return self.now if revision == self.revision else CHANGE_ID.pack(revision + 1, 0)

    def find_key_meta(self, key: bytes, revision: int) -> bytes | None:
        """Return the metadata of `key` at `revision`, or None if it did not exist."""
        return self.key_meta_at(key, self.cutoff(revision))

    def live(self, key: bytes) -> bytes | None:
        """Return the current metadata of `key`, or None if it does not exist."""
        return self.index.get(self._source, key)

    def key_meta_at(self, key: bytes, cutoff: bytes) -> bytes | None:
        """Return the metadata of `key` just before the change id `cutoff`, or None if it did not exist then."""
        current_meta = self.index.get(self._source, key)
        if cutoff == self.now or (current_meta is not None and current_meta < cutoff):
            return current_meta
        return self._replaced_meta(key, cutoff)

    def _replaced_meta(self, key: bytes, cutoff: bytes) -> bytes | None:
        prefix = history_prefix(key)
        # The key's first history entry from the change id `cutoff` on holds the wanted metadata. But if that metadata
        # is itself not older than `cutoff`, the key did not exist at that moment.
        for _, key_meta in self.iterate(prefix + cutoff, history_prefix_end(prefix)):
            return key_meta if key_meta[:CHANGE_ID_BYTES] < cutoff else None
        return None

    def without_index(self) -> Reader:
        """Return a reader of the same moment that reads only the database, and not the in-memory index."""
        return Reader(self._source, self.revision, self.compact_revision, now=self.now)

    def walk(self, start: bytes, stop: bytes | None, revision: int) -> Iterator[Pair]:
        """Yield (key, metadata) in key order for [start, stop). `revision` must have passed `check_revision`."""
        return (pair for pairs, _ in self.scan(start, stop, self.cutoff(revision)) for pair in pairs)

    def scan(
        self, start: bytes, stop: bytes | None, cutoff: bytes, keys_per_cost: int = 1
    ) -> Iterator[tuple[list[Pair], int]]:
        """Read the keys of [start, stop) as they were just before the change id `cutoff`, in key order and in steps.

        Each step yields a list of (key, metadata) pairs, which may be empty, and the cost of the step. For
        `keys_per_cost`, see `LiveIndex.scan`.
        """
        if cutoff == self.now or (stop is not None and start >= stop):
            return self.index.scan(self._source, start, stop, keys_per_cost)
        return self._scan_past(start, stop, cutoff, keys_per_cost)

    def count(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Steps[int]:
        """Return the number of keys that [start, stop) had just before the change id `cutoff`."""
        if cutoff == self.now or (stop is not None and start >= stop):
            return (yield from self.index.count(self._source, start, stop))
        if not self._can_remember(cutoff):
            return (yield from self._count_in_history(start, stop, cutoff)).keys
        past = self.index.pasts.find(start, stop, cutoff, self.now)
        if not isinstance(past, Count):
            steps = self._race(start, stop, cutoff, past)
            try:
                while True:
                    yield next(steps)[1]
            except StopIteration as finished:
                past = finished.value[0]
        if isinstance(past, Difference):
            return (yield from self.index.count(self._source, start, stop)) - past.growth(start)
        if past.start == start:
            return past.keys
        keys = past.keys - (yield from self._count_in_history(past.start, start, cutoff)).keys
        self.index.pasts.keep(Count(start, stop, cutoff, keys), outdated=past)
        return keys

    def _can_remember(self, cutoff: bytes) -> bool:
        """Return whether the results of a read at `cutoff` may be cached in `index.pasts` for other readers.

        What a read finds at a compacted cutoff depends on how much compacted data has been deleted, so it must not be
        shared.
        """
        return self.index.pasts.bytes_max > 0 and cutoff >= CHANGE_ID.pack(self.compact_revision + 1, 0)

    def _race(
        self, start: bytes, stop: bytes | None, cutoff: bytes, known: Difference | None
    ) -> Generator[tuple[list[Pair], int], None, tuple[Past, bytes]]:
        """Read a range at a past `cutoff` in two ways, in alternating steps, until one of them has finished.

        One way walks the history entries of the range, and the other scans the records of all changes since `cutoff`;
        see `raftkv.state.index.past`. Like `scan`, this yields the keys that the walk finds, and the cost of each step.

        Returns:
            The result of the way that finished first, and the start of the part of the range that has not been yielded.
        """
        if known is not None and known.until == self.now:
            return known, start
        pasts = self.index.pasts
        live_keys = self.index.count_at_least(start, stop)
        base = known or Difference(start, stop, cutoff, cutoff, [], [])
        by_records = base.extended(self._source, self.now, pasts.bytes_max // 2)
        by_history = in_steps(self._walk_at(start, stop, cutoff))
        # Do not advance the scan of the records or the walk through the history while it cannot be the first to finish.
        # The scan costs at least 1 for each revision, and the walk costs at least 1 for each live key.
        records_cost_min: float = CHANGE_ID.unpack(self.now)[0] - CHANGE_ID.unpack(base.until)[0]
        records_cost = history_cost = keys = 0
        past: Past | None = None
        rest = start
        while past is None:
            if max(records_cost, records_cost_min) <= STEP_COST + live_keys + history_cost // _HISTORY_LEAD:
                try:
                    records_cost += (cost := next(by_records))
                except StopIteration as finished:
                    # The result is None if the `Difference` would take too much memory. The walk through the history
                    # then continues alone.
                    past = finished.value
                    records_cost_min = float("inf")
                else:
                    yield [], cost
            elif (step := next(by_history, None)) is None:
                past = Count(start, stop, cutoff, keys)
            else:
                if pairs := step[0]:
                    keys = keys + len(pairs)
                    rest = pairs[-1][0] + b"\0"
                history_cost += step[1]
                yield step
        # Do not cache the result of a small read, because it could evict the result that a long, paginated list depends
        # on.
        if known is not None or live_keys or history_cost >= STEP_COST:
            pasts.keep(past, outdated=known)
        return past, rest

    def _count_in_history(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Steps[Count]:
        keys = 0
        for pairs, cost in in_steps(self._walk_at(start, stop, cutoff)):
            keys += len(pairs)
            yield cost
        return Count(start, stop, cutoff, keys)

    def _scan_past(
        self, start: bytes, stop: bytes | None, cutoff: bytes, keys_per_cost: int
    ) -> Iterator[tuple[list[Pair], int]]:
        known = self.index.pasts.find(start, stop, cutoff, self.now)
        if isinstance(known, Count) or not self._can_remember(cutoff):
            yield from in_steps(self._walk_at(start, stop, cutoff))
            return
        past, start = yield from self._race(start, stop, cutoff, known)
        if isinstance(past, Count):
            return
        deleted = past.deleted
        low = bisect_left(past.deleted, start)
        for pairs, cost in self.index.scan(self._source, start, stop, keys_per_cost):
            high = bisect_right(deleted, pairs[-1][0], low) if pairs else low
            if low == high and max(map(_meta_of, pairs), default=b"") < cutoff:
                yield pairs, cost
            else:
                yield [], cost
                yield from self._taken_back(pairs, deleted[low:high], past)
            low = high
        yield from self._taken_back([], deleted[low:], past)

    def _taken_back(self, live: list[Pair], deleted: list[bytes], past: Difference) -> Iterator[tuple[list[Pair], int]]:
        """Yield the keys in `live` and `deleted` with the metadata that they had at `past.cutoff`.

        The keys come in steps, as from `scan`. Keys that did not exist at that cutoff are left out.
        """
        pairs: list[Pair] = []
        cost = 0
        for key, key_meta in merge(live, ((key, _DELETED) for key in deleted)):
            if key_meta < past.cutoff:
                pairs.append((key, key_meta))
            elif find(past.created, key) is None:
                if old_meta := self._replaced_meta(key, past.cutoff):
                    pairs.append((key, old_meta))
                if (cost := cost + SEEK_COST // 2 + len(key) // BYTES_PER_COST) >= STEP_COST:
                    yield pairs, cost
                    pairs = []
                    cost = 0
        yield pairs, cost

    def _walk_at(self, start: bytes, stop: bytes | None, cutoff: bytes) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield each key of [start, stop) that is live or has history entries, with its metadata at the past `cutoff`.

        The metadata is None if the key did not exist then.
        """
        # Merge two sorted streams. `history` yields the old metadata of each key that was replaced or deleted after the
        # cutoff. Every other live key is either unchanged or was created later.
        history = self._history(start, stop, cutoff)
        old_pair = next(history, None)
        for key, current_meta in self.walk(start, stop, self.revision):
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
        """Yield each key of [start, stop) that has history entries, with its metadata at the change id `cutoff`.

        The metadata is None if the key did not exist then, and `_UNCHANGED` if it has not changed since. Unchanged keys
        are yielded so that a read with a limit can stop early, instead of searching the rest of the range for the next
        changed key.
        """
        # `end` is the position of `stop` among the history entries.
        end = history_bound(stop)
        entries = self.iterate(history_bound(start), end)
        # The `history_prefix` of the key whose entries are being read.
        prefix = b""
        # Whether the result for the key whose entries are being read has been yielded.
        was_yielded = True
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

        Compacted records are skipped even if they have not been deleted yet, or if a storage fault has brought them
        back. Replicas with the same compact revision therefore give the same result.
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
        keys: Collection[bytes] = (),
        seek_cost: SeekCost | None = None,
    ) -> Iterator[tuple[int, list[Event]]]:
        """Yield the revisions from `from_revision` on, in order, each with all its events.

        Args:
            from_revision: 1 or more. It may equal the compact revision, whose events are all kept.
            limit: the maximum number of revisions.
            prev_kv: include the previous state of each key if it is not compacted.
            key_filter: only events whose key passes this filter are included. If a revision has no such event, it is
                yielded with an empty list.
            keys: if given, these must include all keys that pass `key_filter`. Revisions that change none of these keys
                may then be left out.
            seek_cost: estimates the cost of looking up `keys` in their history entries. Without it, they are looked up
                even if a scan of all changes would be cheaper.
        Raises:
            Refused: COMPACTED, before iteration starts. A future revision is not refused; it yields nothing.
            TooMuchWork: during the iteration, once it has cost more than `cost_max`.
        """
        if from_revision < self.compact_revision:
            raise Refused(self.refusal(RefusalCode.COMPACTED))
        return self._changes(from_revision, limit, prev_kv, key_filter, cost_max, keys, seek_cost)

    def _records_from(
        self, revision: int, keys: Collection[bytes], seek_cost: SeekCost | None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the stored records of changes from `revision` on.

        If `keys` is not empty, the records of other keys may be left out.
        """
        first = CHANGE_ID.pack(revision, 0)
        end = CHANGE_ID.pack(self.revision + 1, 0)
        records = self.iterate(RECORD_PREFIX + first, RECORD_PREFIX + end)
        return self._scan_or_look_up(records, revision, keys, seek_cost) if keys else records

    def _scan_or_look_up(
        self,
        records: Iterator[tuple[bytes, bytes]],
        first_revision: int,
        keys: Collection[bytes],
        seek_cost: SeekCost | None,
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the records of changes from `first_revision` on, including at least all changes of `keys`.

        Begin with the scan in `records`. As soon as the rest of that scan seems more expensive than a lookup in the
        history entries of `keys`, switch to the lookup, which yields only the records of `keys`.
        """
        metas = {key: self.live(key) for key in keys}
        first = CHANGE_ID.pack(first_revision, 0)
        lookup_cost = blind_seeks_cost(self._source, metas, first, seek_cost) if seek_cost else 0
        scan_cost = 0
        for store_key, record in records:
            revision, _ = CHANGE_ID.unpack_from(store_key, 1)
            revision_cost = (_ASSUMED_REVISIONS + scan_cost) / (_ASSUMED_REVISIONS + revision - first_revision)
            # The compaction deletes the history entries of the changes at the compact revision, so only the scan of the
            # records can find those changes.
            if revision > self.compact_revision and (self.revision + 1 - revision) * revision_cost > lookup_cost:
                for change_id in change_ids(self._source, metas, store_key[1:]):
                    if change_id < CHANGE_ID.pack(self.revision + 1, 0):
                        yield RECORD_PREFIX + change_id, self.record(change_id)
                return
            scan_cost += 1 + len(record) // BYTES_PER_COST
            yield store_key, record

    def _changes(
        self,
        from_revision: int,
        limit: int,
        prev_kv: bool,
        key_filter: Callable[[bytes], object] | None,
        cost_left: float,
        keys: Collection[bytes],
        seek_cost: SeekCost | None,
    ) -> Iterator[tuple[int, list[Event]]]:
        events: list[Event] = []
        revision = 0
        for store_key, record in self._records_from(from_revision, keys, seek_cost):
            mod_revision, position = CHANGE_ID.unpack_from(store_key, 1)
            if mod_revision != revision:
                if revision:
                    yield revision, events
                    limit -= 1
                elif keys and mod_revision > from_revision:
                    # Yield the last skipped revision without events, so that the caller makes progress even if reading
                    # `mod_revision` raises `TooMuchWork`.
                    yield mod_revision - 1, []
                    limit -= 1
                if limit <= 0:
                    return
                revision = mod_revision
                events = []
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
        """Yield (change id, record, key) for each change of these revisions that the database still has."""
        first = CHANGE_ID.pack(first_revision, 0)
        end = CHANGE_ID.pack(last_revision + 1, 0)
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
            # The flag EXPIRED means that the key was deleted because its lease expired.
            if flags & EXPIRED:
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
