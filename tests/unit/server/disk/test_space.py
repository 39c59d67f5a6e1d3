"""When a node stops taking writes or defragmenting, with a real state on a disk whose size is only computed."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing, nullcontext
from unittest import mock

import pytest

from raftkv.server.disk import defragmenter
from raftkv.server.disk.budget import LAST_BYTES, DiskBudget
from raftkv.server.disk.long_reads import SCRUBBING
from raftkv.server.errors import NoRoom
from raftkv.storage.state_store import StateStore
from tests.unit.server.disk.spaces import space_manager

MIB = 1 << 20
DISK_BYTES = 256 * MIB  # so the reserve is 64 MiB


def compactions(state):
    """The bytes that each of LevelDB's compactions has written, according to its own log."""
    return [int(size) for size in re.findall(r"Compacted .* => (\d+) bytes", (state.path / "LOG").read_text())]


def test_writes_leave_room_for_the_compaction_that_they_make_due(tmp_path):
    """The clock stands still, so the space of a scrub that was preempted is about to return all the time."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        free_bytes = 63 * MIB
        budget = DiskBudget(lambda: (free_bytes, DISK_BYTES))
        storage = mock.MagicMock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int)
        space = space_manager(storage, spawn=mock.Mock())
        scrub = budget.long_reads.add(SCRUBBING, mock.Mock())
        budget.check(0, lambda: 8 * MIB)
        assert scrub.preempt.called
        assert not budget.is_full
        space.disk.is_low = True

        for number in range(63):
            state.write([(b"a", b"head"), (b"r%02d" % number, bytes(MIB))], ())
            free_bytes -= MIB
            space.on_written(MIB)
            if space.disk.is_full:
                break
        assert 8 <= number < 30  # half of the reserve would last until 32
        state.compact()
        assert 8 * MIB < max(compactions(state)) < free_bytes


@pytest.mark.parametrize("has_room", [True, False])
async def test_a_defragmentation_waits_for_a_scrub_that_began_during_its_pause(tmp_path, monkeypatch, has_room):
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"a", bytes(MIB))], ())
        budget = DiskBudget(lambda: (LAST_BYTES + has_room * 3 * MIB // 2, DISK_BYTES))  # too little beside a reader
        budget.check(0)
        machine = mock.Mock(sweeping=False)
        storage = mock.Mock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int, machine=machine)
        space = space_manager(storage)
        views, scrubs = [state.view()], []

        async def pause(_):
            views.pop().close()
            if not scrubs:
                scrubs.append(budget.long_reads.add(SCRUBBING, mock.Mock()))
                views.append(state.view())

        monkeypatch.setattr(asyncio, "sleep", pause)
        with nullcontext() if has_room else pytest.raises(NoRoom):
            await space.defragmenter.defragment()
        assert scrubs[0].preempt.called
        storage.exit_fatal.assert_not_called()


@pytest.mark.parametrize("scrub_begins", ["before", "during"])
async def test_a_defragmentation_returns_the_space_that_an_interrupted_scrub_kept(tmp_path, monkeypatch, scrub_begins):
    """A scrub closes its view some time after it is interrupted. Here it does so only after LevelDB's compaction."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"deleted", bytes(4 * MIB)), (b"kept", bytes(MIB))], ())
        state.compact()
        state.write((), [b"deleted"])
        budget = DiskBudget(lambda: (1 << 40, 1 << 40))
        machine = mock.Mock(sweeping=False)
        storage = mock.Mock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int, machine=machine)
        space = space_manager(storage)
        view = state.view()
        interrupted = asyncio.Event()
        compacted = asyncio.Event()
        scrubs = []
        loop = asyncio.get_running_loop()

        def begin_scrub():
            scrubs.append(budget.long_reads.add(SCRUBBING, lambda _: interrupted.set()))

        async def close_view_late():
            await interrupted.wait()
            await compacted.wait()
            view.close()

        def compact(start, stop):
            if scrub_begins == "during":
                loop.call_soon_threadsafe(begin_scrub)
            StateStore.compact(state, start, stop)
            loop.call_soon_threadsafe(compacted.set)

        if scrub_begins == "before":
            begin_scrub()
        monkeypatch.setattr(state, "compact", compact)
        scrub_task = asyncio.create_task(close_view_late())
        await space.defragmenter.defragment()
        assert space.meter.file_bytes() < 2 * MIB
        await scrub_task


async def test_a_defragmentation_ends_although_a_reader_stays_open(tmp_path, monkeypatch):
    monkeypatch.setattr(defragmenter, "RETURN_PAUSE_S", 0.05)
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"deleted", bytes(MIB))], ())
        state.compact()
        budget = DiskBudget(lambda: (1 << 40, 1 << 40))
        machine = mock.Mock(sweeping=False)
        storage = mock.Mock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int, machine=machine)
        with closing(state.view()) as view:
            state.write((), [b"deleted"])
            await space_manager(storage).defragmenter.defragment()
            assert view.get(b"deleted") == bytes(MIB)


async def test_replaced_tables_are_removed_after_a_snapshot_has_replaced_the_state(tmp_path):
    """Each state has had one reader, so that their numbers of closed readers are equal."""
    budget = DiskBudget(lambda: (1 << 40, 1 << 40))
    tasks = []
    with (
        closing(StateStore.open(tmp_path / "state-1", create=True)) as first,
        closing(StateStore.open(tmp_path / "state-2", create=True)) as second,
    ):
        storage = mock.Mock(directory=tmp_path, state=first, budget=budget)
        space = space_manager(storage, spawn=lambda work, _: tasks.append(asyncio.create_task(work)))
        first.view().close()
        space.tables.check()

        storage.state = second
        second.write([(b"a", b"value")], ())
        second.compact()
        with closing(second.view()):
            second.compact()
        assert second.replaced_bytes() > 0
        for _ in range(2):
            space.tables.check()
        await asyncio.gather(*tasks)
        assert second.replaced_bytes() == 0
