"""A real node that has missed some writes answers a linearizable request correctly, or not at all.

In both tests, a follower is killed and misses some writes. It restarts while the two other nodes are frozen, so it
cannot catch up until they resume.
"""

from __future__ import annotations

from collections.abc import Callable

import grpc
import pytest
from google.protobuf.message import Message

import raftkv
from raftkv._pb import cluster_pb2, election_pb2, kv_pb2, lease_pb2, maintenance_pb2
from raftkv.local import LocalCluster

pytestmark = pytest.mark.integration

Factory = Callable[..., LocalCluster]

LEASE = 77
WAIT_S = 60.0


def created(key: bytes, revision: int) -> kv_pb2.Compare:
    """Return the comparison by which an owner checks that its key still has this create revision."""
    return kv_pb2.Compare(key=key, target=kv_pb2.Compare.CREATE, result=kv_pb2.Compare.EQUAL, create_revision=revision)


def asked(channel: grpc.Channel, method: str, request: Message, answer: type[Message]) -> grpc.Future:
    """Start a unary call of etcd's API, and return its future."""
    call = channel.unary_unary(
        method, request_serializer=type(request).SerializeToString, response_deserializer=answer.FromString
    )
    return call.future(request, timeout=WAIT_S)


def send_away(cluster: LocalCluster, client: raftkv.Client) -> str:
    """Write known=before, kill a follower that has applied this write, and return the follower's name."""
    client.put("known", "before")
    leader = cluster.wait_leader()
    away = next(name for name in cluster.names if name != leader)
    with raftkv.Client([cluster.endpoint(away)], timeout=20) as alone:
        assert alone.get("known") is not None
    cluster.kill(away)
    return away


def test_a_node_that_was_away_says_nothing_wrong(raftkv_cluster_factory: Factory) -> None:
    """The node has missed a lease, an election and an alarm. Each question about them waits until it has caught up."""
    cluster = raftkv_cluster_factory(nodes=3)
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        away = send_away(cluster, client)
    others = ",".join(name for name in cluster.names if name != away)
    with grpc.insecure_channel(cluster.endpoint(others.partition(",")[0])) as channel:
        granted = lease_pb2.LeaseGrantRequest(ID=LEASE, TTL=600)
        asked(channel, "/etcdserverpb.Lease/LeaseGrant", granted, lease_pb2.LeaseGrantResponse).result()
        campaign = election_pb2.CampaignRequest(name=b"e", lease=LEASE, value=b"who leads")
        elected = asked(channel, "/v3electionpb.Election/Campaign", campaign, election_pb2.CampaignResponse).result()
        arm = maintenance_pb2.AlarmRequest(action=maintenance_pb2.AlarmRequest.ACTIVATE, alarm=maintenance_pb2.NOSPACE)
        asked(channel, "/etcdserverpb.Maintenance/Alarm", arm, maintenance_pb2.AlarmResponse).result()
    key = elected.leader.key
    revision = elected.leader.rev
    cluster.pause(others)
    cluster.restart(away, wait=False)

    # Each of these transactions asks in another way whether the election's winner still owns its key.
    mine = created(key, revision)
    owns = {
        "compares": kv_pb2.TxnRequest(compare=[mine]),
        "compares inside": kv_pb2.TxnRequest(success=[kv_pb2.RequestOp(request_txn=kv_pb2.TxnRequest(compare=[mine]))]),
        "a guard": kv_pb2.TxnRequest(guards=[kv_pb2.Guard(key=key, token=revision)]),
        "a guard beside a stale read": kv_pb2.TxnRequest(
            guards=[kv_pb2.Guard(key=key, token=revision)],
            success=[kv_pb2.RequestOp(request_range=kv_pb2.RangeRequest(key=b"known", serializable=True))],
        ),
    }
    with grpc.insecure_channel(cluster.endpoint(away)) as channel:
        grpc.channel_ready_future(channel).result(timeout=WAIT_S)
        questions = {
            name: asked(channel, "/etcdserverpb.KV/Txn", txn, kv_pb2.TxnResponse) for name, txn in owns.items()
        }
        ttl = asked(
            channel,
            "/etcdserverpb.Lease/LeaseTimeToLive",
            lease_pb2.LeaseTimeToLiveRequest(ID=LEASE, keys=True),
            lease_pb2.LeaseTimeToLiveResponse,
        )
        leases = asked(
            channel, "/etcdserverpb.Lease/LeaseLeases", lease_pb2.LeaseLeasesRequest(), lease_pb2.LeaseLeasesResponse
        )
        leader = asked(
            channel,
            "/v3electionpb.Election/Leader",
            election_pb2.LeaderRequest(name=b"e"),
            election_pb2.LeaderResponse,
        )
        members = asked(
            channel,
            "/etcdserverpb.Cluster/MemberList",
            cluster_pb2.MemberListRequest(linearizable=True),
            cluster_pb2.MemberListResponse,
        )
        alarms = asked(
            channel,
            "/etcdserverpb.Maintenance/Alarm",
            maintenance_pb2.AlarmRequest(),
            maintenance_pb2.AlarmResponse,
        )
        # As in etcd, a transaction with only serializable reads is answered at once, and compares the stale state too.
        stale = kv_pb2.TxnRequest(
            compare=[mine],
            failure=[kv_pb2.RequestOp(request_range=kv_pb2.RangeRequest(key=b"known", serializable=True))],
        )
        # Ten round trips leave time for a wrong answer to any of the other questions.
        for _ in range(10):
            told = asked(channel, "/etcdserverpb.KV/Txn", stale, kv_pb2.TxnResponse).result()
            assert not told.succeeded
            assert told.responses[0].response_range.kvs[0].value == b"before"
        assert not any(question.done() for question in (*questions.values(), ttl, leases, leader, members, alarms))

        cluster.resume(others)
        assert questions["compares"].result().succeeded
        assert questions["compares inside"].result().responses[0].response_txn.succeeded
        assert questions["a guard"].result().succeeded
        assert questions["a guard beside a stale read"].result().responses[0].response_range.kvs
        assert ttl.result().TTL > 0
        assert list(ttl.result().keys) == [key]
        assert [lease.ID for lease in leases.result().leases] == [LEASE]
        assert leader.result().kv.value == b"who leads"
        assert len(members.result().members) == 3
        assert [alarm.alarm for alarm in alarms.result().alarms] == [maintenance_pb2.NOSPACE]


def test_an_owner_who_asks_by_the_sdk_hears_of_his_lock(raftkv_cluster: LocalCluster) -> None:
    """The node has never seen the lock's key. The holder's comparison times out there until the others resume."""
    cluster = raftkv_cluster
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        away = send_away(cluster, client)
        with client.lock("unseen", ttl=600) as lock:
            others = ",".join(name for name in cluster.names if name != away)
            cluster.pause(others)
            cluster.restart(away, wait=False)
            own = raftkv.Key(lock.key).create_revision == lock.fence
            with raftkv.Client([cluster.endpoint(away)], timeout=1.5) as alone:
                # This stale read waits until the node has started.
                assert alone.get("known", serializable=True, timeout=WAIT_S) is not None
                with pytest.raises(raftkv.Unavailable):
                    alone.txn().when(own).commit()
                cluster.resume(others)
                assert alone.txn().when(own).commit(timeout=WAIT_S).succeeded
