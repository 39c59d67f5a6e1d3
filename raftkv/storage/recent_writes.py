"""Remembers, in bounded memory, which keys were written since each open view of the state was taken.

Views are numbered in ascending order. A write notes the hash of each key with the number of the newest view. The notes
are kept in two generations. When the older one is dropped, every key counts as written for the views that it concerned.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

GENERATION_KEYS = 80_000
"""A generation of this many keys takes about 5 MB."""


class RecentWrites:
    """The notes of one state. One thread adds to them, and any thread may ask."""

    __slots__ = ("_older_view", "forgotten_view", "newer", "older", "written_view")

    def __init__(self) -> None:
        self.newer: dict[int, int] = {}  # the hash of a key -> the newest view at its last write
        self.older: dict[int, int] = {}
        self._older_view = 0  # the highest number in `older`
        self.written_view = 0
        """The newest view at the last noted write. Nothing was written since any later one."""
        self.forgotten_view = 0
        """For this view and earlier ones, every key counts as written, so writes need not be noted."""

    def add_all(self, keys: Iterable[bytes], newest_view: int) -> None:
        """Note keys that are about to be written."""
        self.written_view = newest_view
        self.newer.update(zip(map(hash, keys), repeat(newest_view)))
        if len(self.newer) >= GENERATION_KEYS:  # the order is the reverse of that in `may_have`
            self.forgotten_view, self._older_view = self._older_view, newest_view
            self.older = self.newer
            self.newer = {}

    def may_have(self, key: bytes, view: int) -> bool:
        """Return False if `key` definitely was not written since the view with this number was taken."""
        key_hash = hash(key)
        return self.newer.get(key_hash, 0) >= view or self.older.get(key_hash, 0) >= view or view <= self.forgotten_view

    def clear(self) -> None:
        """Free the notes. No view may be open."""
        self.newer = {}
        self.older = {}
