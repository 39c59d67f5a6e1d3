"""`DiskBudget`, which lets background work reserve disk space, and decides when the disk counts as full.

The disk is faked: a test sets `budget.free`, and passes the time to `budget.check(now, replaced_bytes)`. The disk is
full if less than RESERVE_BYTES (128 MiB) is free. Ordinary work may reserve only the space above that reserve. A
snapshot (`may_borrow`) and a defragmentation (`makes_room`) may also use half of the reserve. If space runs short, work
is interrupted with `NoRoom`, and the disk gets RELEASE_S to recover before it counts as full.

A long read, such as a backup or the node's own scrub, keeps LevelDB's replaced tables on disk. The callback
`replaced_bytes` returns their size, which is what ending (preempting) the read would free.
"""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftkv.server.disk.budget import LAST_BYTES, RELEASE_S, RESERVE_BYTES, RETRY_S, DiskBudget
from raftkv.server.disk.long_reads import SCRUBBING
from raftkv.server.errors import NoRoom


@pytest.fixture
def budget():
    """The budget of a disk of 1 TiB, on which 1000 bytes more than the reserve are free."""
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
    # The interruption has freed no space in time.
    budget.check(1 + RELEASE_S)
    assert budget.is_full


async def test_a_defragmentation_borrows_half_of_the_reserve_without_an_alarm(budget):
    async with budget.reserve("defragmenting", budget.room(makes_room=True), makes_room=True):
        budget.free = RESERVE_BYTES // 2
        budget.check(0)
        # An interruption would take effect during this sleep.
        await asyncio.sleep(0.01)
        assert not budget.is_full
        # Another writer takes the free space below half of the reserve.
        budget.free -= 1
        budget.check(0)
        assert budget.is_full


async def test_a_defragmentation_may_use_a_full_disk_which_stays_full(budget):
    """On a full disk, a defragmentation may reserve all free space except LAST_BYTES."""
    budget.free = RESERVE_BYTES - 1
    budget.check(0)
    async with budget.reserve("defragmenting", budget.free - LAST_BYTES, makes_room=True):
        budget.check(0)
        assert budget.is_full is True
        assert budget.room(makes_room=True) == 0


async def test_work_that_has_borrowed_is_preempted_before_the_disk_counts_as_full(budget):
    async def work():
        async with budget.reserve("sending", 2000, may_borrow=True):
            budget.free = RESERVE_BYTES // 2
            budget.check(0)
            # An interruption would take effect during this sleep.
            await asyncio.sleep(0.01)
            budget.free -= 1
            budget.check(0)
            await asyncio.Event().wait()

    with pytest.raises(NoRoom, match="sending was given up"):
        await work()
    budget.check(1)
    assert budget.free == RESERVE_BYTES // 2 - 1
    assert budget.is_full is False
    # The interruption has freed no space in time.
    budget.check(1 + RELEASE_S)
    assert budget.is_full


async def test_a_timeout_of_the_work_stays_a_timeout(budget):
    with pytest.raises(TimeoutError):
        async with budget.reserve("waiting", 0), asyncio.timeout(0):
            await asyncio.Event().wait()


def test_files_for_a_retry_go_in_time_or_when_space_is_short(budget):
    """The files of an interrupted transfer are deleted RETRY_S after the first check that sees them."""
    delete_late, delete_resumed, delete_short = mock.Mock(), mock.Mock(), mock.Mock()
    budget.keep_for_retry(delete_late)
    budget.keep_for_retry(delete_resumed)
    budget.check(0)
    budget.resume(delete_resumed)
    budget.keep_for_retry(delete_short)
    budget.check(RETRY_S)
    assert delete_late.call_count == 1
    assert delete_resumed.call_count == 0
    assert delete_short.call_count == 0

    # A shortage deletes the remaining files early, instead of making the disk count as full.
    budget.free = RESERVE_BYTES - 1
    budget.check(RETRY_S)
    assert delete_late.call_count == 1
    assert delete_resumed.call_count == 0
    assert delete_short.call_count == 1
    assert not budget.is_full


