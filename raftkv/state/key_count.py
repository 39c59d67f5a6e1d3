"""Tracks the number of live keys, so that nobody has to count them.

The number is saved under the store key `m/keys` together with the revision, atomically with each change of the keys.
Older versions of raftkv and restores advance the revision without updating that key. The saved number is then ignored,
and the keys have to be counted once.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.state.keys import KEY_COUNT_KEY, REVISION_AND_COUNT
from raftkv.state.store import KeyValueStore


class KeyCount:
    """The number of keys in one replica."""

    __slots__ = ("_count", "_is_known", "_saved_revision")

    def __init__(self, store: KeyValueStore, revision: int) -> None:
        self._count = 0  # while the total is unknown, only the growth since loading
        self._saved_revision = 1  # the revision of an empty store
        stored = store.get(KEY_COUNT_KEY)
        if stored is not None and len(stored) == REVISION_AND_COUNT.size:
            self._saved_revision, self._count = REVISION_AND_COUNT.unpack(stored)
        self._is_known = self._saved_revision == revision

    @property
    def value(self) -> int | None:
        """The number of keys, or None until they have been counted."""
        return self._count if self._is_known else None

    def add(self, growth: int, revision: int, writes: dict[bytes, bytes | None]) -> None:
        """Account for a batch that ends at `revision`, and add the result to the batch's `writes`."""
        self._count += growth
        if self._is_known and revision != self._saved_revision:
            self._count = max(0, self._count)  # a key that a storage fault has brought back is deleted twice
            self._saved_revision = revision
            writes[KEY_COUNT_KEY] = REVISION_AND_COUNT.pack(revision, self._count)

    def begin_count(self) -> Callable[[int], None]:
        """Start counting a view that was taken just now. Return a function to call with the view's number of keys."""
        count_at_start = self._count

        def finish_count(count: int) -> None:
            self._count += count - count_at_start
            self._is_known = True

        return finish_count
