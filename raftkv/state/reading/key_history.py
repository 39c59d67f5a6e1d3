"""Finds the changes of single keys through their history entries, and estimates what that costs.

LevelDB's iterators have no upper bound. A seek or a step beyond a key's last history entry goes on until it finds
another key's entry, and passes every entry in between that a compaction has deleted. There may be a million of those.

A key's current metadata usually shows which of its history entries is the last, so the read can stop there. But a key
that is missing, or unchanged since it was created, may or may not have entries from before an earlier deletion. Looking
for those entries is a *blind seek*.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from raftkv.state.layout.keys import CHANGE_ID_BYTES, HISTORY_END, KEY_META, history_prefix, history_prefix_end
from raftkv.state.store import ReadableStore

_CHANGES_PER_READ = 256
"""The approximate number of changes that a watch reads at a time. Each read repeats the seeks for the watched keys."""

CurrentMetas = Mapping[bytes, bytes | None]
"""The current metadata of each key, or None if the key does not exist."""
SeekCost = Callable[[Callable[[], object]], float]
"""A function that returns the cost of a blind seek, which is a search for history entries that may not exist. The cost
is in the units of `raftkv.state.steps`. The function may call its argument, which performs the seek, to measure it.
"""


def change_ids(source: ReadableStore, metas: CurrentMetas, first: bytes) -> Iterator[bytes]:
    """Yield the ids of all changes of the keys in `metas`, in order, starting at the change id `first`.

    `first` must lie after the compact revision.
    """
    merged = heapq.merge(*(_change_ids(source, key, meta, first) for key, meta in metas.items()))
    return (change_id for change_id, _ in itertools.groupby(merged) if change_id >= first)


def blind_seeks_cost(source: ReadableStore, metas: CurrentMetas, first: bytes, seek_cost: SeekCost) -> float:
    """Estimate the total cost of the blind seeks that `change_ids` makes until all changes of the keys are read.

    A blind seek looks for history entries that may not exist, and may have to step over many deleted entries.
    """
    cost = 0.0
    changes_max = 0
    for key, meta in metas.items():
        if meta is None or meta >= first:
            version: int = KEY_META.unpack(meta)[3] if meta else 0
            changes_max += version
            if version <= 1:
                cost += seek_cost(partial(_seek_beyond, source, key))
    return cost * (1 + changes_max // _CHANGES_PER_READ)


def _seek_beyond(source: ReadableStore, key: bytes) -> None:
    next(source.iterate(history_prefix_end(history_prefix(key)), HISTORY_END), None)


def _change_ids(source: ReadableStore, key: bytes, meta: bytes | None, first: bytes) -> Iterator[bytes]:
    """Yield the ids of the changes of `key` in order, starting at the change id `first`.

    An id may be yielded more than once, and the first id may lie before `first`.
    """
    if meta and meta < first:
        return
    prefix = history_prefix(key)
    stop = prefix + meta[:CHANGE_ID_BYTES] + b"\0" if meta else history_prefix_end(prefix)
    for store_key, replaced in source.iterate(prefix + first, stop):
        # Also yield the id of the replaced change, because the put that creates a key has no history entry of its own.
        yield replaced[:CHANGE_ID_BYTES]
        yield store_key[-CHANGE_ID_BYTES:]
    if meta:
        yield meta[:CHANGE_ID_BYTES]
