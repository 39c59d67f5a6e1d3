"""When the cluster lets a damaged node give up its data, and what counts as damage.

A node that cannot open its data calls `confirm`. The node is *spared*, and may start empty, only if a majority of its
own cluster, not counting itself, confirms that it has every committed write. Otherwise `DataKept` says why not.
`damage_in(error)` describes the damage that an error proves, or returns "". The fixture `virtual` runs real nodes in
virtual time.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
from pathlib import Path

import pytest

from raftkv import RaftkvError
from raftkv.raft.messages import Append
from raftkv.replica.admission.damaged import DamagedMember
from raftkv.server.disk.damage import damage_in
from raftkv.server.recovery.damaged_node import DataKept, confirm
from raftkv.state.layout.keys import StateHeader
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import StoreForeign, StoreFormatUnknown, SyncFailed
from raftkv.storage.leveldb.binding import leveldb
from raftkv.storage.leveldb.engine import explain_open_failure
from raftkv.storage.state_damage import StateDamage
from tests.support.virtual.cluster import Cluster


async def ask(member, **changes):
    """Kill the member, let it ask the others, and return the facts with which it would set its data aside.

    `changes` falsify the identity that the member has read from its damaged data.
    """
    api = member.node.api
    own = DamagedMember(api.cluster_id, api.node_id, member.name, api.lineage_id)._replace(**changes)
    await member.crash()
    return await confirm(member.config, member.environment(), own, [])


def test_a_damaged_leader_is_spared_once_the_others_have_elected_one(virtual):
    async def scenario():
        await virtual.start(3)
        return await ask(virtual.leaders()[0])

    facts = virtual.run(scenario())
    assert facts["history_checked"] is True
    assert len(facts["members"]) == 3
    # The facts do not claim that the old data has committed writes which the cluster lacks.
    assert "committed" not in facts


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"cluster_id": 7}, "the data is of cluster 7"),
        ({"node_id": 7}, "has no member 7"),
        ({"name": "n2"}, "belongs to n3"),
        ({"lineage_id": 7}, "another bootstrap"),
    ],
)
def test_only_its_own_cluster_counts(virtual, changes, reason):
    members = virtual.run(virtual.start(3))
    with pytest.raises(DataKept, match=reason):
        virtual.run(ask(members[2], **changes))


def test_a_member_that_is_damaged_itself_does_not_count(virtual):
    members = virtual.run(virtual.start(3))
    for member in members[:2]:
        member.node.api.machine.soundness.note_damage("a record is unreadable")
    with pytest.raises(DataKept, match="its own data is damaged"):
        virtual.run(ask(members[2]))


def test_one_of_two_is_never_spared(virtual):
    members = virtual.run(virtual.start(2))
    with pytest.raises(DataKept, match="no majority"):
        virtual.run(ask(members[1]))


def test_a_follower_that_confirms_the_leader_but_lacks_writes_does_not_count(virtual):
    async def scenario():
        members = await virtual.start(3)
        leader, behind, damaged = sorted(members, key=lambda member: member not in virtual.leaders())
        step = behind.node.raft.step
        # This follower ignores Append messages, so only the leader and the damaged member store the put.
        behind.node.raft.step = lambda peer, message, *rest: isinstance(message, Append) or step(peer, message, *rest)
        async with virtual.client(leader) as client:
            await client.put("only on two", "1")
        await ask(damaged)

    with pytest.raises(DataKept, match="confirmed"):
        virtual.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_no_write_is_lost_when_nodes_are_damaged_at_random(seed):
    """In four rounds, some members are damaged at about the same time, while a client writes.

    A member that is refused gets its data back, so that the run can go on. One that is spared has lost its data for
    good.
    """
    draw = random.Random(seed)
    written = set()
    spared = []

    async def write(client):
        for number in range(10**9):
            try:
                await client.put(f"k/{number}", "v", timeout=1)
                written.add(f"k/{number}".encode())
            except RaftkvError:
                pass
            await asyncio.sleep(0.1)

    async def damage(member):
        await asyncio.sleep(draw.uniform(0, 0.4))
        try:
            member.set_data_aside(await ask(member))
            spared.append(member)
        except DataKept:
            pass
        member.start()

    async def scenario():
        members = await virtual.start(draw.choice((3, 5)), rejoin=True)
        async with virtual.client() as client:
            writer = asyncio.create_task(write(client))
            for _ in range(4):
                await asyncio.gather(*map(damage, draw.sample(members, draw.randint(1, len(members) - 1))))
                await asyncio.sleep(draw.uniform(0, 3))
            writer.cancel()
            assert written <= {item.key for item in (await client.range("k/", end="k0", timeout=60)).items}

    with Cluster(seed) as virtual:
        virtual.run(scenario())
    assert written
    # A run in which every member kept its data could not have lost a write.
    assert spared


def errors_of(text):
    """The errors that LevelDB's I/O error `text` becomes, when a database is opened and when it is read."""
    text = f"IO error: 000005.ldb: {text}"
    return explain_open_failure(Path(), leveldb.IOError(text.encode())), StateDamage(Path()).found(b"key", text)


@pytest.mark.parametrize("name", ["ENOSPC", "EDQUOT", "EMFILE", "ENFILE", "ENOMEM", "EACCES", "EPERM", "EROFS"])
def test_a_shortage_or_a_permission_is_no_damage(name):
    for error in errors_of(os.strerror(getattr(errno, name))):
        assert damage_in(error) == ""
        assert "member replace" not in str(error)


def test_a_missing_file_is_damage():
    assert all(map(damage_in, errors_of(os.strerror(errno.ENOENT))))


def test_an_io_error_without_an_unreadable_file_is_no_damage():
    assert not any(map(damage_in, errors_of(os.strerror(errno.EIO))))


def test_a_newer_format_another_directory_and_a_failed_sync_are_no_damage():
    with pytest.raises(StateDamaged) as newer:
        # The first byte of the header is its format, and 9 is unknown.
        StateHeader.decode(b"\x09")
    errors = newer.value, StoreFormatUnknown(Path(), "", ""), StoreForeign(Path(), "", ""), SyncFailed("EIO")
    assert not any(map(damage_in, errors))