@pytest.fixture
def stalled_read(budget):
    """A backup that began at time 0. `preempt.called` shows whether the budget has ended it."""
    read = budget.long_reads.add("a backup", mock.Mock())
    budget.long_reads.check(0, int)
    return read


def test_a_reader_ends_once_it_alone_keeps_a_disk_full(budget, stalled_read):
    """The read keeps 500 bytes, so ending it helps only if at most 500 bytes of the reserve are missing."""
    for missing_bytes, is_ended in ((501, False), (500, True)):
        budget.free = RESERVE_BYTES - missing_bytes
        budget.check(10, lambda: 500)
        assert budget.is_full is True
        assert stalled_read.preempt.called == is_ended


async def test_a_reader_ends_for_a_snapshot_that_lacks_its_space(budget, stalled_read):
    """The read keeps 500 bytes. It is ended only for a snapshot (`may_borrow`) that would fit with those bytes."""
    budget.check(10, lambda: 500)
    for missing_bytes, may_borrow, is_ended in ((500, False, False), (501, True, False), (500, True, True)):
        size_bytes = budget.room(may_borrow=may_borrow) + missing_bytes
        with pytest.raises(NoRoom):
            await budget.reserve("sending", size_bytes, may_borrow=may_borrow).__aenter__()
        assert stalled_read.preempt.called == is_ended


async def test_the_scrub_is_preempted_first_and_for_work_that_lacks_its_space(budget):
    """No client waits for the scrub, so it gives way to any work, and it is ended before a client's backup."""
    ended = []

    def add(purpose):
        return budget.long_reads.add(purpose, lambda _: ended.append(purpose))

    # The budget refers to reads only weakly, so this list keeps them alive.
    reads = [add("a backup"), add(SCRUBBING)]
    budget.long_reads.check(0, int)
    budget.check(0, lambda: 500)
    # There is room for 1000 bytes, and the reads keep 500. Ending the scrub helps 1400 bytes to fit, but not 2000.
    for size_bytes, expected in ((2000, []), (1400, [SCRUBBING])):
        with pytest.raises(NoRoom):
            await budget.reserve("a snapshot", size_bytes).__aenter__()
        assert ended == expected
    # On a short disk, a new scrub is ended at once. The backup is ended only after that has had time to help.
    reads.append(add(SCRUBBING))
    budget.free = RESERVE_BYTES - 1
    for now, expected in ((10, []), (11, []), (10 + RELEASE_S, ["a backup"])):
        budget.check(now, lambda: 500)
        assert ended == [SCRUBBING, SCRUBBING, *expected]


@pytest.mark.parametrize(
    ("free_mib", "due_mib", "snapshot_mib", "expected"),
    [
        (55, 0, 100, (17, 19, 95)),
        (55, 40, 100, (8, 19, 95)),
        (120, 20, 400, (32, 52, 320)),
        (5, 0, 100, (1, 0, 45)),
    ],
)
def test_the_capacity_of_a_full_disk(budget, free_mib, due_mib, snapshot_mib, expected):
    """A follower with a full disk tells the leader three sizes in MiB, which `expected` lists.

    1. The backlog of entries that it can store is (free - 4 - due) / 3, where `due` is what LevelDB's next compaction
       needs. But a backlog of 8 MiB is accepted whatever is due, if it fits, and the minimum is 1.
    2. The snapshot that it can receive is (free - 16) / 2, because an eighth of the reserve must stay free.
    3. The size to which the data must shrink is that of the files (200), minus what is missing to 160 free MiB. It is
       scaled up if the snapshot, which is not compressed, is larger than the files.
    """
    budget.free = free_mib << 20
    # The leader knows that this disk is full, and holds writes back.
    budget.is_shielded = True
    budget.check(0)
    assert budget.capacity(file_bytes=200 << 20, snapshot_bytes=snapshot_mib << 20, due_bytes=due_mib << 20) == expected
