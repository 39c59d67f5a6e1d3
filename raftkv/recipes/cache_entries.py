"""The entries of a cache, within a limit of items and of bytes.

Eviction is by "second chance": a hit only marks its entry, and the oldest entry without a mark goes. So any thread can
look up an entry without a lock while the event loop changes the table. The caches of cachetools reorder on each hit,
and would need one.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import OrderedDict
from typing import Final, Generic, TypeVar

V = TypeVar("V")
ENTRY_BYTES: Final = 300  # about what an entry takes without its key and its value


@dataclasses.dataclass(slots=True)
class Entry(Generic[V]):
    """One answer of the source. Times are those of `time.monotonic`."""

    value: V | None  # None: the source has no such key
    size: int
    revision: int  # it has all changes that were announced up to this revision
    fresh_until: float
    stale_until: float  # until then it may be served while the source is down
    used: bool = False
    failed_at: float | None = None  # when the last attempt to load it again has failed


class Entries(Generic[V]):
    """Entries by key. Only one thread may change them."""

    def __init__(self, max_items: int, max_bytes: int) -> None:
        self.by_key: Final[OrderedDict[str, Entry[V]]] = OrderedDict()
        self.bytes = 0
        self.evictions = 0
        self._max_items = max_items
        self._max_bytes = max_bytes

    def has_room(self, size: int) -> bool:
        """Whether one more entry of this size fits without an eviction."""
        return len(self.by_key) < self._max_items and self.bytes + size <= self._max_bytes

    def add(self, key: str, entry: Entry[V]) -> None:
        """Replace the entry of a key. An entry that is larger than the whole cache is not kept."""
        self.remove(key)
        if entry.size > self._max_bytes:
            return
        chances = len(self.by_key)  # limited, because other threads may mark entries as fast as they are unmarked
        while not self.has_room(entry.size):
            oldest_key, oldest = next(iter(self.by_key.items()))
            if oldest.used and chances:
                chances -= 1
                oldest.used = False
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
    """The bytes of a value, with the contents of containers and dataclasses, and the value's own attributes.

    The attributes of other objects are not followed further: they may lead to a whole program.
    """
    size, seen, todo = 0, set(), [value, getattr(value, "__dict__", None)]
    while todo:
        each = todo.pop()
        if id(each) in seen:
            continue
        seen.add(id(each))
        size += sys.getsizeof(each)
        if isinstance(each, dict):
            todo += (*each, *each.values())
        elif isinstance(each, (list, tuple, set, frozenset)):
            todo += each
        elif dataclasses.is_dataclass(each):
            todo += (getattr(each, field.name, None) for field in dataclasses.fields(each))
    return size
