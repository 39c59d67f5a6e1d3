"""Snapshots between nodes over real connections.

The sender lists the blocks of its snapshot file, and the receiver asks only for those that it lacks. It keeps what has
arrived in the folder "incoming", and finally builds a state.

A receiver needs twice the snapshot's size plus 64 MiB, which is half of the disk's reserve (RESERVE_BYTES). The
*ballast* is a file that a node may delete to gain space.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import pytest

from raftkv._pb import raft_pb2
from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.rpc.dialing import dial
from raftkv.rpc.server import Server
from raftkv.server.disk.budget import RESERVE_BYTES, RETRY_S, DiskBudget
from raftkv.server.peers.links import SNAPSHOT_PATH
from raftkv.server.snapshots import transfer
from raftkv.server.snapshots.receiver import SnapshotReceiver
from raftkv.server.snapshots.transfer import OutgoingTransfer
from raftkv.server.snapshots.worker_process import WorkerProcess
from raftkv.state.store import MemoryStore
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.snapshots.received_file import BuildStateFunction, ReceivedFile
from raftkv.storage.state_store import StateStore
from tests.support.waiting import eventually

META = SnapshotMeta(120, 7, ConfState((1, 2, 3)))
HEADERS = (("raftkv-cluster", "1"), ("raftkv-from", "1"), ("raftkv-to", "2"))
Content = dict[bytes, bytes]


def content(seed: int = 1) -> Content:
    """Return a state of 8000 records and about 1.7 MB, which is seven chunks."""
    random = Random(seed)
    return {b"r%06d" % number: random.randbytes(200) for number in range(8000)}


def spooled(directory: Path, what: Content, meta: SnapshotMeta = META) -> SnapshotFile:
    """Write a snapshot file of this state, as a leader does."""
    store = MemoryStore()
    store.write(what.items(), ())
    return SnapshotSpool(directory).create(store.view(), meta)


class ReceivingNode:
    """The real `SnapshotReceiver` on a real port and disk, in a fake node in term 7 whose leader is node 1.

    `has` is the node's present state. `received` holds (sender, term, index, state) for each complete snapshot.
    """

    def __init__(self, directory: Path, has: Content) -> None:
        self.directory = directory
        self.received: list[tuple[int, int, int, Content]] = []
        self.state = StateStore.open(directory / "state-1", create=True)
        self.state.write(has.items(), ())
        self.free_bytes = 1 << 40
        self.budget = DiskBudget(lambda: (self.free_bytes, 1 << 40))
        storage = SimpleNamespace(
            directory=directory,
            state=self.state,
            machine=SimpleNamespace(applied_index=len(has)),
            exit_fatal=self.exit_fatal,
            budget=self.budget,
        )
        self.raft = SimpleNamespace(term=7)
        self.receiver = SnapshotReceiver(lambda _: 1, cast("Any", storage), cast("Any", self.raft), self.on_snapshot)
        self.server = Server({SNAPSHOT_PATH: self.receiver.snapshot})
        self.address = ""

    def on_snapshot(self, sender: int, term: int, meta: SnapshotMeta, state_name: str) -> None:
        with closing(StateStore.open(self.directory / state_name, create=False)) as made:
            self.received.append((sender, term, meta.index, dict(made.iterate(b"", None))))

    def exit_fatal(self, fault: BaseException) -> None:
        raise fault

    async def start(self) -> None:
        self.address = f"127.0.0.1:{await self.server.bind('127.0.0.1:0')}"
        await self.server.start()


Started = Callable[[Content], Any]


@pytest.fixture
async def start_receiver(tmp_path: Path) -> AsyncIterator[Started]:
    nodes = []

    async def start(has: Content) -> ReceivingNode:
        made = ReceivingNode(tmp_path / "receiver", has)
        await made.start()
        nodes.append(made)
        return made

    yield start
    for each in nodes:
        await each.server.stop(0)
        each.state.close()


async def send(file: SnapshotFile, address: str, term: int = 7) -> int:
    """Send a snapshot as a leader does; returns how many bytes that took."""
    connection = await dial(address, 5)
    try:
        sending = OutgoingTransfer(connection.open(SNAPSHOT_PATH, HEADERS), file)
        async with asyncio.timeout(60):
            await sending.run(term)
        return sending.sent_bytes
    finally:
        connection.abort("the test is done")


async def test_a_node_gets_a_state(tmp_path: Path, start_receiver: Started) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = await start_receiver({})
    assert file.size <= await send(file, receiver.address) < 1.01 * file.size
    assert receiver.received == [(1, 7, 120, content())]


async def test_a_node_that_has_most_of_it_gets_the_rest(tmp_path: Path, start_receiver: Started) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = await start_receiver(content() | {b"r%06d" % number: b"older" for number in range(0, 8000, 400)})
    assert await send(file, receiver.address) < 0.03 * file.size
    assert receiver.received == [(1, 7, 120, content())]


async def test_a_broken_transfer_goes_on(
    tmp_path: Path, start_receiver: Started, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = await start_receiver({})
    reads = 0
    read = SnapshotFile.read

    def failing(self: SnapshotFile, offset: int, length: int) -> Any:
        nonlocal reads
        reads += 1
        if reads == 5:
            raise SnapshotFailed("the sender's disk fails")
        return read(self, offset, length)

    monkeypatch.setattr(SnapshotFile, "read", failing)
    with pytest.raises(SnapshotFailed, match="the sender's disk fails"):
        await send(file, receiver.address)
    assert receiver.received == []
    # The second attempt does not repeat the four chunks that have arrived.
    assert await send(file, receiver.address) < 0.6 * file.size
    assert receiver.received == [(1, 7, 120, content())]


@pytest.mark.skipif(sys.platform == "darwin", reason="macOS has no such names")
async def test_the_sender_learns_of_a_failure_in_a_directory_whose_name_is_not_utf_8(tmp_path: Path) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = ReceivingNode(tmp_path / os.fsdecode(b"caf\xe9"), {})
    await receiver.start()
    try:
        with (
            mock.patch.object(WorkerProcess, "build", side_effect=OSError("the disk fails")),
            pytest.raises(SnapshotFailed, match=r"caf\\udce9.*: the disk fails"),
        ):
            await send(file, receiver.address)
    finally:
        await receiver.server.stop(0)
        receiver.state.close()


@pytest.mark.slow
async def test_a_disk_without_room_is_told_before_anything_is_sent(tmp_path: Path, start_receiver: Started) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = await start_receiver({})
    # Version 0.4.0 asks for this much, and a later version must not need more.
    needed_bytes = (64 << 20) + 2 * file.size
    receiver.free_bytes = needed_bytes - 1
    with pytest.raises(SnapshotFailed, match=f"receiving a snapshot needs {needed_bytes} free bytes"):
        await send(file, receiver.address)
    assert not list(receiver.directory.glob("incoming/*"))
    receiver.free_bytes += 1
    await send(file, receiver.address)
    assert receiver.received == [(1, 7, 120, content())]


@pytest.mark.slow
async def test_the_ballast_goes_only_if_the_snapshot_then_fits(tmp_path: Path, start_receiver: Started) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = await start_receiver({})
    (ballast := receiver.directory / "ballast").write_bytes(bytes(4096))
    receiver.free_bytes = (64 << 20) + 2 * file.size - 4097
    with pytest.raises(SnapshotFailed, match="receiving a snapshot needs"):
        await send(file, receiver.address)
    assert ballast.exists()
    receiver.free_bytes += 1
    await send(file, receiver.address)
    assert receiver.received == [(1, 7, 120, content())]
    assert ballast.exists() is False


async def test_a_transfer_that_a_crash_has_ended_waits_only_a_while(tmp_path: Path, start_receiver: Started) -> None:
    """A partial file that a node finds at its start is deleted RETRY_S after the first check of the disk."""
    part = tmp_path / "receiver" / "incoming" / f"{7:016x}-{2:016x}-{1:016x}.part"
    part.parent.mkdir(parents=True)
    part.write_bytes(b"half")
    receiver = await start_receiver({})
    receiver.budget.check(0)
    assert part.exists()
    receiver.budget.check(RETRY_S)
    assert not part.exists()


@pytest.mark.slow
async def test_a_transfer_is_preempted_when_the_disk_fills_up(
    tmp_path: Path, start_receiver: Started, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = spooled(tmp_path / "sender", content())
    receiver = await start_receiver({})
    monkeypatch.setattr(transfer, "BYTES_PER_S_MAX", 500_000)
    sending = asyncio.create_task(send(file, receiver.address))
    await eventually(lambda: any(part.stat().st_size for part in receiver.directory.glob("incoming/*.part")))
    receiver.free_bytes = RESERVE_BYTES - 1
    receiver.budget.check(0)
    with pytest.raises(SnapshotFailed, match="disk has filled up"):
        await sending
    assert not list(receiver.directory.glob("incoming/*"))
    assert not receiver.budget.is_full


@pytest.fixture
def slow_build(monkeypatch: pytest.MonkeyPatch) -> tuple[threading.Event, threading.Event]:
    """The first event is set when the receiver begins to build a state. The second lets it continue."""
    begun = threading.Event()
    go = threading.Event()
    build = ReceivedFile.build_state_dir

    def wait(self: ReceivedFile, make: BuildStateFunction) -> str:
        begun.set()
        assert go.wait(30)
        return build(self, make)

    monkeypatch.setattr(ReceivedFile, "build_state_dir", wait)
    return begun, go


@pytest.mark.slow
async def test_a_receiver_may_take_its_time_to_make_a_state(
    tmp_path: Path,
    start_receiver: Started,
    monkeypatch: pytest.MonkeyPatch,
    slow_build: tuple[threading.Event, threading.Event],
) -> None:
    """The receiver's keepalives hold the transfer open for longer than the sender's limit on silence."""
    monkeypatch.setattr(transfer, "SILENCE_S", 2.0)
    monkeypatch.setattr(transfer, "KEEPALIVE_INTERVAL_S", 0.02)
    begun, go = slow_build
    receiver = await start_receiver(content())
    sending = asyncio.create_task(send(spooled(tmp_path / "sender", content()), receiver.address))
    await asyncio.to_thread(begun.wait, 30)
    await asyncio.wait((sending,), timeout=2.5)
    assert not sending.done()
    go.set()
    await sending
    assert len(receiver.received) == 1


@pytest.mark.slow
async def test_a_complete_snapshot_is_kept_when_the_next_leader_sends_one(
    tmp_path: Path, start_receiver: Started, slow_build: tuple[threading.Event, threading.Event]
) -> None:
    """A snapshot that is being built is finished first, and is reported with the receiver's current term."""
    begun, go = slow_build
    receiver = await start_receiver(content())
    first = asyncio.create_task(send(spooled(tmp_path / "1", content()), receiver.address))
    await asyncio.to_thread(begun.wait, 30)
    receiver.raft.term = 9
    newer = content() | {b"more": b"x"}
    later = SnapshotMeta(130, 9, META.conf)
    second = asyncio.create_task(send(spooled(tmp_path / "2", newer, later), receiver.address, 9))
    await asyncio.wait((second,), timeout=0.1)
    go.set()
    await asyncio.gather(first, second)
    assert receiver.received == [(1, 9, 120, content()), (1, 9, 130, newer)]


async def test_a_sender_that_comes_again_takes_the_place_of_its_old_connection(
    tmp_path: Path, start_receiver: Started
) -> None:
    receiver = await start_receiver({})
    file = spooled(tmp_path / "sender", content())
    connection = await dial(receiver.address, 5)
    silent = connection.open(SNAPSHOT_PATH, HEADERS)
    silent.send(raft_pb2.SnapshotChunk(snapshot_id=file.snapshot_id, total_bytes=file.size).SerializeToString())
    async with asyncio.timeout(30):
        # The receiver's first answer shows that it is serving the old connection, which then stays silent.
        await silent.read()
    await send(file, receiver.address)
    connection.abort("the test is done")
    assert len(receiver.received) == 1


async def test_impossible_snapshots_are_refused_with_a_reason(tmp_path: Path, start_receiver: Started) -> None:
    receiver = await start_receiver({})
    file = spooled(tmp_path / "sender", content())
    file.snapshot_id = b"../../x"
    with pytest.raises(SnapshotFailed, match="is not a valid id for a snapshot"):
        await send(file, receiver.address)
