"""Full disks on real nodes in virtual time: who serves, who leads, and when the NOSPACE alarm begins and ends.

The nodes and the SDK are real. The network, the disks and the clocks are simulated, so a sleep costs no real time. A
test sets the free space that each disk reports. These are the rules under test:

- A node is *short* with less than 128 MiB free. Below 64 MiB it is *exhausted*: it takes the entries that it has missed
  only if a commit needs them and they fit.
- While a majority has room, the leader *leaves out* a short follower: it sends no entries, and the follower serves no
  clients. A short leader transfers its leadership.
- Without such a majority, a put raises the NOSPACE alarm and is refused. Reads, deletes and compactions still work, so
  short nodes *stand in* for the quorum. The alarm ends by itself 2 s after a majority has room again.
- If a majority with room lacks only a voter that has just gone down, puts first wait for 10 s.

`virtual.client(*members)` is a client of those members, or of all. `member.start()` restarts a member on its old disk.
"""

from __future__ import annotations

import asyncio

import pytest

import raftkv
from raftkv.server.errors import NoRoom
from raftkv.storage.leveldb.engine import AFTER_EVERY_KEY
from tests.support.virtual.cluster import Cluster, Member
from tests.support.virtual.disk import Sender

MIB = 1 << 20
AMPLE_MIB = 1 << 20


class MemberWithFreeSpace(Member):
    """A member whose disk reports `free_mib` as its free space, whatever is written."""

    free_mib = AMPLE_MIB

    def open_storage(self, join_info):
        storage = super().open_storage(join_info)
        storage.disk_space = lambda: (self.free_mib * MIB, AMPLE_MIB * MIB)
        return storage

    @property
    def conditions(self):
        """The names of the problems that the node reports about itself."""
        return {each.name for each in self.node.api.conditions()}


@pytest.fixture
def virtual(tmp_path, monkeypatch):
    """A cluster without nodes. Its members have real directories, for the files that mark a disk alarm."""
    monkeypatch.chdir(tmp_path)
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
    with Cluster() as virtual:
        virtual.member_class = MemberWithFreeSpace
        yield virtual


async def start(virtual, count=3, **settings):
    """Start a cluster, and return its members, the leader first."""
    members = await virtual.start(count, **settings)
    return sorted(members, key=lambda member: member not in virtual.leaders())


async def leave_free(mib, *members):
    """Set the free space of the members' disks, and give the cluster 5 s to react."""
    for member in members:
        member.free_mib = mib
    await asyncio.sleep(5)


