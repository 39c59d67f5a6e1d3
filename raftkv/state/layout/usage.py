"""Measures the share of the storage quota that is taken by keys, in the bytes that `raftkv.state.layout.size` counts.

A scan has to read a record for each key, so it is done in parts. Each part may read a different view of the database,
so that no view stays open between the parts.
"""

from __future__ import annotations

import functools
import heapq
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raftkv.state.layout import keys
from raftkv.state.layout.keys import CHANGE_ID_BYTES
from raftkv.state.layout.size import LIVE_KEY_OVERHEAD, RECORD_STORE_KEY_BYTES
from raftkv.state.steps import BYTES_PER_COST
from raftkv.state.store import ReadableStore

LARGE_SHARE: Final = 1 / 20
"""A folder (a key prefix that ends with "/") counts as large if it holds at least this fraction of all bytes."""
_HIDDEN_KINDS_MAX: Final = 8
_DEPTH_MAX: Final = 8
_NAME_BYTES_MAX: Final = 256


class Position(NamedTuple):
    """A position in a scan of all versions of keys. Each key's current version comes before its earlier versions."""

    key: bytes
    change_id: bytes = b""
    """For an earlier version of `key`, the id of the change that replaced or deleted it. Empty for
    the current version.
    """


def scan_part(
    view: ReadableStore,
    start: Position,
    stop: bytes | None,
    cost_max: int,
    add: Callable[[bytes, int, bool], None],
    *,
    with_history: bool,
) -> Position | None:
    """Call `add(key, bytes, is_current)` for each version of a key from `start` on, until the scan has cost `cost_max`.

    The versions come in key order. Return the position at which to continue, or None if the scan has reached `stop`.
    """

    # The change that ends one version of a key usually creates the next version, so its record is needed twice in a
    # row.
    @functools.lru_cache(2)
    def record_of(change_id: bytes) -> tuple[int, int]:
        # The record is None if a compaction has removed it.
        record = view.get(keys.RECORD_PREFIX + change_id)
        return (RECORD_STORE_KEY_BYTES + len(record), record[0]) if record else (0, 0)

    versions = _current(view, start, stop)
    if with_history:
        versions = heapq.merge(versions, _replaced(view, start, stop))
    cost = 0
    for key, change_id, key_meta in versions:
        if cost >= cost_max:
            return Position(key, change_id)
        size, _ = record_of(key_meta[:CHANGE_ID_BYTES])
        if change_id:
            size += len(keys.history_prefix(key)) + CHANGE_ID_BYTES + len(key_meta)
            change_size, flags = record_of(change_id)
            size += change_size if flags & keys.TOMBSTONE else 0
        else:
            size += len(key) + LIVE_KEY_OVERHEAD
        add(key, size, not change_id)
        cost += 1 + size // BYTES_PER_COST
    return None


def _current(view: ReadableStore, start: Position, stop: bytes | None) -> Iterator[tuple[bytes, bytes, bytes]]:
    first = start.key + b"\0" if start.change_id else start.key
    for store_key, key_meta in view.iterate(keys.live_key_bound(first), keys.live_key_bound(stop)):
        yield store_key[1:], b"", key_meta


def _replaced(view: ReadableStore, start: Position, stop: bytes | None) -> Iterator[tuple[bytes, bytes, bytes]]:
    for store_key, key_meta in view.iterate(keys.history_prefix(start.key) + start.change_id, keys.history_bound(stop)):
        yield keys.key_from_history_prefix(store_key[:-CHANGE_ID_BYTES]), store_key[-CHANGE_ID_BYTES:], key_meta


@dataclass(slots=True)
class Folder:
    """The number and size of the keys under a prefix that ends with "/". The empty prefix stands for all keys."""

    prefix: bytes
    keys: int = 0
    size: int = 0
    hidden: Counter[bytes] = field(default_factory=Counter)
    """The bytes in each kind of hidden folder, which is a folder whose name begins with a dot. A kind is named by the
    prefix from that dot on, such as b".saga/states/". Recipes keep their records in such folders.
    """


class LargestFolders:
    """Finds the innermost folders (key prefixes that end with "/") that hold at least `LARGE_SHARE` of all bytes.

    It needs one pass over the sorted keys, and a bounded amount of memory.
    """

    def __init__(self) -> None:
        self.count = self.size = 0
        # The folders that contain the most recently added key, from the outermost to the innermost.
        self._open = [Folder(b"")]
        # The fully counted folders that were large relative to the bytes counted until then. Not all of them are still
        # large at the end of the scan. Subfolders come before their parents.
        self._large: list[Folder] = []

    def add(self, key: bytes, size: int, is_current: bool = True) -> None:
        """Add a key of `size` bytes to the totals of its folder. Keys must be added in sorted order."""
        while not key.startswith(self._open[-1].prefix):
            self._close()
        folder = self._open[-1]
        while len(self._open) <= _DEPTH_MAX and (end := key.find(b"/", len(folder.prefix), _NAME_BYTES_MAX) + 1):
            # Do not descend more than one level below a hidden folder, as in ".saga/states/". The deeper names are a
            # recipe's ids.
            if _hidden_part(folder.prefix).count(b"/") > 1:
                break
            self._open.append(folder := Folder(key[:end]))
        folder.keys += 1
        folder.size += size
        self.count += 1
        self.size += size
        if hidden := _hidden_part(folder.prefix):
            folder.hidden[hidden] += size

    def _close(self) -> None:
        folder = self._open.pop()
        parent = self._open[-1]
        parent.keys += folder.keys
        parent.size += folder.size
        parent.hidden.update(folder.hidden)
        if len(parent.hidden) > 2 * _HIDDEN_KINDS_MAX:
            parent.hidden = Counter(dict(parent.hidden.most_common(_HIDDEN_KINDS_MAX)))
        if folder.size >= LARGE_SHARE * self.size:
            self._large.append(folder)

    def finish(self) -> list[Folder]:
        """Return the large folders, the largest first. Each folder's count and size exclude its large subfolders."""
        while len(self._open) > 1:
            self._close()
        found: list[Folder] = []
        for folder in (*self._large, *self._open):
            for inner in found:
                if inner.prefix.startswith(folder.prefix):
                    folder.keys -= inner.keys
                    folder.size -= inner.size
                    folder.hidden -= inner.hidden
            if folder.size >= max(1, LARGE_SHARE * self.size):
                found.append(folder)
        return sorted(found, key=lambda folder: -folder.size)


def _hidden_part(prefix: bytes) -> bytes:
    """Return the end of `prefix`, from the first subfolder whose name begins with a dot, or b"" if there is none."""
    start = prefix.find(b"/.")
    return b"" if start < 0 else prefix[start + 1 :]
