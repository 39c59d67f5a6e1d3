"""Reads that a client can stall keep neither too much memory nor the disk's last space."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.server.disk.budget import RELEASE_S, RESERVE_BYTES, DiskBudget
from raftkv.server.disk.long_reads import LONG_S, MEMTABLES_MAX, LongReads
from raftkv.server.errors import NoRoom

MIB = 1 << 20


def test_the_oldest_reads_of_a_purpose_are_preempted_when_too_many_memtables_are_kept():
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
        (False, RESERVE_BYTES - 9 * MIB, MIB, LONG_S, False),  # something else has filled the disk
        (True, 0, 0, LONG_S, False),
        (True, 20 * MIB, 10 * MIB, LONG_S, False),
        (True, 20 * MIB, 11 * MIB, LONG_S, True),
    ],
)
def test_a_read_is_preempted_if_its_tables_make_the_disk_short(was_full, free_bytes, replaced_bytes, age_s, is_ended):
    budget, errors = DiskBudget(lambda: (free_bytes, 1 << 40)), []
    budget.is_full = was_full
    _read = budget.long_reads.add("reading", errors.append)
    budget.long_reads.check(0, int)
    budget.check(age_s, lambda: replaced_bytes)
    assert len(errors) == is_ended
    if is_ended and not was_full:
        assert not budget.is_full, "the space is about to return"
        budget.check(age_s + RELEASE_S)
        assert budget.is_full
