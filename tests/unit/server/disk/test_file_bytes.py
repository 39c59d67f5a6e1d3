"""The size that a node reports follows its files, without a look at each of them for every request.

`space_manager` builds the real `SpaceManager` on a real LevelDB state, and mocks the rest of the node.
"""

from __future__ import annotations

import random
from contextlib import closing
from unittest import mock

from raftkv.server.disk.budget import DiskBudget
from raftkv.storage.state_store import StateStore
from tests.unit.server.disk.spaces import space_manager

MIB = 1 << 20


async def test_the_files_are_measured_again_only_after_a_change_that_shows(tmp_path):
    with closing(StateStore.open(tmp_path, create=True)) as state:
        budget = DiskBudget(lambda: (1 << 40, 1 << 40))
        storage = mock.Mock(state=state, budget=budget, snapshot_bytes=int, machine=mock.Mock(sweeping=False))
        storage.directory = tmp_path
        space = space_manager(storage)
        assert space.meter.file_bytes() < MIB
        # A large write makes the meter measure again.
        state.write([(b"a", random.randbytes(MIB))], ())
        space.on_written(MIB)
        assert space.meter.file_bytes() > MIB

        # A small write does not, so the meter returns the cached size without listing the directory.
        state.write([(b"a", b"")], ())
        space.on_written(10)
        with mock.patch("os.scandir", side_effect=AssertionError):
            assert space.meter.file_bytes() > MIB
        # A defragmentation frees the overwritten value, and makes the meter measure again.
        await space.defragmenter.defragment()
        assert space.meter.file_bytes() < MIB
