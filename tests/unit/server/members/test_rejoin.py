"""A node that has set its data aside gets its vote back by itself. Any other store waits for an operator.

A *store* is the identity of a data directory. The cluster keeps each member's store *on record*, and a member votes
only with that store, because another may have forgotten a vote or an entry. A node that finds its own data faulty sets
it aside, starts with a new store, catches up, and asks the leader to put the new store on record.

The fixture `virtual` runs real nodes in virtual time. A member's `disk` outlasts its processes.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmRequest
from raftkv.replica.admission.standing import NOT_ON_RECORD
from raftkv.server.errors import NotReplaceable
from raftkv.server.members.changes import MemberChanges
from raftkv.state.commands import CommandKind
from raftkv.state.records.alarms import REPLICA_DIFFERS
from raftkv.storage.set_aside import LOST_WRITES, OTHER_LINEAGE

# For each cause of setting data aside, these are the facts that the node saves.
CAUSES = {"lost writes": {"cause": LOST_WRITES}, "another history": {"cause": OTHER_LINEAGE}, "a repair": {}}
ENDS = {
    "stopped": lambda member: member.stop(),
    "killed": lambda member: member.crash(),
    "power cut": lambda member: member.crash(keeps_state=False),
}


async def start_three(virtual):
    """Start three nodes, and return the leader and a follower."""
    members = await virtual.start(3)
    await asyncio.sleep(2)
    (leader,) = virtual.leaders()
    return leader, next(each for each in members if each is not leader)


async def set_aside(member, cause):
    """Restart the member with an order to set its data aside."""
    storage = member.node.storage
    storage.mark_to_set_aside({**CAUSES[cause], **storage.describe_membership(member.node.raft.conf)})
    await member.crash()
    member.start()


async def votes_soon(member, seconds=20):
    """Return whether the member's store gets on record within `seconds`."""
    for _ in range(seconds * 10):
        await asyncio.sleep(0.1)
        if member.node.raft.directory_records and member.node.raft.on_record:
            return True
    return False


async def stop_before_readmission(member, cause, end="stopped"):
    """Leave the member down, with the cluster's data in a new store that the leader has refused to put on record."""

    async def refuse(*_):
        raise NotReplaceable("not now")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MemberChanges, "_propose", refuse)
        await set_aside(member, cause)
        await asyncio.sleep(3)
        await ENDS[end](member)
    assert member.disk.has_members


@pytest.mark.parametrize(("cause", "end"), list(zip(CAUSES, ENDS, strict=True)))
async def test_a_node_that_has_caught_up_asks_again_after_a_restart(virtual, cause, end):
    _, member = await start_three(virtual)
    await stop_before_readmission(member, cause, end)
    member.start()
    assert await votes_soon(member)


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDS)
async def test_a_node_is_readmitted_whenever_it_is_interrupted(virtual, end):
    _, member = await start_three(virtual)
    for delay_s in (0, 0.01, 0.03, 0.1, 0.2, 0.3, 0.5, 0.8, 1.1, 1.3, 1.6):
        await set_aside(member, "lost writes")
        await asyncio.sleep(delay_s)
        await ENDS[end](member)
        member.start()
        assert await votes_soon(member), delay_s


async def test_during_a_repair_the_leader_readmits_the_node_after_it_has_compared_the_state(virtual, monkeypatch):
    """While an alarm says that the member's state differs, only the leader's repair may readmit the member."""
    leader, member = await start_three(virtual)
    alarm = AlarmRequest(action=REPLICA_DIFFERS, memberID=member.node.api.node_id, alarm=CORRUPT)
    with monkeypatch.context() as patch:
        # With the repair halted, the member does not get its vote back by asking.
        patch.setattr(leader.node._corruption_check, "_advance_repairs", lambda _: ())
        await leader.call(leader.node.api.propose(CommandKind.ALARM, alarm.SerializeToString(), None))
        await set_aside(member, "a repair")
        assert not await votes_soon(member, 5)
        await member.crash()
    member.start()
    assert await votes_soon(member, 60)


@pytest.mark.parametrize("disk", ["a copy", "an empty one"])
async def test_another_disk_does_not_inherit_the_request(virtual, disk):
    """Only the store that was created after the data was set aside may ask for readmission."""
    _, member = await start_three(virtual)
    await stop_before_readmission(member, "lost writes")
    copy = replace(member.disk, id=member.disk.id.renewed(7))
    member.disk = copy if disk == "a copy" else member.new_disk()
    member.start()
    assert not await votes_soon(member, 10)
    assert member.node.admission_check.standing.reason == NOT_ON_RECORD


async def test_a_readmitted_disk_that_was_replaced_waits_when_it_is_put_back(virtual):
    """A store may ask for readmission only once. After a newer store has taken its place, it stays off the record."""
    _, member = await start_three(virtual)
    await set_aside(member, "lost writes")
    assert await votes_soon(member)
    await member.stop()
    first = member.disk
    member.disk = member.new_disk()
    # With `rejoin`, the operator allows the empty disk to take the member's place.
    member.config = replace(member.config, rejoin=True)
    member.start()
    assert await votes_soon(member)
    await member.stop()
    member.disk = first
    member.config = replace(member.config, rejoin=False)
    member.start()
    await asyncio.sleep(10)
    assert member.node.admission_check.standing.reason == NOT_ON_RECORD
