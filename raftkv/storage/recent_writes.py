"""Remembers, in a fixed amount of memory, which keys may have been written since a view of the state was taken.

Views are numbered in ascending order. A write stamps two slots per key, chosen by its hash, with the number of the
newest view. If either slot has a lower number than some view, the key is unchanged since that view. So this is a Bloom
filter that serves all views at once, and never needs to be cleared.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterable

SLOT_MASK = (1 << 19) - 1
"""The slots take 4 MiB. After 30,000 keys were written, one other key in 85 appears to have been."""
SECOND_SLOT_SHIFT = 32


class RecentWrites:
    """The slots of one state. One thread stamps them, and any thread may read them."""

    def __init__(self) -> None:
        # Anonymous pages take no memory until they are written.
        self.slots = memoryview(mmap.mmap(-1, 8 * (SLOT_MASK + 1), flags=mmap.MAP_PRIVATE)).cast("Q")

    def add_all(self, keys: Iterable[bytes], newest_view: int) -> None:
        """Note keys that are about to be written."""
        slots = self.slots
        for key_hash in map(hash, keys):
            slots[key_hash & SLOT_MASK] = slots[key_hash >> SECOND_SLOT_SHIFT & SLOT_MASK] = newest_view

    def may_have(self, key: bytes, view: int) -> bool:
        """Return False if `key` definitely was not written since the view with this number was taken."""
        slots, key_hash = self.slots, hash(key)
        return slots[key_hash & SLOT_MASK] >= view and slots[key_hash >> SECOND_SLOT_SHIFT & SLOT_MASK] >= view
