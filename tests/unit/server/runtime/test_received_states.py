"""Which state directories a node keeps when it receives several snapshots.

Real nodes run in virtual time, with their storage in memory. The tests skip the transfer: `add_state` creates the
directory of a received snapshot, and `on_snapshot` announces it to the node.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.raft.types import SnapshotMeta
from tests.support.virtual.cluster import Cluster, Member

Snapshot = tuple[SnapshotMeta, list[tuple[bytes, bytes]]]


@pytest.fixture
def virtual_cluster(tmp_path, monkeypatch):
    """A cluster without running nodes, whose relative data directories exist on the real disk."""
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
    with Cluster() as virtual_cluster:
        yield virtual_cluster


async def snapshot_with(virtual_cluster: Cluster, leader: Member, value: str) -> Snapshot:
    """Put `value`, and return a snapshot of the leader's state."""
    async with virtual_cluster.client(leader) as client:
        await client.put("key", value)
    raft = leader.node.raft
    machine = leader.node.api.machine
    meta = SnapshotMeta(machine.applied_index, raft.term, raft.conf)
    return meta, list(machine.view().iterate(b"", None))


async def node_that_has_missed_snapshots(virtual_cluster: Cluster) -> tuple[Member, Member, int, dict[str, Snapshot]]:
    """Return the only running node, the stopped leader with its ID, and the snapshots "old" and "new"."""
    members = await virtual_cluster.start(3)
    leader, other, late = sorted(members, key=lambda member: member not in virtual_cluster.leaders())
    await late.crash()
    snapshots = {value: await snapshot_with(virtual_cluster, leader, value) for value in ("old", "new")}
    sender = leader.node.raft.node_id
    await leader.crash()
    await other.crash()
    late.start()
    await asyncio.sleep(1)
    return late, leader, sender, snapshots


async def receive(member: Member, sender: int, snapshots: list[Snapshot], pause_s: float) -> list[str]:
    """Hand each snapshot to the node in a directory of its own, and return the names of these directories."""
    names = []
    for meta, pairs in snapshots:
        names.append(member.node.storage.add_state(pairs))
        member.node.runtime.on_snapshot(sender, meta.term, meta, names[-1])
        if pause_s:
            await asyncio.sleep(pause_s)
    await asyncio.sleep(1)
    return names


@pytest.mark.parametrize(
    ("values", "pause_s", "kept"),
    [
        pytest.param(("old", "old"), 1, 0, id="again after the installation"),
        pytest.param(("old", "old"), 0, 0, id="again before the installation"),
        pytest.param(("old", "new"), 0, 1, id="a newer one before the installation"),
        pytest.param(("new", "old"), 0, 0, id="an older one before the installation"),
        pytest.param(("new", "old"), 1, 0, id="an older one after the installation"),
    ],
)
def test_only_the_state_that_is_installed_is_kept(virtual_cluster, values, pause_s, kept):
    """Two snapshots arrive `pause_s` apart. Only the directory at position `kept` is installed and remains."""

    async def story():
        late, leader, sender, snapshots = await node_that_has_missed_snapshots(virtual_cluster)
        names = await late.call(receive(late, sender, [snapshots[value] for value in values], pause_s))
        storage = late.node.storage
        assert [name for name in names if name in storage.states] == [names[kept]]
        assert storage.log.state_name == names[kept]
        assert storage.machine.applied_index == snapshots[values[kept]][0].index
        leader.start()
        async with virtual_cluster.client(late) as client:
            assert (await client.get("key")).text == "new"

    virtual_cluster.run(story())


def test_each_of_two_overlapping_installations_opens_its_own_state(virtual_cluster, monkeypatch):
    """Opening the newer state twice would stop a real node, because LevelDB locks it."""

    async def story():
        late, _, sender, snapshots = await node_that_has_missed_snapshots(virtual_cluster)
        storage = late.node.storage
        opened = []
        switch_state = storage.switch_state

        def switch_and_note(*arguments):
            machine = switch_state(*arguments)
            opened.append(machine.applied_index)
            return machine

        monkeypatch.setattr(storage, "switch_state", switch_and_note)
        # Work in threads now takes up to 0.5 s, so the second snapshot arrives during the first installation.
        late.loop.thread_s = 0.5
        await late.call(receive(late, sender, list(snapshots.values()), pause_s=0.001))
        await asyncio.sleep(5)
        assert opened == [meta.index for meta, _ in snapshots.values()]

    virtual_cluster.run(story())
