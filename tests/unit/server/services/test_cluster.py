"""The Cluster and Maintenance services over the wire.

`served` is one real, empty node (revision 1) with gRPC stubs. `three` holds the leader n1 and its followers n2 and n3
in virtual time, and `lose_leader` freezes n1 and n3. `barriers` counts a node's linearizable reads, and `proposed`
lists the commands that the test has added to its log. `failure` returns the error of a call, and `spy` records the
calls of a method.
"""

from __future__ import annotations

import asyncio
import hashlib
import threading
from unittest import mock

import grpc
import pytest

from raftkv._pb import cluster_pb2, kv_pb2
from raftkv._pb import maintenance_pb2 as pb
from raftkv._pb.kv_pb2 import PutRequest
from raftkv.server.node_api import NodeApi
from raftkv.server.snapshots import backups
from tests.support.virtual.cluster import Cluster
from tests.support.waiting import eventually
from tests.unit.server.served import Served, failure, lose_leader, spy, trailers

Code = grpc.StatusCode


async def test_members_are_listed(three: list[Served]) -> None:
    served = three[0]
    await served.cluster.MemberAdd(cluster_pb2.MemberAddRequest(peerURLs=["http://127.0.0.4:2380"]))
    barriers = served.barriers
    response = await served.cluster.MemberList(cluster_pb2.MemberListRequest())
    assert served.barriers == barriers
    by_name = {member.name: member for member in response.members}
    # The new member has no name, because it has not started.
    assert sorted(member.name for member in response.members) == ["", "n1", "n2", "n3"]
    assert [by_name[each.member.name].ID for each in three] == [each.node.node_id for each in three]
    assert list(by_name["n1"].clientURLs) == ["http://127.0.0.1:2379"]
    assert response.header.cluster_id == served.node.cluster_id
    # As in etcd, this response has no revision.
    assert response.header.revision == 0
    await served.cluster.MemberList(cluster_pb2.MemberListRequest(linearizable=True))
    assert served.barriers == barriers + 1


async def test_status_answers_without_a_leader_too(three: list[Served]) -> None:
    leader, served, _ = three
    served.parts.storage.state.size_bytes = lambda: 4096
    status = await served.maintenance.Status(pb.StatusRequest())
    assert [int(part) for part in status.version.split(".")] >= [3, 4, 0]
    assert status.leader == leader.node.node_id
    assert status.raftTerm == leader.parts.raft.term
    assert status.dbSize == 4096
    assert status.dbSizeQuota == served.node.config.quota_backend_bytes
    assert list(status.errors) == []
    await served.maintenance.Alarm(pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=77, alarm=pb.NOSPACE))
    await lose_leader(three, 60)
    status = await served.maintenance.Status(pb.StatusRequest(), timeout=2)
    assert list(status.errors) == ["etcdserver: no leader", "memberID:77 alarm:NOSPACE"]
    assert status.leader == status.header.leader == 0


async def test_status_says_why_the_node_does_not_serve(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeApi, "not_serving_reasons", frozenset(("no leader", "leader unreachable")))
    status = await served.maintenance.Status(pb.StatusRequest())
    assert list(status.errors) == ["raftkv: leader unreachable"]


