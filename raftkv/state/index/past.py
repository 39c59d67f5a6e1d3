"""What the index needs besides the live keys to serve a range at a past cutoff, such as the later pages of a list.

There are two ways to read the past. The records after the cutoff give a `Difference` from the live keys, at the cost of
what has changed since, anywhere. The history entries of the range give its keys directly, at the cost of all that ever
happened there, and that leaves a `Count`. A reader tries both at once, and the next page goes on with the winner.

Both are facts about a moment, so they never become wrong, and threads may share them.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import Final, NamedTuple

from raftkv.state.keys import NO_CHANGE_ID, RECORD_HEAD, RECORD_HEAD_BYTES, RECORD_PREFIX, TOMBSTONE
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps
from raftkv.state.store import ReadableStore

KEPT_MAX: Final = 32
"""So many lists can be paged through at the same time."""
_KEY_OVERHEAD_BYTES: Final = 56
_OVERHEAD_BYTES: Final = 400


class Count(NamedTuple):
    """[start, stop) had this many keys at the cutoff."""

    start: bytes
    stop: bytes | None
    cutoff: bytes
    keys: int


class Difference(NamedTuple):
    """The keys of [start, stop) that exist at only one of two cutoffs. The lists are sorted, and never change."""

    start: bytes
    stop: bytes | None
    cutoff: bytes
    until: bytes
    created: list[bytes]
    deleted: list[bytes]
    key_bytes: int = 0

    def growth(self, start: bytes) -> int:
        """Return how many keys the range has gained from `start` on."""
        created = self.created
        deleted = self.deleted
        return len(created) - bisect_left(created, start) - len(deleted) + bisect_left(deleted, start)

    def extended(self, source: ReadableStore, until: bytes, bytes_max: int) -> Steps[Difference | None]:
        """Return the difference up to a later cutoff, or None if it would take more than `bytes_max`."""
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
    """What the latest reads of the past have found out."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.size_bytes = 0
        self._kept: list[Past] = []  # the newest first; replaced as a whole, so threads need no lock

    def find(self, start: bytes, stop: bytes | None, cutoff: bytes, now: bytes) -> Past | None:
        """Return what is known about a range that includes this one, and usable by a reader at `now`."""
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
        """Add `past`, which takes the place of `outdated`."""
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
