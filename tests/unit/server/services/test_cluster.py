"""Cluster and Maintenance over the wire, and reflection."""

from __future__ import annotations

import hashlib
import io
from types import SimpleNamespace
from unittest import mock

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha import reflection, reflection_pb2

from raftkv._pb import cluster_pb2, kv_pb2
from raftkv._pb import maintenance_pb2 as pb
from raftkv.server.node_api import NodeApi
from raftkv.server.snapshots.sender import SpooledBackup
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
    assert sorted(member.name for member in response.members) == ["", "n1", "n2", "n3"]
    assert [by_name[each.member.name].ID for each in three] == [each.node.node_id for each in three]
    assert list(by_name["n1"].clientURLs) == ["http://127.0.0.1:2379"]
    assert response.header.cluster_id == served.node.cluster_id
    assert response.header.revision == 0  # as etcd
    await served.cluster.MemberList(cluster_pb2.MemberListRequest(linearizable=True))
    assert served.barriers == barriers + 1


async def test_status_answers_without_a_leader_too(three: list[Served]) -> None:
    leader, served, _ = three
    served.parts.storage.state.size_bytes = lambda: 4096
    status = await served.maintenance.Status(pb.StatusRequest())
    assert [int(part) for part in status.version.split(".")] >= [3, 4, 0]
    assert (status.leader, status.raftTerm, status.dbSize) == (leader.node.node_id, leader.parts.raft.term, 4096)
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
    on, off = pb.AlarmRequest.ACTIVATE, pb.AlarmRequest.DEACTIVATE
    mine = served.node.node_id
    assert not (await ask(pb.AlarmRequest())).alarms
    armed = await ask(pb.AlarmRequest(action=on, memberID=mine, alarm=pb.NOSPACE))
    assert list(armed.alarms) == [pb.AlarmMember(memberID=mine, alarm=pb.NOSPACE)]
    await ask(pb.AlarmRequest(action=on, memberID=77, alarm=pb.CORRUPT))
    assert len((await ask(pb.AlarmRequest())).alarms) == 2
    assert len((await ask(pb.AlarmRequest(memberID=77))).alarms) == 1
    assert len((await ask(pb.AlarmRequest(alarm=pb.NOSPACE))).alarms) == 1
    for call in (
        served.kv.Range(kv_pb2.RangeRequest(key=b"k", serializable=True)),
        served.kv.Put(kv_pb2.PutRequest(key=b"k")),
        served.kv.DeleteRange(kv_pb2.DeleteRangeRequest(key=b"k")),
        served.kv.Txn(kv_pb2.TxnRequest()),
        served.kv.Compact(kv_pb2.CompactionRequest(revision=1)),
    ):
        error = await failure(call)
        assert (error.code(), error.details()) == (Code.DATA_LOSS, "etcdserver: corrupt cluster")
    gone = await ask(pb.AlarmRequest(action=off))
    assert len(gone.alarms) == 2
    assert not served.node.machine.alarms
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
    """Also for a member that does not exist, and for 0, which means all members, as in etcd."""
    ask = served.maintenance.Alarm
    on, off = pb.AlarmRequest.ACTIVATE, pb.AlarmRequest.DEACTIVATE
    for member in (0, 5, 6, 5):
        armed = await ask(pb.AlarmRequest(action=on, memberID=member, alarm=pb.NOSPACE))
        assert list(armed.alarms) == [pb.AlarmMember(memberID=member, alarm=pb.NOSPACE)]
    assert served.node.machine.alarms == {(0, pb.NOSPACE), (5, pb.NOSPACE), (6, pb.NOSPACE)}
    error = await failure(served.kv.Put(kv_pb2.PutRequest(key=b"k")))
    assert error.details() == "etcdserver: mvcc: database space exceeded"
    for shown in ([pb.AlarmMember(memberID=5, alarm=pb.NOSPACE)], []):
        assert list((await ask(pb.AlarmRequest(action=off, memberID=5, alarm=pb.NOSPACE))).alarms) == shown
    assert len((await ask(pb.AlarmRequest(action=off, alarm=pb.NOSPACE))).alarms) == 2
    await served.kv.Put(kv_pb2.PutRequest(key=b"k"))


