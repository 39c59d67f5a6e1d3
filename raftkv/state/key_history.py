"""Finds the changes of single keys through their history entries, and estimates what that costs.

LevelDB's iterators have no upper bound. A seek or a step beyond a key's last history entry goes on until it finds
another key's entry, and passes every entry in between that a compaction has deleted. There may be a million of those.

A key's current metadata usually shows which entry is its last, so the read can stop there. But a key that is missing,
or unchanged since it was created, may or may not have the entries of an earlier life. Looking for them is a *blind
seek*.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterator, Mapping
from functools import partial

from raftkv.state.keys import CHANGE_ID_BYTES, HISTORY_END, KEY_META, history_prefix, history_prefix_end
from raftkv.state.store import ReadableStore

_CHANGES_PER_READ = 256
"""A watch reads about this many changes at a time, and each of its reads repeats the seeks."""

CurrentMetas = Mapping[bytes, bytes | None]
"""The current metadata of each key, or None if the key does not exist."""
SeekCost = Callable[[Callable[[], object]], float]
"""Returns the cost of a blind seek, in the units of `raftkv.state.steps`. It may call its argument to try the seek."""


def change_ids(source: ReadableStore, metas: CurrentMetas, first: bytes) -> Iterator[bytes]:
    """Yield the ids of the keys' changes in order, from `first` on, which must lie after the compact revision."""
    merged = heapq.merge(*(_change_ids(source, key, meta, first) for key, meta in metas.items()))
    return (change_id for change_id, _ in itertools.groupby(merged) if change_id >= first)


def blind_seeks_cost(source: ReadableStore, metas: CurrentMetas, first: bytes, seek_cost: SeekCost) -> float:
    """Return what `change_ids` may spend on deleted entries until all changes are read."""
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
    """Yield the ids of a key's changes from `first` on, in order, with repeats and perhaps an earlier one."""
    if meta and meta < first:
        return
    prefix = history_prefix(key)
    stop = prefix + meta[:CHANGE_ID_BYTES] + b"\0" if meta else history_prefix_end(prefix)
    for store_key, replaced in source.iterate(prefix + first, stop):
        yield replaced[:CHANGE_ID_BYTES]  # the put that creates a key has no entry of its own
        yield store_key[-CHANGE_ID_BYTES:]
    if meta:
        yield meta[:CHANGE_ID_BYTES]