async def test_alarms_are_armed_listed_and_disarmed(served: Served) -> None:
    ask = served.maintenance.Alarm
    on = pb.AlarmRequest.ACTIVATE
    off = pb.AlarmRequest.DEACTIVATE
    mine = served.node.node_id
    assert not (await ask(pb.AlarmRequest())).alarms
    armed = await ask(pb.AlarmRequest(action=on, memberID=mine, alarm=pb.NOSPACE))
    assert list(armed.alarms) == [pb.AlarmMember(memberID=mine, alarm=pb.NOSPACE)]
    await ask(pb.AlarmRequest(action=on, memberID=77, alarm=pb.CORRUPT))
    assert len((await ask(pb.AlarmRequest())).alarms) == 2
    assert len((await ask(pb.AlarmRequest(memberID=77))).alarms) == 1
    assert len((await ask(pb.AlarmRequest(alarm=pb.NOSPACE))).alarms) == 1
    # While the alarm CORRUPT is active, every call of KV fails.
    for call in (
        served.kv.Range(kv_pb2.RangeRequest(key=b"k", serializable=True)),
        served.kv.Put(kv_pb2.PutRequest(key=b"k")),
        served.kv.DeleteRange(kv_pb2.DeleteRangeRequest(key=b"k")),
        served.kv.Txn(kv_pb2.TxnRequest()),
        served.kv.Compact(kv_pb2.CompactionRequest(revision=1)),
    ):
        error = await failure(call)
        assert (error.code(), error.details()) == (Code.DATA_LOSS, "etcdserver: corrupt cluster")
    # A request without a member and a type disarms all alarms.
    gone = await ask(pb.AlarmRequest(action=off))
    assert len(gone.alarms) == 2
    assert not served.node.machine.alarms.active
    await served.kv.Put(kv_pb2.PutRequest(key=b"k"))


@pytest.mark.parametrize(
    ("request_", "code", "name"),
    [
        (pb.AlarmRequest(action=7), Code.INVALID_ARGUMENT, "INVALID_FIELD"),  # type: ignore[arg-type]
        (pb.AlarmRequest(action=1, alarm=-3), Code.INVALID_ARGUMENT, "INVALID_FIELD"),  # type: ignore[arg-type]
        (pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE), Code.INVALID_ARGUMENT, "INVALID_FIELD"),
    ],
)
async def test_invalid_alarms_are_refused(served: Served, request_: pb.AlarmRequest, code: Code, name: str) -> None:
    error = await failure(served.maintenance.Alarm(request_))
    assert (error.code(), trailers(error)["raftkv-error"]) == (code, name)
    assert served.proposed == []


async def test_an_alarm_may_name_any_member(served: Served) -> None:
    """As in etcd, an alarm may name a member that does not exist, or 0. In a deactivation, 0 means all members."""
    ask = served.maintenance.Alarm
    on = pb.AlarmRequest.ACTIVATE
    off = pb.AlarmRequest.DEACTIVATE
    for member in (0, 5, 6, 5):
        armed = await ask(pb.AlarmRequest(action=on, memberID=member, alarm=pb.NOSPACE))
        assert list(armed.alarms) == [pb.AlarmMember(memberID=member, alarm=pb.NOSPACE)]
    assert served.node.machine.alarms.active == {(0, pb.NOSPACE), (5, pb.NOSPACE), (6, pb.NOSPACE)}
    error = await failure(served.kv.Put(kv_pb2.PutRequest(key=b"k")))
    assert error.details() == "etcdserver: mvcc: database space exceeded"
    # Only the first deactivation finds the alarm, and returns it.
    for shown in ([pb.AlarmMember(memberID=5, alarm=pb.NOSPACE)], []):
        assert list((await ask(pb.AlarmRequest(action=off, memberID=5, alarm=pb.NOSPACE))).alarms) == shown
    assert len((await ask(pb.AlarmRequest(action=off, alarm=pb.NOSPACE))).alarms) == 2
    await served.kv.Put(kv_pb2.PutRequest(key=b"k"))


async def test_hashes(served: Served) -> None:
    before = await served.maintenance.HashKV(pb.HashKVRequest())
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"v"))
    after = await served.maintenance.HashKV(pb.HashKVRequest())
    assert before.hash != after.hash
    assert before.hash_revision == 1
    assert after.hash_revision == 2
    assert after.compact_revision == -1
    assert (await served.maintenance.HashKV(pb.HashKVRequest(revision=1))).hash == before.hash
    assert (await served.maintenance.Hash(pb.HashRequest())).hash == after.hash
    for revision, text in ((99, "a future revision"), (-1, "compacted")):
        error = await failure(served.maintenance.HashKV(pb.HashKVRequest(revision=revision)))
        assert error.code() is Code.OUT_OF_RANGE
        assert text in str(error.details())


