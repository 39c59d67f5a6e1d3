"""A compacted backup has the current state and nothing else, and is checked like a full one.

`Driver` applies requests to a real state machine in memory. Its database has the live keys under the prefix "c", their
history under "h", the records of changes under "r", and the answers of sessions under "e/". A sweep deletes what a
compaction has made obsolete. `sealed` appends the SHA-256 that completes a backup file.
"""

from __future__ import annotations

import random

import pytest

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.recovery.restore import export, inspect
from raftkv.server.snapshots import backup_format
from raftkv.server.snapshots.compacted import CompactedRecords
from raftkv.state.integrity.consistency import StateInconsistent
from raftkv.state.layout.keys import KEY_COUNT_KEY, SIZE_KEY
from raftkv.state.store import MemoryStore
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import sealed


def compacted(store):
    return list(CompactedRecords(store.view()).iterate(b"", None))


@pytest.mark.parametrize("seed", range(20))
def test_it_is_what_a_compaction_and_its_sweep_leave(seed):
    driver = Driver()
    choose = random.Random(seed)
    for _ in range(choose.randrange(1, 60)):
        key = b"k\0%d" % choose.randrange(8)
        chance = choose.random()
        driver.put(key, choose.randbytes(20))
        if chance < 0.3:
            driver.delete(key)
        elif chance < 0.4:
            driver.compact(driver.machine.revision - 1)
            # This sweep stays unfinished.
            driver.machine.sweep(2)
    backup = MemoryStore()
    backup.write(compacted(driver.store), ())
    driver.compact(driver.machine.revision)
    driver.sweep()
    for prefix in b"chr":
        bounds = bytes([prefix]), bytes([prefix + 1])
        assert list(backup.iterate(*bounds)) == list(driver.store.iterate(*bounds))
    opened = Driver(backup)
    assert opened.values() == driver.values()
    assert opened.machine.compact_revision == opened.machine.revision == driver.machine.revision
    assert not opened.machine.sweeping
    # The stored size would be wrong for the smaller state, so it is left out.
    assert backup.get(SIZE_KEY) is None


@pytest.mark.parametrize("portable", [False, True])
def test_it_is_small_and_can_be_verified_and_exported(tmp_path, portable):
    """The backup has five values of 2 kB, but neither the 1 MB of history nor a session's answer of 100 kB."""
    driver = Driver()
    for number in range(500):
        driver.put(b"k%d" % (number % 5), bytes(2000))
    driver.store.write([(b"e/r" + bytes(16), bytes(100_000))], ())
    with (tmp_path / "stream").open("wb") as file:
        meta = SnapshotMeta(driver.machine.applied_index, driver.machine.applied_term, ConfState((1,)))
        backup_format.write_backup(file.fileno(), driver.store.view(), meta, portable=portable, compact=True)
    # The stream begins with its size, which is not part of the file.
    stream = (tmp_path / "stream").read_bytes()[backup_format.SIZE.size :]
    assert len(stream) < 100_000
    (backup := tmp_path / "backup").write_bytes(sealed(stream))
    assert inspect(backup).keys == 5
    export(backup, lambda data: None, tmp_path)


def test_a_lost_key_that_only_the_history_shows_is_found():
    driver = Driver()
    for key in (b"lost", b"kept"):
        driver.put(key, b"1")
    # The database loses a live key, and also the count of keys that would reveal the loss.
    driver.store.write((), [b"clost", KEY_COUNT_KEY])
    with pytest.raises(StateInconsistent, match="missing"):
        compacted(driver.store)
