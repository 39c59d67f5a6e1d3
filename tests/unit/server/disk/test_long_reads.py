"""Reads that a client can stall keep neither too much memory nor the disk's last space.

An open read keeps the LevelDB memtable in which it began, and the tables that were replaced since. `add(purpose,
preempt)` registers a read, and `preempt` is called to end it. `check(now, memtable_number)` notes the time and the
memtable of new reads. A read is old after LONG_S. Reads are held weakly, so the tests keep their handles.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.server.disk.budget import RELEASE_S, RESERVE_BYTES, DiskBudget
from raftkv.server.disk.long_reads import LONG_S, MEMTABLES_MAX, LongReads
from raftkv.server.errors import NoRoom

MIB = 1 << 20


def test_the_oldest_reads_of_a_purpose_are_preempted_when_too_many_memtables_are_kept():
    """Thirty streams begin in each memtable. Those of the two oldest end, and the backup does not."""
    reads, ended = LongReads(), []
    kept = [reads.add("a backup", lambda _: ended.append("backup"))]
    for memtable in range(MEMTABLES_MAX + 2):
        kept += [reads.add("a stream", lambda _, number=memtable: ended.append(number)) for _ in range(30)]
        reads.check(0, lambda number=memtable: number)
    assert ended == [0] * 30 + [1] * 30


def test_a_read_that_was_removed_or_dropped_no_longer_counts():
    reads = LongReads()
    removed, dropped = reads.add("one", pytest.fail), reads.add("another", pytest.fail)
    reads.check(0, int)
    reads.remove(removed)
    del dropped
    assert not reads.has_old(LONG_S)


async def test_a_block_is_interrupted_with_the_reason():
    reads = LongReads()

    async def wait():
        async with reads.interruptible("waiting"):
            reads.check(0, int)
            reads.end_old(LONG_S)
            await asyncio.Event().wait()

    with pytest.raises(NoRoom, match="waiting was given up, because the node's disk"):
        await wait()


@pytest.mark.parametrize(
    ("was_full", "free_bytes", "replaced_bytes", "age_s", "is_ended"),
    [
        (False, RESERVE_BYTES, 900 * MIB, LONG_S, False),
        (False, RESERVE_BYTES - MIB, MIB, LONG_S, True),
        (False, RESERVE_BYTES - MIB, MIB, LONG_S / 2, False),
        (False, RESERVE_BYTES - 9 * MIB, MIB, LONG_S, False),
        (True, 0, 0, LONG_S, False),
        (True, 20 * MIB, 10 * MIB, LONG_S, False),
        (True, 20 * MIB, 11 * MIB, LONG_S, True),
    ],
)
def test_a_read_is_preempted_if_its_tables_make_the_disk_short(was_full, free_bytes, replaced_bytes, age_s, is_ended):
    """The disk is short if less than RESERVE_BYTES is free, and the read keeps `replaced_bytes` of tables.

    An old read is ended if that would cure the shortage, or if it keeps more than half as much as is still free.
    """
    budget, errors = DiskBudget(lambda: (free_bytes, 1 << 40)), []
    budget.is_full = was_full
    _read = budget.long_reads.add("reading", errors.append)
    budget.long_reads.check(0, int)
    budget.check(age_s, lambda: replaced_bytes)
    assert len(errors) == is_ended
    if is_ended and not was_full:
        assert not budget.is_full, "the space is about to return"
        # The space has not returned within the time that is allowed for that.
        budget.check(age_s + RELEASE_S)
        assert budget.is_full
