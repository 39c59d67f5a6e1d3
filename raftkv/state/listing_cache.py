"""An in-memory cache of the live keys, with their metadata, in recently listed directories.

A *directory* is a key prefix that ends in "/". A key is *live* if it currently exists. Its *metadata* consists of its
revisions, version and lease. A *listing* holds all live keys in a directory. The *store* is the LevelDB database.

To acquire a lock, a client creates a key under the lock's name and lists the keys there. Later it deletes its key.
Each delete leaves a tombstone until LevelDB compacts its files. A scan must skip the tombstones in its range, and
those beyond the range up to the next live key. Under heavy use, this skipping would dominate the cost of a lock.

A directory's listing includes the keys in nested directories. Only small listings are cached. On a cache miss, the
code that uses the cache reads the parent directory from the store, and caches that listing. The parent's listing
answers requests for all of its subdirectories. For example, the listing of "locks/" shows that "locks/new/" is empty.

The cache is never stale. It even reflects changes that are applied but not yet written to the store.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import itemgetter

from raftkv.state.creation_order import CreationOrder
from raftkv.state.keys import KEY_META

DIRECTORIES_MAX = 256
"""The maximum number of cached listings, and also of directories marked as too large. The oldest are evicted first."""
LISTING_KEYS_MAX = 128
"""The maximum number of keys in a cached listing. A directory with more keys is read from the store."""
KEY_BYTES_MAX = 1024
"""The maximum key length in a cached listing. A directory with a longer key is read from the store, too."""

_SLASH = b"/"
_without_rank = itemgetter(1, 2)


class ListingCache:
    """The listings of recent directories. Call `put` and `delete` for every change of a live key."""

    __slots__ = ("_large_directories", "_listings", "by_creation")

    def __init__(self) -> None:
        self._listings: dict[bytes, dict[bytes, bytes]] = {}  # directory -> key -> metadata; the oldest first
        self._large_directories: dict[bytes, None] = {}  # directories that are too large to cache; the oldest first
        self.by_creation = CreationOrder()
        """The larger directories that clients read in the order of creation."""

    @property
    def has_listings(self) -> bool:
        """Whether any listing is cached. If not, `put` and `delete` need not be called."""
        return bool(self._listings or self.by_creation.lines)

    def listing(self, start: bytes, stop: bytes | None) -> list[tuple[bytes, bytes]] | None:
        """Return the sorted (key, metadata) pairs in [start, stop). A `stop` of None means no upper bound.

        Return None unless the range is exactly one directory, and a cached listing covers that directory.
        """
        if stop != _range_end(start) or not start.endswith(_SLASH):
            return None
        pairs = self._unsorted_listing(start)
        return None if pairs is None else sorted(pairs)

    def in_creation_order(
        self, directory: bytes, first: int, last: int, *, descending: bool
    ) -> tuple[Iterable[tuple[bytes, bytes]], int] | None:
        """Return the pairs of `Line.between` and the size of the directory, or None if it is not cached."""
        if (line := self.by_creation.lines.get(directory)) is not None:
            return line.between(first, last, descending=descending), len(line.order)
        if (pairs := self._unsorted_listing(directory)) is None:
            return None
        sign = -1 if descending else 1
        ranked = [
            (sign * created, key, key_meta)
            for key, key_meta in pairs
            if first <= (created := KEY_META.unpack(key_meta)[2]) <= last
        ]
        ranked.sort()
        return map(_without_rank, ranked), len(pairs)

    def _unsorted_listing(self, start: bytes) -> list[tuple[bytes, bytes]] | None:
        # Look for a cached listing of this directory or of an ancestor. Skip directory names that are too long to be
        # cached. Otherwise, a key with a million slashes would cause a million lookups.
        directory = start[: start.rfind(_SLASH, 0, KEY_BYTES_MAX) + 1]
        while directory:
            keys = self._listings.get(directory)
            if keys is not None:
                return [pair for pair in keys.items() if pair[0].startswith(start)]
            directory = _parent(directory)
        return None

    def parent_to_list(self, start: bytes, stop: bytes | None) -> tuple[bytes, bytes] | None:
        """Return the parent of the directory [start, stop) as a range, or None if there is no cacheable parent."""
        if not is_directory(start, stop):
            return None
        parent = _parent(start)
        return (parent, _range_end(parent)) if parent and parent not in self._large_directories else None

    def mark_large(self, directory: bytes) -> None:
        """Make `parent_to_list` skip a directory that has too many keys, or a key that is too long."""
        if len(self._large_directories) >= DIRECTORIES_MAX:
            del self._large_directories[next(iter(self._large_directories))]
        self._large_directories[directory] = None

    def add_listing(self, start: bytes, stop: bytes | None, pairs: list[tuple[bytes, bytes]]) -> None:
        """Cache `pairs`, which must contain all live keys in [start, stop) with their metadata.

        Nothing is cached if the range is not a small directory, or if a cached listing covers it already.
        """
        if len(pairs) > LISTING_KEYS_MAX or not is_directory(start, stop) or self.listing(start, stop) is not None:
            return
        if any(len(key) > KEY_BYTES_MAX for key, _ in pairs):
            self.mark_large(start)
            return
        if len(self._listings) >= DIRECTORIES_MAX:
            del self._listings[next(iter(self._listings))]
        self._listings[start] = dict(pairs)

    def put(self, key: bytes, key_meta: bytes) -> None:
        """Update the metadata of a key in all cached listings that cover it."""
        if self.by_creation.lines:
            self.by_creation.put(key, key_meta)
        listings = self._listings
        if not listings:
            return
        directory_length = key.find(_SLASH) + 1
        while 0 < directory_length <= KEY_BYTES_MAX:  # longer directories are not cached
            keys = listings.get(key[:directory_length])
            if keys is not None:
                keys[key] = key_meta
                if len(keys) > LISTING_KEYS_MAX or len(key) > KEY_BYTES_MAX:
                    del listings[key[:directory_length]]
                    self.mark_large(key[:directory_length])
            directory_length = key.find(_SLASH, directory_length) + 1

    def delete(self, key: bytes) -> None:
        """Remove a key from all cached listings."""
        if self.by_creation.lines:
            self.by_creation.delete(key)
        listings = self._listings
        if not listings:
            return
        directory_length = key.find(_SLASH) + 1
        while 0 < directory_length <= KEY_BYTES_MAX:  # longer directories are not cached
            keys = listings.get(key[:directory_length])
            if keys is not None:
                keys.pop(key, None)
            directory_length = key.find(_SLASH, directory_length) + 1


def is_directory(start: bytes, stop: bytes | None) -> bool:
    """Return whether [start, stop) is exactly one directory, with a name that is short enough to be cached."""
    return start.endswith(_SLASH) and stop == _range_end(start) and len(start) <= KEY_BYTES_MAX


def _range_end(directory: bytes) -> bytes:
    """Return the range end for all keys in a directory: "0" is the character after "/"."""
    return directory[:-1] + b"0"


def _parent(directory: bytes) -> bytes:
    """Return the directory that contains `directory`; empty if there is none."""
    return directory[: directory.rfind(_SLASH, 0, -1) + 1]
