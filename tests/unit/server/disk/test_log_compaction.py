"""Up to where the Raft log is compacted, and which followers hold that back.

A compaction is due after 10 new entries or after `log_bytes` bytes, and keeps the last 5 entries. It also keeps the
entries that a follower needs after its snapshot, but at most KEPT_LOG_FACTOR * `log_bytes`, or the size of the state if
that is larger.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.raft.types import ConfState, Entry, EntryKind, NodeId, SnapshotMeta
from raftkv.server.disk.log_compaction import KEPT_LOG_FACTOR, LogCompaction
from raftkv.server.settings.config import NodeConfig
from raftkv.server.snapshots.sender import SnapshotSender

ENTRY_BYTES = 1 << 20


class FakeLogHost:
    """The real `LogCompaction` with a fake log, state and Raft.

    Attributes:
        first: the first index that the log still has.
        compactable_to: the index after which a follower needs the log, or None if no follower does.
        applied_while_syncing: how many entries are applied while the next compaction syncs the state.
        given_back: the value of `first` at each time when the log's disk space was reclaimed.
    """

    def __init__(self, log_bytes: int) -> None:
        config = NodeConfig(
            name="n1",
            data_dir=Path("n1"),
            snapshot_entries=10,
            snapshot_catchup_entries=5,
            snapshot_log_bytes=log_bytes,
        )
        self.first = 1
        self.machine = SimpleNamespace(applied_index=0)
        log = SimpleNamespace(
            first_index=lambda: self.first, term=lambda _: 1, compact=self.cut, reclaim_space=self.reclaim_space
        )
        state = SimpleNamespace(sync=self.sync, size_bytes=lambda: self.state_bytes)
        storage = SimpleNamespace(machine=self.machine, log=log, state=state)
        raft = SimpleNamespace(conf_at=lambda _: ConfState((1,)), compacted=lambda _: None)
        self.tasks: list[asyncio.Task[None]] = []
        self.applied_while_syncing = 0
        self.compactable_to: int | None = None
        self.state_bytes: int = 0
        self.given_back: list[int] = []
        self.compaction = LogCompaction(
            config, cast("Any", storage), cast("Any", raft), lambda _: self.compactable_to, self.write_log, self.spawn
        )

    def sync(self) -> None:
        while self.applied_while_syncing:
            self.applied_while_syncing -= 1
            self.apply_one(ENTRY_BYTES)

    def cut(self, meta: SnapshotMeta) -> None:
        assert meta.index >= self.first
        self.first = meta.index + 1

    def reclaim_space(self) -> bool:
        self.given_back.append(self.first)
        return False

    def write_log(self, call: Callable[[], None]) -> asyncio.Future[None]:
        call()
        done = asyncio.get_running_loop().create_future()
        done.set_result(None)
        return done

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        self.tasks.append(asyncio.create_task(coroutine, name=name))
        return self.tasks[-1]

    async def apply(self, count: int, size: int = 10) -> None:
        """Apply `count` entries, one at a time."""
        for _ in range(count):
            self.apply_one(size)
            await asyncio.gather(*self.tasks)

    def apply_one(self, size: int) -> None:
        self.machine.applied_index += 1
        entry = Entry(self.machine.applied_index, 1, EntryKind.NORMAL, bytes(size))
        self.compaction.applied([cast("Any", SimpleNamespace(entry=entry))])


async def test_a_tail_of_the_log_stays() -> None:
    node = FakeLogHost(1 << 30)
    await node.apply(14)
    assert node.first == 1
    await node.apply(1)
    assert node.first == 11
    await node.apply(10)
    assert node.first == 21


async def test_what_a_follower_needs_behind_its_snapshot_is_kept() -> None:
    node = FakeLogHost(1 << 30)
    node.compactable_to = 7
    await node.apply(100)
    assert node.first == 8
    node.compactable_to = 60
    await node.apply(10)
    assert node.first == 61
    node.compactable_to = None
    await node.apply(10)
    assert node.first == 111


async def test_a_follower_that_never_catches_up_does_not_fill_the_disk() -> None:
    node = FakeLogHost(4 * ENTRY_BYTES)
    node.compactable_to = 0
    await node.apply(4 * KEPT_LOG_FACTOR)
    assert node.first == 1
    await node.apply(40, ENTRY_BYTES)
    kept = node.machine.applied_index - node.first + 1
    assert 4 * KEPT_LOG_FACTOR - 4 <= kept <= 4 * KEPT_LOG_FACTOR + 4


async def test_as_much_is_kept_as_another_snapshot_would_take() -> None:
    node = FakeLogHost(ENTRY_BYTES)
    node.compactable_to = 0
    node.state_bytes = 3 * KEPT_LOG_FACTOR * ENTRY_BYTES
    await node.apply(3 * KEPT_LOG_FACTOR - 2, ENTRY_BYTES)
    assert node.first == 1
    await node.apply(20, ENTRY_BYTES)
    kept = node.machine.applied_index - node.first + 1
    assert 3 * KEPT_LOG_FACTOR - 2 <= kept <= 3 * KEPT_LOG_FACTOR + 2


async def test_space_is_given_back_when_there_is_enough_of_it() -> None:
    """Space is reclaimed whenever a quarter of `log_bytes` has been removed, which is 20 entries of 1 MiB."""
    node = FakeLogHost(80 * ENTRY_BYTES)
    await node.apply(15, ENTRY_BYTES)
    # The first compaction always reclaims, because an earlier process may have left removed entries on disk.
    assert node.given_back == [11]
    await node.apply(40, ENTRY_BYTES)
    assert node.given_back == [11, 31, 51]
    # These entries cause ten compactions, but are too small to be worth reclaiming.
    await node.apply(100)
    assert node.first == 151
    assert node.given_back == [11, 31, 51]


async def test_only_what_is_durable_in_the_state_is_compacted() -> None:
    """Entries that are applied during the sync are not durable in the state yet."""
    node = FakeLogHost(ENTRY_BYTES)
    node.applied_while_syncing = 5
    await node.apply(1, ENTRY_BYTES)
    assert node.machine.applied_index == 6
    assert node.first == 2


@pytest.fixture
def progress() -> dict[NodeId, Any]:
    """What the leader knows of its followers."""
    return {}


@pytest.fixture
def sender(tmp_path: Path, progress: dict[NodeId, Any]) -> SnapshotSender:
    """A real `SnapshotSender`. Its `compactable_to(planned index)` returns the index that followers allow."""
    storage = SimpleNamespace(directory=tmp_path)
    raft = SimpleNamespace(status=lambda: SimpleNamespace(progress=progress))
    return SnapshotSender(*cast("Any", (storage, raft, None, None, None, None)))


def test_a_follower_holds_the_log_back_until_it_has_caught_up(
    sender: SnapshotSender, progress: dict[NodeId, Any]
) -> None:
    known = progress[2] = SimpleNamespace(match=0, active=True, is_left_out=False)
    assert sender.compactable_to(90) is None
    # Follower 2 is receiving a snapshot at index 40.
    sender._peers_in_transfer.add(2)
    sender._catch_up_indexes[2] = 40
    assert sender.compactable_to(90) == 40
    assert sender.compactable_to(30) == 40
    # The transfer has ended, and the follower catches up from the log until it passes the planned index 90.
    sender._peers_in_transfer.clear()
    assert sender.compactable_to(90) == 40
    known.match = 80
    assert sender.compactable_to(90) == 80
    known.match = 96
    assert sender.compactable_to(90) is None


def test_a_follower_that_is_gone_or_full_is_not_waited_for(sender: SnapshotSender, progress: dict[NodeId, Any]) -> None:
    """Follower 2 does not respond, 3 is no longer a member, and 4 is left out because its disk is full."""
    progress[2] = SimpleNamespace(match=0, active=False, is_left_out=False)
    progress[4] = SimpleNamespace(match=0, active=True, is_left_out=True)
    sender._catch_up_indexes = {2: 40, 3: 50, 4: 60}
    assert sender.compactable_to(90) is None