async def test_leadership_moves(three: list[Served]) -> None:
    served, other, _ = three
    move = served.maintenance.MoveLeader
    error = await failure(move(pb.MoveLeaderRequest(targetID=5)))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
    # A move to the leader itself succeeds. As in etcd, the response to a move has no header.
    await move(pb.MoveLeaderRequest(targetID=served.node.node_id))
    moved = await move(pb.MoveLeaderRequest(targetID=other.node.node_id))
    assert not moved.HasField("header")
    assert other.parts.consensus.is_leader()
    error = await failure(move(pb.MoveLeaderRequest(targetID=5)))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, "etcdserver: not leader")


async def test_a_new_leader_moves_leadership_to_a_voter_that_has_not_replied_to_it_yet(
    virtual: Cluster, three: list[Served]
) -> None:
    """The messages from n3 to n2 are delayed, so n2 is elected without learning which data directory n3 uses."""
    n1, n2, n3 = three
    virtual.network.cut("n3", "n2", seconds=0.2)
    await n1.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=n2.node.node_id))
    assert not n2.parts.raft.status().progress[n3.node.node_id].on_record
    await n2.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=n3.node.node_id))
    assert n3.parts.consensus.is_leader()


async def test_a_new_leader_refuses_to_move_leadership_to_a_dead_voter_and_pauses_no_write(three: list[Served]) -> None:
    """A transfer that had begun would hold back the put until the transfer is given up."""
    n1, n2, n3 = three
    await n3.member.crash()
    await n1.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=n2.node.node_id))
    move = asyncio.create_task(failure(n2.maintenance.MoveLeader(pb.MoveLeaderRequest(targetID=n3.node.node_id))))
    await asyncio.sleep(0.05)
    await n2.kv.Put(PutRequest(key=b"key"), timeout=0.1)
    error = await move
    assert error.details() == "etcdserver: bad leader transferee"


async def test_defragment_and_downgrade(served: Served) -> None:
    rewrites = spy(served.parts.storage.state, "compact")
    response = await served.maintenance.Defragment(pb.DefragmentRequest())
    assert not response.HasField("header")
    assert len(rewrites) == 1
    error = await failure(served.maintenance.Downgrade(pb.DowngradeRequest()))
    assert error.code() is Code.UNIMPLEMENTED


async def test_a_snapshot_has_the_size_and_checksum_that_etcdctl_expects(served: Served) -> None:
    await served.kv.Put(PutRequest(key=b"k", value=bytes(100_001)))
    # A state in memory has no files to copy. A copy that seems too large makes a thread write the backup instead.
    with mock.patch.object(backups, "copy_bytes", return_value=1 << 60):
        parts = [part async for part in served.maintenance.Snapshot(pb.SnapshotRequest())]
    payload = b"".join(part.blob for part in parts[:-1])
    assert len(payload) % 512 == 0
    # A caller that uses grpc.aio may be a released SDK, so it gets the format that those can restore.
    assert payload.startswith(b"rkvSNAP1")
    assert parts[-1].blob == hashlib.sha256(payload).digest()
    assert max(len(part.blob) for part in parts) <= 32 * 1024
    left = len(payload)
    for part in parts[:-1]:
        left -= len(part.blob)
        assert part.remaining_bytes == left


async def test_a_cancelled_snapshot_ends_its_producer(served: Served) -> None:
    for _ in range(30):
        await served.kv.Put(PutRequest(key=b"k", value=bytes(1_000_000)))

    def is_producing() -> bool:
        return any(thread.name.startswith("raftkv-backup") for thread in threading.enumerate())

    # A copy that seems too large makes a thread write the backup.
    with mock.patch.object(backups, "copy_bytes", return_value=1 << 60):
        stream = served.maintenance.Snapshot(pb.SnapshotRequest())
        await anext(aiter(stream))
    assert is_producing()
    stream.cancel()
    await eventually(lambda: not is_producing())
