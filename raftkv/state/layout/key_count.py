"""Tracks the number of live keys, so that nobody has to count them.

The number is saved under the store key `m/keys` together with the revision, atomically with each change of the keys.
Older versions of raftkv and restores advance the revision without updating that key. The saved number is then ignored,
and the keys have to be counted once.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.state.layout.keys import KEY_COUNT_KEY, REVISION_AND_COUNT
from raftkv.state.store import KeyValueStore


class KeyCount:
    """The number of keys in one replica."""

    __slots__ = ("_count", "_is_known", "_saved_revision")

    def __init__(self, store: KeyValueStore, revision: int) -> None:
        # The number of live keys. While `_is_known` is False, it may be off by a constant, which a recount corrects.
        self._count = 0
        # The revision at which the count was last saved. An empty database has revision 1.
        self._saved_revision = 1
        stored = store.get(KEY_COUNT_KEY)
        if stored is not None and len(stored) == REVISION_AND_COUNT.size:
            self._saved_revision, self._count = REVISION_AND_COUNT.unpack(stored)
        self._is_known = self._saved_revision == revision

    @property
    def value(self) -> int | None:
        """The number of keys, or None until they have been counted."""
        return self._count if self._is_known else None

    def add(self, growth: int, revision: int, writes: dict[bytes, bytes | None]) -> None:
        """Add `growth` to the number of keys, after a batch of log entries that ends at `revision`.

        If the total is known, also add it to the batch's `writes`, so that it is saved together with the keys.
        """
        self._count += growth
        if self._is_known and revision != self._saved_revision:
            # The count could drop below 0 if a storage fault has brought back a deleted key, which is then deleted a
            # second time.
            self._count = max(0, self._count)
            self._saved_revision = revision
            writes[KEY_COUNT_KEY] = REVISION_AND_COUNT.pack(revision, self._count)

    def begin_count(self) -> Callable[[int], None]:
        """Start a recount of the keys, and return a function to call with the counted number.

        The caller must count the keys in a view of the database that it has taken just before this call.
        """
        count_at_start = self._count

        def finish_count(count: int) -> None:
            self._count += count - count_at_start
            self._is_known = True

        return finish_count
