"""When a node stops taking writes or defragmenting, with a real state on a disk whose size is only computed."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing, nullcontext
from unittest import mock

import pytest

from raftkv.server.disk.budget import LAST_BYTES, DiskBudget
from raftkv.server.disk.long_reads import SCRUBBING
from raftkv.server.disk.space import SpaceManager
from raftkv.server.errors import NoRoom
from raftkv.server.settings.config import NodeConfig
from raftkv.storage.state_store import StateStore

MIB = 1 << 20
DISK_BYTES = 256 * MIB  # so the reserve is 64 MiB


def merges(state):
    """The bytes that each of LevelDB's merges has written, according to its own log."""
    return [int(size) for size in re.findall(r"Compacted .* => (\d+) bytes", (state.path / "LOG").read_text())]


def test_writes_leave_room_for_the_merge_that_they_make_due(tmp_path):
    """The clock stands still, so the space of a scrub that has given way is about to return all the time."""
    with closing(StateStore.open(tmp_path, create=True)) as state:
        free_bytes = 63 * MIB
        budget = DiskBudget(lambda: (free_bytes, DISK_BYTES))
        storage = mock.MagicMock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int)
        config = mock.Mock(NodeConfig, tick_ms=10, quota_backend_bytes=1 << 30, auto_compaction_retention="")
        config.auto_compaction_mode = "periodic"
        unused = dict.fromkeys(("room", "is_leader", "propose", "submit_as_leader", "spawn", "executor"), mock.Mock())
        space = SpaceManager(config=config, storage=storage, clock=float, read_barrier=mock.Mock(), **unused)
        scrub = budget.long_reads.add(SCRUBBING, mock.Mock())
        budget.check(0, lambda: 8 * MIB)
        assert scrub.give_way.called
        assert not budget.is_full
        space.disk_is_low = True

        for number in range(63):
            state.write([(b"a", b"head"), (b"r%02d" % number, bytes(MIB))], ())
            free_bytes -= MIB
            space.on_written(MIB)
            if space.disk_is_full:
                break
        assert 8 <= number < 30  # half of the reserve would last until 32
        state.compact()
        assert 8 * MIB < max(merges(state)) < free_bytes


@pytest.mark.parametrize("has_room", [True, False])
async def test_a_defragmentation_waits_for_a_scrub_that_began_during_its_pause(tmp_path, monkeypatch, has_room):
    with closing(StateStore.open(tmp_path, create=True)) as state:
        state.write([(b"a", bytes(MIB))], ())
        budget = DiskBudget(lambda: (LAST_BYTES + has_room * 3 * MIB // 2, DISK_BYTES))  # too little beside a reader
        budget.check(0)
        machine = mock.Mock(sweeping=False)
        storage = mock.Mock(directory=tmp_path, state=state, budget=budget, snapshot_bytes=int, machine=machine)
        config = mock.Mock(NodeConfig, tick_ms=10, quota_backend_bytes=1 << 30, auto_compaction_retention="")
        config.auto_compaction_mode = "periodic"
        unused = dict.fromkeys(
            ("room", "is_leader", "propose", "read_barrier", "submit_as_leader", "executor"), mock.Mock()
        )
        space = SpaceManager(
            config=config, storage=storage, spawn=lambda work, _: asyncio.create_task(work), clock=float, **unused
        )
        views, scrubs = [state.view()], []

        async def pause(_):
            views.pop().close()
            if not scrubs:
                scrubs.append(budget.long_reads.add(SCRUBBING, mock.Mock()))
                views.append(state.view())

        monkeypatch.setattr(asyncio, "sleep", pause)
        with nullcontext() if has_room else pytest.raises(NoRoom):
            await space.defragment()
        assert scrubs[0].give_way.called
        storage.exit_fatal.assert_not_called()
