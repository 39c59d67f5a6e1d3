"""The budget of a node's disk."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftkv.server.disk.budget import LAST_BYTES, RELEASE_S, RESERVE_BYTES, RETRY_S, DiskBudget
from raftkv.server.disk.long_reads import SCRUBBING
from raftkv.server.errors import NoRoom


@pytest.fixture
def budget():
    budget = DiskBudget(lambda: (budget.free, 1 << 40))
    budget.free = RESERVE_BYTES + 1000
    return budget


async def test_the_same_bytes_are_not_promised_twice(budget):
    async with budget.reserve("one", 600):
        with pytest.raises(NoRoom, match=f"two needs {RESERVE_BYTES + 1200} free bytes.* free 1 MiB"):
            await budget.reserve("two", 600).__aenter__()
    async with budget.reserve("two", 1000):
        assert budget.room() == 0


async def test_work_is_preempted_before_the_disk_counts_as_full(budget):
    async def work():
        async with budget.reserve("copying", 1000):
            budget.free = RESERVE_BYTES - 1
            budget.check(0)
            await asyncio.Event().wait()

    with pytest.raises(NoRoom, match="copying was given up"):
        await work()
    budget.check(1)
    assert not budget.is_full
    budget.check(1 + RELEASE_S)  # that has not helped
    assert budget.is_full


async def test_a_defragmentation_borrows_half_of_the_reserve_without_an_alarm(budget):
    async with budget.reserve("defragmenting", budget.room(makes_room=True), makes_room=True):
        budget.free = RESERVE_BYTES // 2
        budget.check(0)
        await asyncio.sleep(0.01)  # it would be interrupted here
        assert not budget.is_full
        budget.free -= 1  # somebody else
        budget.check(0)
        assert budget.is_full


async def test_a_defragmentation_may_use_a_full_disk_which_stays_full(budget):
    budget.free = RESERVE_BYTES - 1
    budget.check(0)
    async with budget.reserve("defragmenting", budget.free - LAST_BYTES, makes_room=True):
        budget.check(0)
        assert (budget.is_full, budget.room(makes_room=True)) == (True, 0)


async def test_work_that_has_borrowed_is_preempted_before_the_disk_counts_as_full(budget):
    async def work():
        async with budget.reserve("sending", 2000, may_borrow=True):
            budget.free = RESERVE_BYTES // 2
            budget.check(0)
            await asyncio.sleep(0.01)  # it would be interrupted here
            budget.free -= 1
            budget.check(0)
            await asyncio.Event().wait()

    with pytest.raises(NoRoom, match="sending was given up"):
        await work()
    budget.check(1)
    assert (budget.free, budget.is_full) == (RESERVE_BYTES // 2 - 1, False)
    budget.check(1 + RELEASE_S)  # that has not helped
    assert budget.is_full


async def test_a_timeout_of_the_work_stays_a_timeout(budget):
    with pytest.raises(TimeoutError):
        async with budget.reserve("waiting", 0), asyncio.timeout(0):
            await asyncio.Event().wait()


def test_files_for_a_retry_go_in_time_or_when_space_is_short(budget):
    late, resumed, short = mock.Mock(), mock.Mock(), mock.Mock()
    budget.keep_for_retry(late)
    budget.keep_for_retry(resumed)
    budget.check(0)
    budget.resume(resumed)
    budget.keep_for_retry(short)
    budget.check(RETRY_S)
    assert (late.call_count, resumed.call_count, short.call_count) == (1, 0, 0)
    budget.free = RESERVE_BYTES - 1
    budget.check(RETRY_S)
    assert (late.call_count, resumed.call_count, short.call_count, budget.is_full) == (1, 0, 1, False)


@pytest.fixture
def stalled_read(budget):
    read = budget.long_reads.add("a backup", mock.Mock())
    budget.long_reads.check(0, int)
    return read


def test_a_reader_ends_once_it_alone_keeps_a_disk_full(budget, stalled_read):
    for missing_bytes, is_ended in ((501, False), (500, True)):
        budget.free = RESERVE_BYTES - missing_bytes
        budget.check(10, lambda: 500)
        assert (budget.is_full, stalled_read.preempt.called) == (True, is_ended)


async def test_a_reader_ends_for_a_snapshot_that_lacks_its_space(budget, stalled_read):
    budget.check(10, lambda: 500)
    for missing_bytes, may_borrow, is_ended in ((500, False, False), (501, True, False), (500, True, True)):
        size_bytes = budget.room(may_borrow=may_borrow) + missing_bytes
        with pytest.raises(NoRoom):
            await budget.reserve("sending", size_bytes, may_borrow=may_borrow).__aenter__()
        assert stalled_read.preempt.called == is_ended


async def test_the_scrub_is_preempted_first_and_for_work_that_lacks_its_space(budget):
    ended = []

    def add(purpose):
        return budget.long_reads.add(purpose, lambda _: ended.append(purpose))

    reads = [add("a backup"), add(SCRUBBING)]
    budget.long_reads.check(0, int)
    budget.check(0, lambda: 500)
    for size_bytes, expected in ((2000, []), (1400, [SCRUBBING])):
        with pytest.raises(NoRoom):
            await budget.reserve("a snapshot", size_bytes).__aenter__()
        assert ended == expected
    reads.append(add(SCRUBBING))
    budget.free = RESERVE_BYTES - 1
    for now, expected in ((10, []), (11, []), (10 + RELEASE_S, ["a backup"])):
        budget.check(now, lambda: 500)
        assert ended == [SCRUBBING, SCRUBBING, *expected]


@pytest.mark.parametrize(
    ("free_mib", "due_mib", "snapshot_mib", "expected"),
    [(55, 0, 100, (17, 19, 95)), (55, 40, 100, (8, 19, 95)), (120, 20, 400, (32, 52, 320)), (5, 0, 100, (1, 0, 45))],
)
def test_the_capacity_of_a_full_disk(budget, free_mib, due_mib, snapshot_mib, expected):
    budget.free, budget.is_shielded = free_mib << 20, True
    budget.check(0)
    assert budget.capacity(file_bytes=200 << 20, snapshot_bytes=snapshot_mib << 20, due_bytes=due_mib << 20) == expected