async def outrun_the_log(client):
    """Write more than the leader keeps in its log or its cache."""
    for _ in range(40):
        await client.put("bulk", bytes(MIB // 2))


async def is_put_refused(client, size=1):
    """Try a put of `size` bytes, and return whether it fails with the error of the NOSPACE alarm."""
    try:
        await client.put("key", bytes(size))
    except raftkv.RaftkvError as error:
        if "database space exceeded" not in str(error):
            raise
        return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("place", "free_mib"), [(0, 100), (1, 30)], ids=["leader", "follower"])
async def test_the_others_go_on_and_the_node_catches_up(virtual, place, free_mib):
    """One full disk of three fails no put and raises no alarm. Its node catches up by a snapshot once it has room."""
    members = await start(virtual, snapshot_entries=20, snapshot_catchup_entries=5)
    short = members.pop(place)
    async with virtual.client(short, *members) as client, virtual.client(short) as own:
        lease = await client.lease(5).grant()
        short.free_mib = free_mib
        # The puts span 7 s. That includes the time in which the leader learns of the full disk, and outlasts the
        # lease's TTL.
        for number in range(70):
            await client.put("count", str(number), lease=lease)
            await asyncio.sleep(0.1)
        await outrun_the_log(client)
        assert await client.maintenance.alarms() == ()
        assert short not in virtual.leaders()
        # The short node was left out, and the other nodes' logs no longer have the entries that it lacks.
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
async def test_without_a_majority_the_alarm_lasts_until_there_is_room(virtual, count, places):
    """Without a majority that has room, every member refuses puts, but leases, reads and deletes go on.

    `places` lists the short members among `count`, where 0 is the leader.
    """
    members = await start(virtual, count)
    short = [members[place] for place in places]
    async with virtual.client(members[0]) as client:
        lease = await client.lease(5).grant()
        await client.put("leased", "", lease=lease)
        await leave_free(100, *short)
        assert await is_put_refused(client)
        # This outlasts the lease's TTL, so the key survives only if renewals still work.
        await asyncio.sleep(6)
        for member in members:
            async with virtual.client(member) as own:
                assert await is_put_refused(own)
                assert await own.get("leased")
        await client.compact((await client.delete("leased")).revision)
        # The alarm survives a restart of the member that has raised it.
        await members[0].crash()
        members[0].start()
        await asyncio.sleep(5)
        assert await client.maintenance.alarms()
    # Room on a majority ends the alarm. Of three members, one stays full.
    await leave_free(AMPLE_MIB, *short[: max(1, len(short) - 1)])
    async with virtual.client() as client:
        assert not await is_put_refused(client)


async def test_the_short_node_stands_in_while_another_is_down(virtual):
    """While a healthy follower is down, the short one completes the quorum for deletes. Later it is left out again."""
    leader, other, short = await start(virtual)
    async with virtual.client(leader) as client:
        await leave_free(30, short)
        await client.put("old", "")
        await other.crash()
        deletion = await client.delete("old")
        assert deletion.deleted == 1
        # The put waits for the absent voter before it is refused, so it needs a long timeout.
        async with virtual.client(short, timeout=15) as own:
            assert await is_put_refused(own)
        other.start()
        await asyncio.sleep(10)
        assert not await is_put_refused(client)
        assert short.node.api.out_of_service == "disk full"


@pytest.mark.parametrize("cause", ["quota", "operator"])
async def test_other_alarms_last_until_they_are_disarmed(virtual, cause):
    """A NOSPACE alarm for the quota, or from an operator, does not end when the disk has room again.

    The node raises an alarm for its disk first, and must not mistake the later alarm for that one.
    """
    [member] = await start(virtual, 1, quota_backend_bytes=MIB)
    async with virtual.client() as client:
        await leave_free(100, member)
        assert await is_put_refused(client)
        await client.maintenance.disarm()
        if cause == "quota":
            member.free_mib = AMPLE_MIB
            # Within this short time, the node has not forgotten the alarm of its disk yet.
            await asyncio.sleep(0.5)
            # This put exceeds the quota of 1 MiB, and raises the alarm again.
            assert await is_put_refused(client, MIB)
        else:
            await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
        await leave_free(AMPLE_MIB, member)
        await asyncio.sleep(12)
        assert await is_put_refused(client)
        await client.maintenance.disarm()
        assert not await is_put_refused(client)


async def test_a_leader_without_room_for_a_snapshot_hands_over(virtual, monkeypatch):
    """The leader cannot write the snapshot that a follower needs, so it transfers its leadership to one that can."""
    leader, other, behind = await start(virtual, snapshot_entries=20, snapshot_catchup_entries=5)

    async def snapshot_file(sender, index, original=Sender._snapshot_file):
        if sender._storage is leader.node.storage:
            raise NoRoom("sending a snapshot needs more")
        return await original(sender, index)

    monkeypatch.setattr(Sender, "_snapshot_file", snapshot_file)
    await behind.stop()
    # After this time, the leader no longer queues entries for the stopped follower.
    await asyncio.sleep(5)
    async with virtual.client(leader) as client:
        await outrun_the_log(client)
    behind.start()
    async with virtual.client(behind, timeout=30) as client:
        assert await client.get("bulk")
    assert virtual.leaders() == [other]


async def test_a_full_node_defragments_by_itself_as_soon_as_that_fits(virtual):
    """A node with 100 MiB of dead space does not compact its files with 5 MiB free, but does with 100 MiB free."""
    [member] = await start(virtual, 1)
    state = member.node.storage.state
    compactions = []
    await leave_free(5, member)
    # The empty state claims to have 100 MiB of files, which can be compacted in one part that needs 50 MiB.
    state.size_bytes = lambda: 100 * MIB
    state.next_part = lambda *_: (AFTER_EVERY_KEY, 50 * MIB)
    state.compact = lambda *bounds: compactions.append(bounds)
    await asyncio.sleep(5)
    assert not compactions
    await leave_free(100, member)
    assert compactions


async def test_the_alarm_also_ends_under_authentication(virtual):
    """The node ends the alarm with a command of its own, which has no user and must still be allowed."""
    [member] = await start(virtual, 1)
    async with virtual.client() as client:
        await client.auth.add_user("root", "secret")
        await client.auth.grant_role("root", "root")
        await client.auth.enable()
    async with virtual.client(user="root", password="secret") as client:
        await leave_free(100, member)
        assert await is_put_refused(client)
        await leave_free(AMPLE_MIB, member)
        assert not await is_put_refused(client)


async def test_a_node_that_is_left_out_can_be_defragmented(virtual):
    """A node that is out of service still accepts a defragmentation, which may be what frees its disk."""
    *_, short = await start(virtual)
    await leave_free(30, short)
    assert short.node.api.out_of_service == "disk full"
    async with virtual.client(short) as client:
        await client.maintenance.defragment(timeout=5)


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, 1], ids=["leader", "follower"])
async def test_a_restart_beside_a_full_disk_only_delays_puts(virtual, place):
    """While one of the two members with room is down for 4 s, a put waits, a delete works, and no alarm is raised."""
    members = await start(virtual)
    await leave_free(30, members[2])
    async with virtual.client(members[1 - place], timeout=20) as client:
        # The second absence gets the full waiting time again.
        for _ in range(2):
            await client.put("old", "")
            await members[place].crash()
            await asyncio.sleep(3)
            put = asyncio.create_task(client.put("new", ""))
            await asyncio.sleep(1)
            deletion = await client.delete("old", timeout=1)
            assert deletion.deleted == 1
            assert not put.done()
            members[place].start()
            await put
            assert await client.maintenance.alarms() == ()
            await asyncio.sleep(5)


