"""The storage interface of the state machine, and its in-memory implementation.

A *database* is an ordered map from bytes to bytes that changes only by atomic batches. `raftkv.storage.StateStore`
implements it with LevelDB; the simulator and the tests use `MemoryStore`. The same contract tests in tests/unit/storage
run against both. In identifiers, such as `KeyValueStore` and `store_key`, a database is still called "store".

`write` does not fsync, so a crash may lose the most recent writes, but never part of a write. The applied index in the
database then shows which entries have to be applied again. To simulate a crash, the simulator reverts to a
`MemoryStore.copy()` that it took at or after the last simulated fsync.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

from raftkv.common.safe_messages import SafeToLog


class StateDamaged(SafeToLog):
    """The database is inconsistent: something that must exist is missing or cannot be decoded.

    The node can no longer trust its state and must stop. No request can cause this.
    """


class StateFormatUnknown(StateDamaged):
    """The database is not known to be damaged, but a later version of raftkv has written it in an unknown format."""


class ReadableStore(Protocol):
    """The read-only interface that a database, a view of a database and an `Overlay` have in common."""

    def get(self, key: bytes) -> bytes | None: ...

    def iterate(self, start: bytes, stop: bytes | None) -> Iterator[tuple[bytes, bytes]]: ...


class KeyValueView(Protocol):
    """A consistent view, which does not see later writes."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        ...

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the (key, value) pairs with start <= key < stop in key order, or in descending order with `reverse`.

        If `stop` is None, there is no upper bound.
        """
        ...

    def close(self) -> None:
        """Release the resources of the view, which must not be used afterwards.

        Dropping the last reference to the view has the same effect.
        """
        ...


class KeyValueStore(Protocol):
    """An ordered map of bytes to bytes, changed by atomic batches."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        ...

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterate like `KeyValueView.iterate`. The database must not be modified during the iteration."""
        ...

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
        """Write all puts and deletes as one atomic batch, without a sync.

        No key may be both put and deleted. Deleting a missing key has no effect.

        Raises:
            An exception from the storage package. The node must then stop.
        """
        ...

    def view(self) -> KeyValueView:
        """Return a consistent view of the current content, which may be read in another thread during writes."""
        ...


def write_all(store: KeyValueStore, writes: Mapping[bytes, bytes | None]) -> None:
    """Write one atomic batch, in which None deletes a key."""
    puts = [(key, value) for key, value in writes.items() if value is not None]
    store.write(puts, [] if len(puts) == len(writes) else [key for key, value in writes.items() if value is None])


class BorrowedView:
    """A wrapper for a view that several users share.

    `close` only drops this wrapper's reference. The view itself is released when nothing refers to it any more.
    """

    def __init__(self, view: KeyValueView) -> None:
        self._view = view

    def get(self, key: bytes) -> bytes | None:
        return self._view.get(key)

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return self._view.iterate(start, stop, reverse=reverse)

    def close(self) -> None:
        self._view = MemoryView({}, [])


class MemoryStore:
    """A `KeyValueStore` in memory: a dict and a sorted list of its keys, with copy-on-write for views and copies."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._keys: list[bytes] = []
        # Whether a view or a copy shares `_values` and `_keys`.
        self._shared = False
        # This counter is used to detect writes during an iteration.
        self._write_count = 0

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        initial_write_count = self._write_count
        for pair in _iterate(self._values, self._keys, start, stop, reverse):
            # A LevelDB iterator would ignore a write during the iteration. The interface forbids such writes, so fail.
            assert initial_write_count == self._write_count, (
                "the store was modified during iteration; iterate over a view instead"
            )
            yield pair

    def write(self, puts: Iterable[tuple[bytes, bytes]], deletes: Iterable[bytes]) -> None:
        if self._shared:
            self._values = dict(self._values)
            self._keys = list(self._keys)
            self._shared = False
        self._write_count += 1
        values = self._values
        keys = self._keys
        for key, value in puts:
            if key not in values:
                insort(keys, key)
            values[key] = value
        for key in deletes:
            if values.pop(key, None) is not None:
                del keys[bisect_left(keys, key)]

    def view(self) -> MemoryView:
        self._shared = True
        return MemoryView(self._values, self._keys)

    def copy(self) -> MemoryStore:
        """Return an independent database with the same content. Both share the memory until either is modified."""
        other = MemoryStore()
        other._values = self._values
        other._keys = self._keys
        self._shared = other._shared = True
        return other

    def __len__(self) -> int:
        return len(self._keys)


class MemoryView:
    """The content of a `MemoryStore` when the view was taken."""

    def __init__(self, values: dict[bytes, bytes], keys: list[bytes]) -> None:
        self._values = values
        self._keys = keys

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key)

    def iterate(self, start: bytes, stop: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        return _iterate(self._values, self._keys, start, stop, reverse)

    def close(self) -> None:
        self._values = {}
        self._keys = []


def _iterate(
    values: dict[bytes, bytes], keys: list[bytes], start: bytes, stop: bytes | None, reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    low = bisect_left(keys, start)
    high = len(keys) if stop is None else bisect_left(keys, stop)
    indexes = range(high - 1, low - 1, -1) if reverse else range(low, high)
    for index in indexes:
        key = keys[index]
        yield key, values[key]
