"""The pieces of the index of live keys. Each piece covers the keys from its `first` up to the `first` of the next.

A `Page` has its keys in memory. When memory is short, a `Summary` takes its place, and the keys are read from the
database. The index shares pieces with its snapshots, so it changes a piece in place only if it is the `owner` of that
piece.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final

from raftkv.state.layout.keys import CREATE_REVISION

Pair = tuple[bytes, bytes]
"""A key and its metadata."""

KEY_OVERHEAD_BYTES: Final = 160
"""The memory that a key in a page needs besides its own bytes: two `bytes` objects, and a slot in three lists and an
array.
"""
PAGE_OVERHEAD_BYTES: Final = 400
FINGERPRINT_BYTES: Final = 2
# If a read by create revision covers at most this many keys of a page, sorting them is faster than finding them in the
# page's sorted cache `_by_creation`.
_SORTED_AT_ONCE: Final = 16


class Page:
    """Neighbouring live keys with their metadata, in key order."""

    __slots__ = ("_by_creation", "count", "first", "is_used", "keys", "metas", "owner", "size_bytes")

    def __init__(self, first: bytes, keys: list[bytes], metas: list[bytes], owner: object) -> None:
        self.first = first
        self.keys = keys
        self.metas = metas
        self.owner = owner
        self.count = len(keys)
        self.size_bytes = PAGE_OVERHEAD_BYTES + len(first) + sum(map(len, keys)) + KEY_OVERHEAD_BYTES * len(keys)
        self.is_used = False
        """Whether the page was used since the index last looked for memory to free."""
        # A cache of two parallel lists: the create revisions of the page's keys in ascending order, and the keys. It is
        # built only for pages that are read in the order of create revisions.
        self._by_creation: tuple[array[int], list[bytes]] | None = None

    def copy(self, owner: object) -> Page:
        """Return a copy of this page. `owner` may change the copy."""
        page = Page(self.first, self.keys[:], self.metas[:], owner)
        if (order := self._by_creation) is not None:
            page._by_creation = order[0][:], order[1][:]
        return page

    def bounds(self, start: bytes, stop: bytes | None) -> tuple[int, int]:
        """Return the slice bounds (low, high) of the keys in [start, stop) within `keys`."""
        low = bisect_left(self.keys, start)
        return low, self.count if stop is None else bisect_left(self.keys, stop, low)

    def insert(self, position: int, key: bytes, key_meta: bytes) -> int:
        """Add a key, and return the growth in bytes."""
        self.keys.insert(position, key)
        self.metas.insert(position, key_meta)
        self.count += 1
        if self._by_creation is not None:
            revisions, keys = self._by_creation
            revision, rank = _rank(revisions, keys, key, key_meta)
            revisions.insert(rank, revision)
            keys.insert(rank, key)
        self.size_bytes += (growth := len(key) + KEY_OVERHEAD_BYTES)
        return growth

    def remove(self, position: int) -> int:
        """Remove a key, and return the bytes that this frees."""
        key = self.keys.pop(position)
        key_meta = self.metas.pop(position)
        self.count -= 1
        if self._by_creation is not None:
            revisions, keys = self._by_creation
            _, rank = _rank(revisions, keys, key, key_meta)
            del revisions[rank], keys[rank]
        self.size_bytes -= (freed := len(key) + KEY_OVERHEAD_BYTES)
        return freed

    def by_creation(
        self, start: bytes, stop: bytes | None, oldest: int, newest: int, limit: int, *, descending: bool
    ) -> tuple[list[tuple[int, bytes]], int]:
        """Find the first `limit` keys of [start, stop) in the order of their create revisions.

        Only keys with a create revision from `oldest` to `newest` count.

        Returns:
            A list of (create revision, key) for these keys and perhaps for more keys, and the cost of the search.
        """
        low, high = self.bounds(start, stop)
        if high - low <= _SORTED_AT_ONCE:
            found = zip(map(_created, self.metas[low:high]), self.keys[low:high], strict=True)
            return [each for each in found if oldest <= each[0] <= newest], 1
        cost = 1
        # Any thread may fill this cache, because the keys of a page that other threads can see never change.
        if self._by_creation is None:
            order = sorted(zip(map(_created, self.metas), self.keys, strict=True))
            self._by_creation = array("q", [revision for revision, _ in order]), [key for _, key in order]
            cost += self.count // 4
        revisions, keys = self._by_creation
        ranks = range(bisect_left(revisions, oldest), bisect_right(revisions, newest))
        taken: list[tuple[int, bytes]] = []
        for rank in reversed(ranks) if descending else ranks:
            # Keys with the same create revision are returned in ascending key order, even in a descending read. A
            # descending read therefore has to take all keys of its last revision, even beyond `limit`.
            if len(taken) >= limit and not (descending and revisions[rank] == taken[-1][0]):
                break
            if start <= (key := keys[rank]) and (stop is None or key < stop):
                taken.append((revisions[rank], key))
        return taken, cost + len(taken) // 8

    def summary(self, owner: object) -> Summary:
        """Return a `Summary` with the count and fingerprints of the keys, to replace this page and save memory."""
        return Summary(self.first, self.count, "".join(map(fingerprint, self.keys)), owner)


class Summary:
    """A placeholder in the index for a range of keys that are not in memory, but only in the database.

    `count` is the number of these keys, or None if they have not been read since the index was created. `fingerprints`
    has one character of hash for each key, which shows for most absent keys that they do not exist. It is None if even
    the fingerprints would take too much memory.
    """

    __slots__ = ("count", "fingerprints", "first", "misses", "owner")

    def __init__(self, first: bytes, count: int | None, fingerprints: str | None, owner: object) -> None:
        self.first = first
        self.count = count
        self.fingerprints = fingerprints
        self.owner = owner
        self.misses = 0
        """The number of range reads that had to read the keys of this summary from the database."""

    @property
    def size_bytes(self) -> int:
        """The memory that this object takes."""
        return PAGE_OVERHEAD_BYTES + len(self.first) + FINGERPRINT_BYTES * len(self.fingerprints or "")

    def copy(self, owner: object) -> Summary:
        """Return a copy of this summary. `owner` may change the copy."""
        summary = Summary(self.first, self.count, self.fingerprints, owner)
        summary.misses = self.misses
        return summary


def fingerprint(key: bytes) -> str:
    """Return 16 bits of a key's hash, as one character.

    A `str` is the only sequence of 16-bit numbers that Python searches quickly.
    """
    return chr(hash(key) & 0xFFFF)


def pages_of(first: bytes, pairs: list[Pair], keys_max: int, bytes_max: int, owner: object) -> Iterator[Page]:
    """Split the sorted `pairs` into at least one page. Only a page with a single key may exceed `bytes_max`."""
    page = Page(first, [key for key, _ in pairs], [key_meta for _, key_meta in pairs], owner)
    if page.count <= 1 or (page.count <= keys_max and page.size_bytes <= bytes_max):
        yield page
        return
    size = min(keys_max, (page.count + 1) // 2)
    for low in range(0, page.count, size):
        yield from pages_of(pairs[low][0] if low else first, pairs[low : low + size], keys_max, bytes_max, owner)


def _created(key_meta: bytes) -> int:
    revision: int = CREATE_REVISION.unpack(key_meta)[0]
    return revision


def _rank(revisions: array[int], keys: list[bytes], key: bytes, key_meta: bytes) -> tuple[int, int]:
    revision = _created(key_meta)
    return revision, bisect_left(keys, key, bisect_left(revisions, revision), bisect_right(revisions, revision))