async def test_hashes(served: Served) -> None:
    before = await served.maintenance.HashKV(pb.HashKVRequest())
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"v"))
    after = await served.maintenance.HashKV(pb.HashKVRequest())
    assert before.hash != after.hash
    assert (before.hash_revision, after.hash_revision, after.compact_revision) == (1, 2, -1)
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
    await move(pb.MoveLeaderRequest(targetID=served.node.node_id))
    assert not (await move(pb.MoveLeaderRequest(targetID=other.node.node_id))).HasField("header")
    assert other.parts.consensus.is_leader()
    error = await failure(move(pb.MoveLeaderRequest(targetID=5)))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, "etcdserver: not leader")


async def test_defragment_and_downgrade(served: Served) -> None:
    rewrites = spy(served.parts.storage.state, "compact")
    assert not (await served.maintenance.Defragment(pb.DefragmentRequest())).HasField("header")
    assert len(rewrites) == 1
    error = await failure(served.maintenance.Downgrade(pb.DowngradeRequest()))
    assert error.code() is Code.UNIMPLEMENTED


def back_up(served: Served, content: bytes) -> mock.Mock:
    """Let the node's backup have this content. Returns the backup's `close`."""
    backup = SpooledBackup(SimpleNamespace(size=len(content), read_verified=lambda: io.BytesIO(content).read))
    backup.close, served.node.spool_snapshot = mock.Mock(), mock.AsyncMock(return_value=backup)
    return backup.close


@pytest.mark.parametrize("size", [0, 1, 511, 512, 513, 32 * 1024, 100_001])
async def test_a_snapshot_has_the_size_and_checksum_that_etcdctl_expects(served: Served, size: int) -> None:
    content = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    close = back_up(served, content)
    parts = [part async for part in served.maintenance.Snapshot(pb.SnapshotRequest())]
    payload = b"".join(part.blob for part in parts[:-1])
    assert len(payload) % 512 == 0
    assert payload.startswith(content)
    assert not payload[size:].strip(b"\0")
    assert parts[-1].blob == hashlib.sha256(payload).digest()
    assert max(len(part.blob) for part in parts) <= 32 * 1024
    left = len(payload)
    for part in parts[:-1]:
        left -= len(part.blob)
        assert part.remaining_bytes == left
    assert close.called


async def test_a_snapshot_for_grpc_aio_is_in_the_format_that_released_sdks_restore(served: Served) -> None:
    back_up(served, b"state")
    assert [part async for part in served.maintenance.Snapshot(pb.SnapshotRequest())]
    served.node.spool_snapshot.assert_awaited_once_with(portable=False)


async def test_a_cancelled_snapshot_is_closed(served: Served) -> None:
    close = back_up(served, bytes(50_000_000))
    stream = served.maintenance.Snapshot(pb.SnapshotRequest())
    await anext(aiter(stream))
    stream.cancel()
    await eventually(lambda: close.called)


@pytest.mark.parametrize(
    "method",
    ["Alarm", "Status", "Defragment", "Hash", "HashKV", "MoveLeader"],
)
async def test_bytes_that_are_no_request_are_refused(served: Served, method: str) -> None:
    error = await failure(served.raw(f"/raftkv.v1.Maintenance/{method}", b"\xff\xff"))
    assert error.code() is Code.INVALID_ARGUMENT
    assert error.details() == f"raftkv: the message is not a valid {method} request"


async def test_unknown_methods_are_unimplemented(served: Served) -> None:
    for method in ("/etcdserverpb.Auth/Nothing", "/raftkv.v1.KV/Nothing", "/nobody/knows"):
        assert (await failure(served.raw(method, b""))).code() is Code.UNIMPLEMENTED


async def test_reflection_describes_raftkvs_services_and_their_messages(served: Served) -> None:
    call = served.channel.stream_stream(
        f"/{reflection.SERVICE_NAME}/ServerReflectionInfo",
        request_serializer=reflection_pb2.ServerReflectionRequest.SerializeToString,
        response_deserializer=reflection_pb2.ServerReflectionResponse.FromString,
    )
    requests = [
        reflection_pb2.ServerReflectionRequest(list_services=""),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="raftkv.v1.KV"),
    ]
    answers = [answer async for answer in call(iter(requests))]
    names = {service.name for service in answers[0].list_services_response.service}
    assert {"raftkv.v1.KV", "raftkv.v1.Cluster", "raftkv.v1.Maintenance", "grpc.health.v1.Health"} <= names
    assert not any(name.startswith("etcdserverpb") for name in names)
    files = [FileDescriptorProto.FromString(raw) for raw in answers[1].file_descriptor_response.file_descriptor_proto]
    assert "raftkv.v1" in {file.package for file in files}
