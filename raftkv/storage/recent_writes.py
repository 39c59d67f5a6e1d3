"""Remembers, in bounded memory, which keys were written since each open view of the state was taken.

Views are numbered in ascending order. A write records the hash of each key with the number of the newest open view. The
hashes are kept in two generations. When the older generation is dropped, the views that depended on it must treat every
key as written.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

GENERATION_KEYS = 80_000
"""The number of key hashes at which a new generation begins. A full generation takes about 5 MB."""


class RecentWrites:
    """The hashes of the keys that were recently written to a state. One thread adds keys, and any thread may query."""

    __slots__ = ("_older_view", "forgotten_view", "newer", "older", "written_view")

    def __init__(self) -> None:
        # This maps the hash of a key to the number of the newest open view at the time of the key's last write.
        self.newer: dict[int, int] = {}
        self.older: dict[int, int] = {}
        # The highest view number in `older`.
        self._older_view = 0
        self.written_view = 0
        """The number of the newest open view at the last recorded write. Views with higher numbers were taken after
        that write.
        """
        self.forgotten_view = 0
        """Views with this number or a lower one treat every key as written, so writes need not be recorded for them."""

    def add_all(self, keys: Iterable[bytes], newest_view: int) -> None:
        """Record the keys that are about to be written. `newest_view` is the number of the newest open view."""
        self.written_view = newest_view
        self.newer.update(zip(map(hash, keys), repeat(newest_view)))
        if len(self.newer) >= GENERATION_KEYS:
            # Start a new generation. The fields are assigned in the reverse of the order in which `may_have` reads
            # them, so that a concurrent reader misses no key.
            self.forgotten_view, self._older_view = self._older_view, newest_view
            self.older = self.newer
            self.newer = {}

    def may_have(self, key: bytes, view: int) -> bool:
        """Return False if `key` definitely was not written since the view with this number was taken."""
        key_hash = hash(key)
        return self.newer.get(key_hash, 0) >= view or self.older.get(key_hash, 0) >= view or view <= self.forgotten_view

    def clear(self) -> None:
        """Forget all recorded writes, to free their memory. No view may be open."""
        self.newer = {}
        self.older = {}
