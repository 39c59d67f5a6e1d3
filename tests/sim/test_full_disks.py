"""Full disks on real nodes in virtual time: who serves, who leads, and when NOSPACE begins and ends."""

from __future__ import annotations

import asyncio
import functools

import pytest

import raftkv
from raftkv.server.errors import NoRoom
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY
from tests.support.virtual.cluster import Cluster, Member
from tests.support.virtual.disk import Sender

MIB = 1 << 20
AMPLE_MIB = 1 << 20


class Sized(Member):
    free_mib = AMPLE_MIB

    def open_storage(self, join_info):
        storage = super().open_storage(join_info)
        storage.disk_space = lambda: (self.free_mib * MIB, AMPLE_MIB * MIB)
        return storage

    @property
    def conditions(self):
        return {each.name for each in self.node.api.conditions()}


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
    with Cluster() as cluster:
        cluster.member_class = Sized
        yield cluster


def in_virtual_time(test):
    @functools.wraps(test)
    def run(cluster, **arguments):
        cluster.run(test(cluster, **arguments))

    return run


async def start(cluster, count=3, **settings):
    """Return the members, the leader first."""
    members = await cluster.start(count, **settings)
    return sorted(members, key=lambda member: member not in cluster.leaders())


async def leave_free(mib, *members):
    for member in members:
        member.free_mib = mib
    await asyncio.sleep(5)


