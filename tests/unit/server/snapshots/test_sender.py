"""The life of the file from which a leader sends a snapshot.

The sender, its file and the LevelDB state are real. The free disk space and the transfer are faked. After a failed
transfer, the file is kept for RETRY_S, counted from the next `budget.check(now)`. The disk is short if less than
RESERVE_BYTES is free, but a snapshot that starts on a short disk may borrow from that reserve.
"""

from __future__ import annotations

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from raftkv._pb.kv_pb2 import PutRequest
from raftkv.raft.types import ConfState
from raftkv.server.disk.budget import RESERVE_BYTES, RETRY_S, DiskBudget
from raftkv.server.snapshots.sender import SnapshotSender
from raftkv.state.machine import StateMachine
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.state_store import StateStore
from tests.support.waiting import eventually
from tests.unit.state.driver import Driver, group
from tests.unit.storage.stores import flip, place


class Leader:
    """Stands in for the leader's storage, around a real `SnapshotSender`."""

    def __init__(self, directory, state):
        self.directory = directory
        self.state = state
        self.free_bytes = 1 << 40
        self.machine = StateMachine(state)
        self.log = SimpleNamespace(first_index=lambda: 1)
        self.budget = DiskBudget(lambda: (self.free_bytes, 1 << 40))
        self._results = asyncio.Queue()
        self._sender = SnapshotSender(
            self,
            SimpleNamespace(term=2, conf_at=lambda _: ConfState((1, 2)), room=mock.Mock()),
            None,
            lambda coroutine, _: asyncio.create_task(coroutine),
            lambda peer, index, ok: self._results.put_nowait(ok),
            lambda: 0,
        )

    def snapshot_bytes(self):
        return 1000

    async def send(self, transfer):
        """Send a snapshot, with `transfer(file)` in place of the network, and return whether that succeeded."""
        self._sender._transfer = lambda peer, file, term: transfer(file)
        self._sender.start(2, 9)
        return await self._results.get()

    def files(self):
        return list(self.directory.glob("snapshots/*"))


@pytest.fixture
def leader(tmp_path):
    with contextlib.closing(StateStore.open(tmp_path / "state-1", create=True)) as state:
        Driver(state).machine.apply(9, 2, [group(PutRequest(key=b"k", value=b"precious"))])
        yield Leader(tmp_path, state)


async def broken(file):
    raise SnapshotFailed("the follower has gone")


async def verified(file):
    file.verify()


async def test_a_file_that_was_damaged_before_the_retry_is_written_anew_and_then_deleted(leader):
    assert not await leader.send(broken)
    (path,) = leader.files()
    # Flip one bit of the stored value in the file.
    flip(path, place(path, b"precious"))
    assert await leader.send(verified)
    assert leader.files() == []


async def test_the_file_goes_if_there_is_no_retry(leader):
    assert not await leader.send(broken)
    leader.budget.check(0)
    assert leader.files()
    leader.budget.check(RETRY_S)
    assert leader.files() == []


@pytest.mark.slow
async def test_a_transfer_is_preempted_when_the_disk_fills_up(leader):
    async def fill_disk(file):
        leader.free_bytes = RESERVE_BYTES - 1
        leader.budget.check(0)
        await eventually(lambda: False)

    assert not await leader.send(fill_disk)
    assert leader.files() == []
    assert leader.budget.is_full is False


async def test_a_leader_whose_disk_counts_as_full_still_sends_a_small_snapshot(leader):
    """The follower may be needed for the quorum, without which nobody can delete keys."""

    async def transfer(file):
        leader.budget.check(1)
        # An interruption would take effect during this sleep.
        await asyncio.sleep(0.01)

    leader.free_bytes = RESERVE_BYTES - 1
    leader.budget.check(0)
    assert await leader.send(transfer)


async def test_the_reservation_of_a_stalled_backup_keeps_no_follower_waiting(leader):
    async with leader.budget.reserve("a backup", leader.budget.room()):
        assert await leader.send(verified)


@pytest.mark.parametrize("free_bytes", [1 << 40, RESERVE_BYTES - 1], ids=["in a worker", "in a thread"])
async def test_a_state_that_contradicts_itself_is_not_sent(leader, free_bytes):
    # The database gets a live key "gone" (prefix "c") that has no record of its own.
    leader.state.write([(b"cgone", leader.state.get(b"ck"))], ())
    leader.free_bytes = free_bytes
    assert not await leader.send(verified)
    assert "come back" in leader.machine.soundness.damage
    assert leader.files() == []