@pytest.mark.parametrize(
    "settings", [{}, {"snapshot_entries": 5, "snapshot_catchup_entries": 1}], ids=["log", "compacted"]
)
async def test_an_exhausted_node_stands_in_if_its_backlog_fits(virtual, settings):
    """A follower with 55 MiB free has missed 10 MiB.

    It takes them when the other follower crashes, so a delete commits.

    With the second settings, the leader would normally have compacted those entries out of its log.
    """
    leader, other, short = await start(virtual, **settings)
    await leave_free(55, short)
    async with virtual.client(leader) as client:
        for _ in range(20):
            await client.put("bulk", bytes(MIB // 2))
        await other.crash()
        deletion = await client.delete("bulk")
        assert deletion.deleted == 1


@pytest.mark.slow
@pytest.mark.parametrize("then", ["nothing", "restart", "operator"])
async def test_the_others_end_the_alarm_of_a_node_that_is_gone(virtual, then):
    """The member that has raised the alarm crashes for good. The others end the alarm once they have room.

    They do so even after a restart, but not if an operator has raised the same alarm again in the meantime.
    """
    gone, *others = await start(virtual)
    await leave_free(100, *others)
    async with virtual.client(gone) as client:
        assert await is_put_refused(client)
    await gone.crash()
    await asyncio.sleep(5)
    async with virtual.client(*others) as client:
        [alarm] = await client.maintenance.alarms()
        if then == "operator":
            await client.maintenance.arm(alarm)
        if then == "restart":
            for member in others:
                await member.stop()
                member.start()
        await leave_free(AMPLE_MIB, *others)
        assert await is_put_refused(client) == (then == "operator")
    # The files in which the members have noted that the alarm was for full disks are gone.
    assert not [path for member in others for path in member.node.storage.directory.glob("disk-alarm*")]
