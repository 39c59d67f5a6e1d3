"""Cached results with which the index serves a range at a past revision, such as the later pages of a paginated list.

A *cutoff* is a change id that names a past moment. There are two ways to read a range at a cutoff:

- Scan the records of all changes after the cutoff. This gives a `Difference` from the live keys. Its cost grows with
  the number of changes since the cutoff, in any range.
- Walk the history entries of the range. This gives the keys directly, and leaves a `Count` of them. Its cost grows with
  all changes that the range has ever had.

A reader tries both ways at once, and the read of the next page continues with the way that finished first.

Both results describe a fixed moment, so they never become wrong, and threads may share them.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import Final, NamedTuple

from raftkv.state.layout.keys import NO_CHANGE_ID, RECORD_HEAD, RECORD_HEAD_BYTES, RECORD_PREFIX, TOMBSTONE
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps
from raftkv.state.store import ReadableStore

KEPT_MAX: Final = 32
"""The most results that `Pasts` caches, and so the number of paginated lists that can benefit at the same time."""
_KEY_OVERHEAD_BYTES: Final = 56
_OVERHEAD_BYTES: Final = 400


class Count(NamedTuple):
    """The number of keys that the range [start, stop) had at a past moment, just before the change id `cutoff`."""

    start: bytes
    stop: bytes | None
    cutoff: bytes
    keys: int


class Difference(NamedTuple):
    """The keys of [start, stop) that were created or deleted between the change ids `cutoff` and `until`.

    Only keys that exist at exactly one of these two moments are listed. The lists are sorted, and never change.
    """

    start: bytes
    stop: bytes | None
    cutoff: bytes
    until: bytes
    created: list[bytes]
    deleted: list[bytes]
    key_bytes: int = 0

    def growth(self, start: bytes) -> int:
        """Return the number of created keys minus the number of deleted keys, among the keys from `start` on."""
        created = self.created
        deleted = self.deleted
        return len(created) - bisect_left(created, start) - len(deleted) + bisect_left(deleted, start)

    def extended(self, source: ReadableStore, until: bytes, bytes_max: int) -> Steps[Difference | None]:
        """Return a copy of this difference that also covers the changes up to the later change id `until`.

        Return None if its keys would take more than `bytes_max` of memory.
        """
        start = self.start
        stop = self.stop
        key_bytes = self.key_bytes
        created = self.created[:]
        deleted = self.deleted[:]
        cost = SEEK_COST + (len(created) + len(deleted)) // 256
        for _, record in source.iterate(RECORD_PREFIX + self.until, RECORD_PREFIX + until):
            flags, replaced_id, _, _, _, key_length, _ = RECORD_HEAD.unpack_from(record)
            if flags & TOMBSTONE or replaced_id == NO_CHANGE_ID:
                key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
                if start <= key and (stop is None or key < stop):
                    same, opposite = (deleted, created) if flags & TOMBSTONE else (created, deleted)
                    if (position := find(opposite, key)) is not None:
                        del opposite[position]
                        key_bytes -= key_length + _KEY_OVERHEAD_BYTES
                    elif (key_bytes := key_bytes + key_length + _KEY_OVERHEAD_BYTES) > bytes_max:
                        return None
                    else:
                        insort(same, key)
            if (cost := cost + 1 + len(record) // BYTES_PER_COST) >= STEP_COST:
                yield cost
                cost = 0
        yield cost
        return Difference(start, stop, self.cutoff, until, created, deleted, key_bytes)


Past = Count | Difference


class Pasts:
    """A cache of the `Count` and `Difference` results of the latest range reads at past revisions."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.size_bytes = 0
        # The cached results, the newest first. The list is only ever replaced as a whole, so threads need no lock.
        self._kept: list[Past] = []

    def find(self, start: bytes, stop: bytes | None, cutoff: bytes, now: bytes) -> Past | None:
        """Return a cached result for `cutoff` whose range includes `start` and ends at `stop`, or None.

        A `Difference` qualifies only if it covers no changes beyond `now`, the moment that the reader sees.
        """
        usable = (
            past
            for past in self._kept
            if past.cutoff == cutoff
            and past.stop == stop
            and past.start <= start
            and (isinstance(past, Count) or past.until <= now)
        )
        return max(usable, key=lambda past: past.start, default=None)

    def keep(self, past: Past, outdated: Past | None) -> None:
        """Cache `past` in place of `outdated`, and drop the results that no longer fit within the limits."""
        kept = []
        total = 0
        for each in (past, *(each for each in self._kept[: KEPT_MAX - 1] if each is not outdated)):
            size = _OVERHEAD_BYTES + len(each.start) + len(each.stop or b"")
            size += each.key_bytes if isinstance(each, Difference) else 0
            if total + size <= self.bytes_max:
                kept.append(each)
                total += size
        self._kept = kept
        self.size_bytes = total


def find(keys: list[bytes], key: bytes) -> int | None:
    """Return the position of a key in a sorted list, or None."""
    position = bisect_left(keys, key)
    return position if keys[position : position + 1] == [key] else None
