"""Numbered writes to a state store, by which a test sees how much of its history is left."""

from __future__ import annotations

from pathlib import Path

from raftkv.storage.leveldb.files import oldest_needed_log
from raftkv.storage.state_store import StateStore
from tests.unit.storage.leveldb_writer import batch, write_log


def write_numbers(store: StateStore, first: int, count: int, value_bytes: int = 100) -> None:
    """Make one write for each number, with the number as a key and as the value of `last`."""
    for number in range(first, first + count):
        store.write([(b"%08d" % number, bytes(value_bytes)), (b"last", b"%08d" % number)], ())


def history(path: Path) -> int:
    """Open the state in `path`, check that it has the first writes without a gap, and return their number."""
    store = StateStore.open(path, create=False)
    numbers = [int(key) for key, _ in store.iterate(b"0", b"a")]
    last = store.get(b"last")
    store.close()
    assert numbers == list(range(len(numbers))), "a hole"
    assert last == (b"%08d" % (len(numbers) - 1) if numbers else None)
    return len(numbers)


def two_logs(path: Path, older: list[bytes], newer: list[bytes]) -> None:
    """Create a state whose writes are all in two write-ahead files, as just after a switch of the memtable."""
    StateStore.open(path, create=True).close()
    number = oldest_needed_log(path)
    assert number is not None
    write_log(path / f"{number:06d}.log", older)
    write_log(path / f"{number + 3:06d}.log", newer)


def numbers(first: int, count: int) -> list[bytes]:
    """Return encoded write batches like those of `write_numbers`. Each takes two of LevelDB's sequence numbers."""
    return [
        batch(1 + 2 * number, [(b"%08d" % number, b"x" * 40), (b"last", b"%08d" % number)])
        for number in range(first, first + count)
    ]
