"""Remembers how many keys long ranges had, so that the next read of such a range need not count them again.

Every range response has the exact number of keys in the range, however small its limit. Without this cache, each page
of a list would count all later pages, and each look at the head of a queue would count its backlog.

A known count is corrected by what lies between the two reads: the keys that the new range leaves out at its start, and
the changes that were made since. A count is a fact about one moment, so it never becomes wrong, and threads may share
the cache.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftkv.state.keys import (
    CHANGE_ID,
    LIVE_KEY_PREFIX,
    NO_CHANGE_ID,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_PREFIX,
    TOMBSTONE,
    live_key_bound,
)
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps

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
        oldest = _oldest_cutoff(reader)
        known = max(
            (each for each in self._counts.get(stop, ()) if each.start <= start and oldest <= each.cutoff <= cutoff),
            default=None,
        )
        if known is None:
            return None
        growth = yield from _growth(reader, known.start, stop, known.cutoff, cutoff, cost_max=known.keys // 2)
        if growth is None:
            return None
        left_out = yield from count_keys(reader, known.start, start, cutoff, cost_max=known.keys // 2)
        return None if left_out is None else known.keys + growth - left_out


def count_keys(
    reader: Reader, start: bytes, stop: bytes | None, cutoff: bytes, cost_max: float = float("inf")
) -> Steps[int | None]:
    """Count the keys in [start, stop) before the change `cutoff`. Return None if a scan costs more than `cost_max`."""
    if stop is not None and start >= stop:
        return 0
    if reader.count_entries is not None and cutoff >= _oldest_cutoff(reader):
        # A view counts live keys several times faster than a scan, so it pays to take back the changes since `cutoff`.
        keys = reader.count_entries(LIVE_KEY_PREFIX + start, live_key_bound(stop))
        yield SEEK_COST + keys
        growth = yield from _growth(reader, start, stop, cutoff, reader.now, cost_max=keys)
        if growth is not None:
            return keys - growth
    keys = 0
    for pairs, cost in reader.scan(start, stop, cutoff):
        keys += len(pairs)
        yield cost
        if (cost_max := cost_max - cost) < 0:
            return None
    return keys


def _oldest_cutoff(reader: Reader) -> bytes:
    return CHANGE_ID.pack(max(reader.compact_revision, 0), 0)  # earlier records may have been swept


def _growth(
    reader: Reader, start: bytes, stop: bytes | None, since: bytes, until: bytes, cost_max: int
) -> Steps[int | None]:
    """Return how many keys [start, stop) gained between two cutoffs, or None if that costs more than `cost_max`."""
    if since == until:
        return 0
    if CHANGE_ID.unpack(until)[0] - CHANGE_ID.unpack(since)[0] > max(cost_max, STEP_COST):  # each has a record
        return None
    growth = cost = 0
    for _, record in reader.iterate(RECORD_PREFIX + since, RECORD_PREFIX + until):
        flags, replaced_id, _, _, _, key_length, _ = RECORD_HEAD.unpack_from(record)
        key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
        if start <= key and (stop is None or key < stop):
            growth += -1 if flags & TOMBSTONE else replaced_id == NO_CHANGE_ID
        cost += 1 + len(record) // BYTES_PER_COST
        if cost >= STEP_COST:
            yield cost
            cost_max, cost = cost_max - cost, 0
            if cost_max < 0:
                return None
    return growth
