"""Which state directories a node keeps when it receives several snapshots. Real nodes run in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.raft.types import SnapshotMeta
from tests.support.virtual.cluster import Cluster, Member

Snapshot = tuple[SnapshotMeta, list[tuple[bytes, bytes]]]


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
    with Cluster() as cluster:
        yield cluster


async def snapshot_with(cluster: Cluster, leader: Member, value: str) -> Snapshot:
    async with cluster.client(leader) as client:
        await client.put("key", value)
    raft, machine = leader.node.raft, leader.node.api.machine
    meta = SnapshotMeta(machine.applied_index, raft.term, raft.conf)
    return meta, list(machine.view().iterate(b"", None))


async def node_that_has_missed_snapshots(cluster: Cluster) -> tuple[Member, Member, int, dict[str, Snapshot]]:
    """Return the only running node, the stopped leader with its ID, and the snapshots "old" and "new"."""
    members = await cluster.start(3)
    leader, other, late = sorted(members, key=lambda member: member not in cluster.leaders())
    await late.crash()
    snapshots = {value: await snapshot_with(cluster, leader, value) for value in ("old", "new")}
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
def test_only_the_state_that_is_installed_is_kept(cluster, values, pause_s, kept):
    async def story():
        late, leader, sender, snapshots = await node_that_has_missed_snapshots(cluster)
        names = await late.call(receive(late, sender, [snapshots[value] for value in values], pause_s))
        storage = late.node.storage
        assert [name for name in names if name in storage.states] == [names[kept]]
        assert storage.log.state_name == names[kept]
        assert storage.machine.applied_index == snapshots[values[kept]][0].index
        leader.start()
        async with cluster.client(late) as client:
            assert (await client.get("key")).text == "new"

    cluster.run(story())


def test_each_of_two_overlapping_installations_opens_its_own_state(cluster, monkeypatch):
    """Opening the newer state twice would stop a real node, because LevelDB locks it."""

    async def story():
        late, _, sender, snapshots = await node_that_has_missed_snapshots(cluster)
        storage = late.node.storage
        opened = []
        switch_state = storage.switch_state

        def switch_and_note(*arguments):
            machine = switch_state(*arguments)
            opened.append(machine.applied_index)
            return machine

        monkeypatch.setattr(storage, "switch_state", switch_and_note)
        late.loop.thread_s = 0.5
        await late.call(receive(late, sender, list(snapshots.values()), pause_s=0.001))
        await asyncio.sleep(5)
        assert opened == [meta.index for meta, _ in snapshots.values()]

    cluster.run(story())
