"""Remembers how many keys long ranges had, so that the next read of such a range need not count them again.

Every range response has the exact number of keys in the range, however small its limit. Without this cache, each page
of a list would count all later pages, and each look at the head of a queue would count its backlog.

A known count is corrected by what lies between the two reads: the keys that the new range leaves out at its start, and
the changes that were made since. A count is a fact about one moment, so it never becomes wrong, and threads may share
the cache.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftkv.state.keys import CHANGE_ID, NO_CHANGE_ID, RECORD_HEAD, RECORD_HEAD_BYTES, RECORD_PREFIX, TOMBSTONE
from raftkv.state.steps import BYTES_PER_COST, STEP_COST, Steps

if TYPE_CHECKING:
    from raftkv.state.mvcc import Reader

COUNT_MIN = 128
"""A shorter range is counted again."""
STOPS_MAX = 1024
COUNTS_PER_STOP_MAX = 32
"""Ranges with the same end share this many entries. A reader that pages through a list needs two."""
KEY_BYTES_MAX = 1024


class _Count(NamedTuple):
    start: bytes
    cutoff: bytes  # the count includes the changes before this change id
    keys: int


class RangeCounts:
    """The latest counts of one state machine, by the end of their range."""

    def __init__(self) -> None:
        self._counts: dict[bytes | None, tuple[_Count, ...]] = {}

    def remember(self, start: bytes, stop: bytes | None, cutoff: bytes, keys: int) -> None:
        """Note that [start, stop) had this many keys before the change `cutoff`."""
        if keys < COUNT_MIN or max(len(start), len(stop or b"")) > KEY_BYTES_MAX:
            return
        if stop not in self._counts and len(self._counts) >= STOPS_MAX:
            self._counts = {}
        others = [known for known in self._counts.get(stop, ()) if known.start != start]
        self._counts[stop] = (*others[1 - COUNTS_PER_STOP_MAX :], _Count(start, cutoff, keys))

    def derive(self, reader: Reader, start: bytes, stop: bytes | None, cutoff: bytes) -> Steps[int | None]:
        """Return the number of keys in [start, stop) before the change `cutoff`, or None if counting is cheaper."""
        oldest = CHANGE_ID.pack(max(reader.compact_revision, 0), 0)  # earlier records may have been swept
        known = max(
            (each for each in self._counts.get(stop, ()) if each.start <= start and oldest <= each.cutoff <= cutoff),
            default=None,
        )
        if known is None:
            return None
        keys, cost_left, cost = known.keys, known.keys // 2, 0
        if known.cutoff < cutoff:
            for _, record in reader.iterate(RECORD_PREFIX + known.cutoff, RECORD_PREFIX + cutoff):
                flags, replaced_id, _, _, _, key_length, _ = RECORD_HEAD.unpack_from(record)
                key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
                if known.start <= key and (stop is None or key < stop):
                    keys += -1 if flags & TOMBSTONE else replaced_id == NO_CHANGE_ID
                cost += 1 + len(record) // BYTES_PER_COST
                if cost >= STEP_COST:
                    yield cost
                    cost_left, cost = cost_left - cost, 0
                    if cost_left < 0:
                        return None
        for pairs, cost in reader.scan(known.start, start, cutoff):
            keys -= len(pairs)
            yield cost
            if (cost_left := cost_left - cost) < 0:
                return None
        return keys
