"""Keeps the keys of crowded locks in memory, in the order of their creation.

Each contender for a lock reads the oldest key of the lock's directory, or the key that was created just before its own.
The store is ordered by key, so each of these reads would visit all contenders. Like the `ListingCache` that owns it,
this index is never stale.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator

from raftkv.state.keys import KEY_META

KEYS_MAX = 20_000
"""A directory with more keys is not indexed."""
BYTES_MAX = 16 << 20
"""Beyond this total size, the oldest indexes are dropped."""
KEY_OVERHEAD_BYTES = 256
KEY_BYTES_MAX = 1024


class Line:
    """The live keys of one directory."""

    __slots__ = ("bytes", "metas", "order")

    def __init__(self, pairs: list[tuple[bytes, bytes]]) -> None:
        self.metas = dict(pairs)
        self.order = sorted([(_created(key_meta), key) for key, key_meta in pairs])
        self.bytes = sum(map(len, self.metas)) + KEY_OVERHEAD_BYTES * len(pairs)

    def between(self, first: int, last: int, *, descending: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, metadata) for the create revisions `first` to `last`. Ties are in key order, as in etcd."""
        order = self.order
        low, high = bisect_left(order, (first,)), bisect_left(order, (last + 1,))
        while low < high:
            tie = bisect_left(order, order[high - 1][:1], low) if descending else low
            for index in range(tie, high):
                key = order[index][1]
                yield key, self.metas[key]
            high = tie


class CreationOrder:
    """The indexed directories. Call `put` and `delete` for every change of a live key."""

    __slots__ = ("_bytes", "lines")

    def __init__(self) -> None:
        self.lines: dict[bytes, Line] = {}  # by directory; the oldest first
        self._bytes = 0

    def add(self, directory: bytes, pairs: list[tuple[bytes, bytes]]) -> None:
        """Index a directory. `pairs` are all its live keys, with their metadata."""
        if directory not in self.lines and all(len(key) <= KEY_BYTES_MAX for key, _ in pairs):
            line = self.lines[directory] = Line(pairs)
            self._bytes += line.bytes
            self._trim()

    def put(self, key: bytes, key_meta: bytes) -> None:
        for directory, line in self._lines_of(key):
            if key not in line.metas:
                if len(line.order) >= KEYS_MAX or len(key) > KEY_BYTES_MAX:
                    self._drop(directory)
                    continue
                insort(line.order, (_created(key_meta), key))
                self._grow(line, len(key) + KEY_OVERHEAD_BYTES)
            line.metas[key] = key_meta
        self._trim()

    def delete(self, key: bytes) -> None:
        for directory, line in self._lines_of(key):
            del line.order[bisect_left(line.order, (_created(line.metas.pop(key)), key))]
            self._grow(line, -len(key) - KEY_OVERHEAD_BYTES)
            if not line.order:
                self._drop(directory)

    def _lines_of(self, key: bytes) -> Iterator[tuple[bytes, Line]]:
        length = key.find(b"/") + 1
        while 0 < length <= KEY_BYTES_MAX:
            if (line := self.lines.get(key[:length])) is not None:
                yield key[:length], line
            length = key.find(b"/", length) + 1

    def _grow(self, line: Line, size: int) -> None:
        line.bytes += size
        self._bytes += size

    def _drop(self, directory: bytes) -> None:
        self._bytes -= self.lines.pop(directory).bytes

    def _trim(self) -> None:
        while self._bytes > BYTES_MAX:
            self._drop(next(iter(self.lines)))


def _created(key_meta: bytes) -> int:
    create_revision: int = KEY_META.unpack(key_meta)[2]
    return create_revision
