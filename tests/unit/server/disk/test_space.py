"""When a node stops taking writes for lack of disk space, and how a defragmentation deals with readers.

The state is a real LevelDB database, and `space_manager` builds the real `SpaceManager` around it. The rest of the node
is mocked, the clock stays at 0, and each test tells `DiskBudget` the (free, total) bytes of an imaginary disk.

An open *view* of the state is a reader: LevelDB keeps the tables that a compaction has replaced until the view is
closed. The *scrub* is the node's own background reader. It registers a `preempt` callback with the budget, which asks
it to close its view when the space is needed.
"""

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
DISK_BYTES = 256 * MIB
"""The size of a small disk. It counts as full below its reserve, which is a quarter of the size, or 64 MiB."""


def compactions(state):
    """The bytes that each of LevelDB's compactions has written, according to its own log."""
    return [int(size) for size in re.findall(r"Compacted .* => (\d+) bytes", (state.path / "LOG").read_text())]


def fake_storage(directory, state, budget):
    """Return a mock of a node's storage with a real state and budget, and with no compacted history left to delete."""
    machine = mock.Mock(sweeping=False)
    return mock.Mock(directory=directory, state=state, budget=budget, snapshot_bytes=int, machine=machine)


def test_writes_leave_room_for_the_compaction_that_they_make_due(tmp_path):
    """While space is about to be freed, writes may use half of the reserve, unless LevelDB needs more than is left.

    Writes add to the size of LevelDB's next compaction, and a compaction that does not fit would stop the node.
    """
    with closing(StateStore.open(tmp_path, create=True)) as state:
        free_bytes = 63 * MIB
        budget = DiskBudget(lambda: (free_bytes, DISK_BYTES))
        storage = mock.MagicMock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int)
        space = space_manager(storage, spawn=mock.Mock())

        # The disk is 1 MiB short of its reserve, and a scrub keeps 8 MiB. The budget ends the scrub and expects that
        # space soon. The clock stands still, so this period of grace never ends.
        scrub = budget.long_reads.add(SCRUBBING, mock.Mock())
        budget.check(0, lambda: 8 * MIB)
        assert scrub.preempt.called
        assert not budget.is_full
        # On a disk that is low, `on_written` checks the free space every 2 MiB.
        space.disk.is_low = True

        # Write 1 MiB at a time. Each write includes the key "a", so all new tables overlap and are compacted together.
        for number in range(63):
            state.write([(b"a", b"head"), (b"r%02d" % number, bytes(MIB))], ())
            free_bytes -= MIB
            space.on_written(MIB)
            if space.disk.is_full:
                break
        # Writes stop early: half of the reserve would have lasted until 32 MiB were written.
        assert 8 <= number < 30
        # The compaction that has become due is large, and still fits.
        state.compact()
        assert 8 * MIB < max(compactions(state)) < free_bytes


@pytest.mark.parametrize("has_room", [True, False])
async def test_a_defragmentation_waits_for_a_scrub_that_began_during_its_pause(tmp_path, monkeypatch, has_room):
    """A defragmentation that lacks space pauses once for readers, and once more for a scrub that began meanwhile.

    The disk is full. Rewriting the state takes 1 MiB, or twice that while a view is open. With `has_room`, 1.5 MiB is
    available, so the third attempt succeeds. Otherwise nothing is available, and the caller gets `NoRoom`.
    """
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"a", bytes(MIB))], ())
        # A defragmentation must leave LAST_BYTES free.
        free_bytes = LAST_BYTES + (3 * MIB // 2 if has_room else 0)
        budget = DiskBudget(lambda: (free_bytes, DISK_BYTES))
        budget.check(0)
        storage = fake_storage(tmp_path, state, budget)
        space = space_manager(storage)
        views = [state.view()]
        scrubs = []

        async def pause(_):
            """Replace the defragmenter's pause: close the open view. In the first pause, a scrub opens another."""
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
    """The deleted 4 MiB are free when `defragment` returns, although a scrub has kept their table.

    The scrub begins before or during LevelDB's compaction. It closes its view only after it has been interrupted and
    the compaction has ended, so the defragmenter has to remove the replaced table afterwards.
    """
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"deleted", bytes(4 * MIB)), (b"kept", bytes(MIB))], ())
        state.compact()
        state.write((), [b"deleted"])
        budget = DiskBudget(lambda: (1 << 40, 1 << 40))
        space = space_manager(fake_storage(tmp_path, state, budget))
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
            """Run the real compaction, in the defragmenter's thread, and report its end to the event loop."""
            if scrub_begins == "during":
                loop.call_soon_threadsafe(begin_scrub)
            StateStore.compact(state, start, stop)
            loop.call_soon_threadsafe(compacted.set)

        if scrub_begins == "before":
            begin_scrub()
        monkeypatch.setattr(state, "compact", compact)
        scrub_task = asyncio.create_task(close_view_late())
        await space.defragmenter.defragment()
        # Only the kept value of 1 MiB remains.
        assert space.meter.file_bytes() < 2 * MIB
        await scrub_task


async def test_a_defragmentation_ends_although_a_reader_stays_open(tmp_path, monkeypatch):
    """The defragmenter waits only RETURN_PAUSE_S for a reader, and the reader's data stays intact."""
    monkeypatch.setattr(defragmenter, "RETURN_PAUSE_S", 0.05)
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"deleted", bytes(MIB))], ())
        state.compact()
        budget = DiskBudget(lambda: (1 << 40, 1 << 40))
        storage = fake_storage(tmp_path, state, budget)
        with closing(state.view()) as view:
            state.write((), [b"deleted"])
            await space_manager(storage).defragmenter.defragment()
            assert view.get(b"deleted") == bytes(MIB)


async def test_replaced_tables_are_removed_after_a_snapshot_has_replaced_the_state(tmp_path):
    """The periodic check notices a closed reader of the new state, and removes the tables that were kept for it.

    Each state has had exactly one reader. A check that remembered only the number of closed readers would see no change
    after the switch.
    """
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

        # A received snapshot replaces the state. A reader of the new state keeps a table that a compaction replaces.
        storage.state = second
        second.write([(b"a", b"value")], ())
        second.compact()
        with closing(second.view()):
            second.compact()
        assert second.replaced_bytes() > 0
        # The tables are removed once two checks in a row have measured the same size.
        for _ in range(2):
            space.tables.check()
        await asyncio.gather(*tasks)
        assert second.replaced_bytes() == 0
