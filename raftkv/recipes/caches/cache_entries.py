"""The entry table of a cache, bounded by item count and by size.

Eviction uses the second-chance algorithm: a hit only sets the entry's `recently_used` flag. To make room, the oldest
entry is evicted. But if that entry is flagged, it gets a *second chance*: it loses the flag and becomes the newest.

A hit never reorders the table, so any thread can look up entries without a lock. (The `cachetools` library would need a
lock, because it reorders on every hit.)
"""

from __future__ import annotations

import dataclasses
import sys
from collections import OrderedDict
from typing import Final, Generic, TypeVar

V = TypeVar("V")
# The approximate overhead per entry, excluding the key and the value.
ENTRY_OVERHEAD_BYTES: Final = 300


@dataclasses.dataclass(slots=True)
class CacheEntry(Generic[V]):
    """One cached value. All times are `time.monotonic` values."""

    # The value is None if the source (the system being cached) has no such key.
    value: V | None
    size: int  # in bytes
    # The value includes all changes that the cache's watch reports up to this cluster revision.
    revision: int
    # The time at which the value expires.
    fresh_until: float
    # Until this time, the expired value may be served if its source is down.
    stale_until: float
    # A cache hit sets this flag. Eviction skips a flagged entry once, and clears the flag.
    recently_used: bool = False
    # The time at which reloading the expired value from the source last failed.
    failed_at: float | None = None


class EntryTable(Generic[V]):
    """Entries by key. Only one thread may change them."""

    def __init__(self, max_items: int, max_bytes: int) -> None:
        self.by_key: Final[OrderedDict[str, CacheEntry[V]]] = OrderedDict()
        self.bytes = 0
        self.evictions = 0
        self._max_items = max_items
        self._max_bytes = max_bytes

    def has_capacity(self, size: int) -> bool:
        """Return whether one more entry of this size fits without an eviction."""
        return len(self.by_key) < self._max_items and self.bytes + size <= self._max_bytes

    def add(self, key: str, entry: CacheEntry[V]) -> None:
        """Add or replace the entry of a key. An entry that is larger than the whole cache is not kept."""
        self.remove(key)
        if entry.size > self._max_bytes:
            return
        # Skip only a limited number of recently used entries, because other threads may set the `recently_used` flags
        # as fast as this loop clears them.
        chances = len(self.by_key)
        while not self.has_capacity(entry.size):
            oldest_key, oldest = next(iter(self.by_key.items()))
            if oldest.recently_used and chances:
                chances -= 1
                oldest.recently_used = False
                self.by_key.move_to_end(oldest_key)
            else:
                self.remove(oldest_key)
                self.evictions += 1
        self.by_key[key] = entry
        self.bytes += entry.size

    def remove(self, key: str) -> None:
        """Remove the entry of a key, if there is one."""
        entry = self.by_key.pop(key, None)
        if entry is not None:
            self.bytes -= entry.size

    def clear(self) -> None:
        """Remove all entries."""
        self.by_key.clear()
        self.bytes = 0


def estimate_size(value: object) -> int:
    """Estimate the size of `value` in bytes, including its attributes.

    Nested containers and dataclasses are counted with their contents. The attributes of other nested objects are
    skipped, because they could reference most of the program's memory.
    """
    size = 0
    seen_ids = set()
    stack = [value, getattr(value, "__dict__", None)]
    while stack:
        current = stack.pop()
        if id(current) in seen_ids:
            continue
        seen_ids.add(id(current))
        size += sys.getsizeof(current)
        if isinstance(current, dict):
            stack += (*current, *current.values())
        elif isinstance(current, (list, tuple, set, frozenset)):
            stack += current
        elif dataclasses.is_dataclass(current):
            stack += (getattr(current, field.name, None) for field in dataclasses.fields(current))
    return size