async def outrun_the_log(client):
    """Write more than the leader keeps in its log or its cache."""
    for _ in range(40):
        await client.put("bulk", bytes(MIB // 2))


async def is_refused(client, size=1):
    try:
        await client.put("key", bytes(size))
    except raftkv.RaftkvError as error:
        if "database space exceeded" not in str(error):
            raise
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("place", "free_mib"), [(0, 100), (1, 30)], ids=["leader", "follower"])
@in_virtual_time
async def test_the_others_go_on_and_the_node_catches_up(cluster, place, free_mib):
    members = await start(cluster, snapshot_entries=20, snapshot_catchup_entries=5)
    short = members.pop(place)
    async with cluster.client(short, *members) as client, cluster.client(short) as own:
        lease = await client.lease(5).grant()
        short.free_mib = free_mib
        for number in range(70):  # also while the leader learns of it
            await client.put("count", str(number), lease=lease)
            await asyncio.sleep(0.1)
        await outrun_the_log(client)
        assert await client.maintenance.alarms() == ()
        assert short not in cluster.leaders()
        assert short.node.raft.log.last < members[0].node.raft.log.first
        assert [each.conditions for each in (short, *members)] == [{"disk_full"}, set(), set()]
        with pytest.raises(raftkv.Unavailable, match="out of service: disk full"):
            await own.get("count", timeout=2)
        await leave_free(AMPLE_MIB, short)
        assert (await own.get("count")).value == b"69"
        assert short.node.api.measures.snapshots["installed"] == 1
        assert not short.conditions


@pytest.mark.slow
@pytest.mark.parametrize(("count", "places"), [(1, [0]), (3, [1, 2]), (3, [0, 1]), (3, [0, 1, 2])])
@in_virtual_time
async def test_without_a_majority_the_alarm_lasts_until_there_is_room(cluster, count, places):
    members = await start(cluster, count)
    short = [members[place] for place in places]
    async with cluster.client(members[0]) as client:
        lease = await client.lease(5).grant()
        await client.put("leased", "", lease=lease)
        await leave_free(100, *short)
        assert await is_refused(client)
        await asyncio.sleep(6)
        for member in members:
            async with cluster.client(member) as own:
                assert await is_refused(own)
                assert await own.get("leased")
        await client.compact((await client.delete("leased")).revision)
        await members[0].crash()  # it has raised the alarm
        members[0].start()
        await asyncio.sleep(5)
        assert await client.maintenance.alarms()
    await leave_free(AMPLE_MIB, *short[: max(1, len(short) - 1)])  # in three, one stays full
    async with cluster.client() as client:
        assert not await is_refused(client)


@in_virtual_time
async def test_the_short_node_stands_in_while_another_is_down(cluster):
    leader, other, short = await start(cluster)
    async with cluster.client(leader) as client:
        await leave_free(30, short)
        await client.put("old", "")
        await other.crash()
        assert (await client.delete("old")).deleted == 1
        async with cluster.client(short, timeout=15) as own:
            assert await is_refused(own)
        other.start()
        await asyncio.sleep(10)
        assert not await is_refused(client)
        assert short.node.api.out_of_service == "disk full"


@pytest.mark.parametrize("cause", ["quota", "operator"])
@in_virtual_time
async def test_other_alarms_last_until_they_are_disarmed(cluster, cause):
    [member] = await start(cluster, 1, quota_backend_bytes=MIB)
    async with cluster.client() as client:
        await leave_free(100, member)
        assert await is_refused(client)
        await client.maintenance.disarm()
        if cause == "quota":
            member.free_mib = AMPLE_MIB
            await asyncio.sleep(0.5)  # the node has not forgotten the alarm of its disk yet
            assert await is_refused(client, MIB)
        else:
            await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
        await leave_free(AMPLE_MIB, member)
        await asyncio.sleep(12)
        assert await is_refused(client)
        await client.maintenance.disarm()
        assert not await is_refused(client)


@in_virtual_time
async def test_a_leader_without_room_for_a_snapshot_hands_over(cluster, monkeypatch):
    leader, other, behind = await start(cluster, snapshot_entries=20, snapshot_catchup_entries=5)

    async def snapshot_file(sender, index, original=Sender._snapshot_file):
        if sender._storage is leader.node.storage:
            raise NoRoom("sending a snapshot needs more")
        return await original(sender, index)

    monkeypatch.setattr(Sender, "_snapshot_file", snapshot_file)
    await behind.stop()
    await asyncio.sleep(5)  # until the leader queues nothing for it
    async with cluster.client(leader) as client:
        await outrun_the_log(client)
    behind.start()
    async with cluster.client(behind, timeout=30) as client:
        assert await client.get("bulk")
    assert cluster.leaders() == [other]


@in_virtual_time
async def test_a_full_node_defragments_by_itself_as_soon_as_that_fits(cluster):
    [member] = await start(cluster, 1)
    state, compactions = member.node.storage.state, []
    await leave_free(5, member)
    state.size_bytes, state.compact = lambda: 100 * MIB, lambda *bounds: compactions.append(bounds)
    state.next_part = lambda *_: (AFTER_EVERY_KEY, 50 * MIB)
    await asyncio.sleep(5)
    assert not compactions
    await leave_free(100, member)
    assert compactions


@in_virtual_time
async def test_the_alarm_also_ends_under_authentication(cluster):
    [member] = await start(cluster, 1)
    async with cluster.client() as client:
        await client.auth.add_user("root", "secret")
        await client.auth.grant_role("root", "root")
        await client.auth.enable()
    async with cluster.client(user="root", password="secret") as client:
        await leave_free(100, member)
        assert await is_refused(client)
        await leave_free(AMPLE_MIB, member)
        assert not await is_refused(client)


@in_virtual_time
async def test_a_node_that_is_left_out_can_be_defragmented(cluster):
    *_, short = await start(cluster)
    await leave_free(30, short)
    assert short.node.api.out_of_service == "disk full"
    async with cluster.client(short) as client:
        await client.maintenance.defragment(timeout=5)


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
@in_virtual_time
async def test_a_restart_beside_a_full_disk_only_delays_puts(cluster, place):
    members = await start(cluster)
    await leave_free(30, members[2])
    async with cluster.client(members[1 - place], timeout=20) as client:
        for _ in range(2):  # each absence has its own time
            await client.put("old", "")
            await members[place].crash()
            await asyncio.sleep(3)
            put = asyncio.create_task(client.put("new", ""))
            await asyncio.sleep(1)
            assert (await client.delete("old", timeout=1)).deleted == 1
            assert not put.done()
            members[place].start()
            await put
            assert await client.maintenance.alarms() == ()
            await asyncio.sleep(5)


@pytest.mark.parametrize(
    "settings", [{}, {"snapshot_entries": 5, "snapshot_catchup_entries": 1}], ids=["log", "compacted"]
)
@in_virtual_time
async def test_an_exhausted_node_stands_in_if_its_backlog_fits(cluster, settings):
    leader, other, short = await start(cluster, **settings)
    await leave_free(55, short)
    async with cluster.client(leader) as client:
        for _ in range(20):
            await client.put("bulk", bytes(MIB // 2))
        await other.crash()
        assert (await client.delete("bulk")).deleted == 1


@pytest.mark.slow
@pytest.mark.parametrize("then", ["nothing", "restart", "operator"])
@in_virtual_time
async def test_the_others_end_the_alarm_of_a_node_that_is_gone(cluster, then):
    gone, *others = await start(cluster)
    await leave_free(100, *others)
    async with cluster.client(gone) as client:
        assert await is_refused(client)
    await gone.crash()
    await asyncio.sleep(5)
    async with cluster.client(*others) as client:
        [alarm] = await client.maintenance.alarms()
        if then == "operator":
            await client.maintenance.arm(alarm)
        for member in others if then == "restart" else ():
            await member.stop()
            member.start()
        await leave_free(AMPLE_MIB, *others)
        assert await is_refused(client) == (then == "operator")
    assert not [path for member in others for path in member.node.storage.directory.glob("disk-alarm*")]


@in_virtual_time
async def test_under_a_leader_that_gives_no_verdicts_only_the_full_node_ends_its_alarm(cluster):
    leader, _, short = await start(cluster)
    leader.node.raft.room.record_peer = leader.node.api.space.alarm.update = lambda *_: None  # like 0.5.0
    await leave_free(100, short)
    async with cluster.client(short) as own, cluster.client(leader) as client:
        assert await is_refused(own)
        await asyncio.sleep(10)
        assert await is_refused(client)
        await leave_free(AMPLE_MIB, short)
        assert not await is_refused(client)
