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
from collections.abc import Iterator, Mapping

from raftkv.state.keys import CHANGE_ID_BYTES, KEY_META, history_prefix, history_prefix_end
from raftkv.state.store import ReadableStore

BLIND_SEEK_COST = 10_000
"""In the units of `raftkv.state.steps`. A scan of this many small changes takes as long as passing 75,000 entries."""
_CHANGES_PER_READ = 256
"""A watch reads about this many changes at a time, and each of its reads repeats the seeks."""

CurrentMetas = Mapping[bytes, bytes | None]
"""The current metadata of each key, or None if the key does not exist."""


def change_ids(source: ReadableStore, metas: CurrentMetas, first: bytes) -> Iterator[bytes]:
    """Yield the ids of the keys' changes in order, from `first` on, which must lie after the compact revision."""
    merged = heapq.merge(*(_change_ids(source, key, meta, first) for key, meta in metas.items()))
    return (change_id for change_id, _ in itertools.groupby(merged) if change_id >= first)


def blind_seeks_cost(metas: CurrentMetas, first: bytes) -> int:
    """Return what `change_ids` may spend on deleted entries until all changes are read."""
    versions: list[int] = [
        KEY_META.unpack(meta)[3] if meta else 0 for meta in metas.values() if not meta or meta >= first
    ]
    reads = 1 + sum(versions) // _CHANGES_PER_READ
    return BLIND_SEEK_COST * reads * sum(version <= 1 for version in versions)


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
