"""A node that is out of service refuses every call that serves data, and ends those that are open.

`served` is one real node with a grpcio channel. `services.counts` has a key for each of its methods, and `proposed`
lists the commands in its log. `lock_now` acquires a lock, and `lock` starts a call that waits for it. `failure` returns
the error of a call, whose trailer "raftkv-executed" says whether it may have had an effect.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc

from raftkv._pb import cluster_pb2, election_pb2, kv_pb2, lease_pb2, session_pb2, watch_pb2
from tests.support.waiting import eventually
from tests.unit.server.lock_calls import elections, grant, keys, lock, lock_now, waiting
from tests.unit.server.served import Served, failure, trailers

REASON = "not a member"
# These methods only describe the node, so they stay available, and so does its stream of activity.
DESCRIBING = {"raftkv.v1.Maintenance/Status", "raftkv.v1.Cluster/MemberList"}
ACTIVITY = "raftkv.v1.Activity/Follow"
# These two names are counted like methods, but can be called only within the session stream.
WITHIN_SESSION_STREAM = {"raftkv.v1.Session/Open", "raftkv.v1.Session/Close"}


def go_out_of_service(served: Served) -> None:
    """Make the node believe that it is no longer a member."""
    served.parts._admission_host.update = lambda: SimpleNamespace(serves=False, reason=REASON)
    served.parts.health.update()


async def assert_refused(call: object, executed: str = "no") -> None:
    error = await failure(asyncio.wait_for(call, 20))
    assert error.code() == grpc.StatusCode.UNAVAILABLE
    assert error.details() == f"raftkv: this node is out of service: {REASON}"
    assert trailers(error)["raftkv-error"] == "OUT_OF_SERVICE"
    assert trailers(error)["raftkv-executed"] == executed


async def test_every_method_is_refused_until_the_node_is_in_service_again(served: Served) -> None:
    go_out_of_service(served)
    for name in served.services.counts.keys() - DESCRIBING - {ACTIVITY} - WITHIN_SESSION_STREAM:
        await assert_refused(served.raw(f"/{name}", b""))
    await assert_refused(served.cluster.MemberList(cluster_pb2.MemberListRequest(linearizable=True)))
    for name in DESCRIBING:
        await served.raw(f"/{name}", b"")
    assert await served.channel.unary_stream(f"/{ACTIVITY}")(b"").read()
    assert not served.proposed
    del served.parts._admission_host.update
    await eventually(lambda: not served.node.out_of_service)
    await served.kv.Put(kv_pb2.PutRequest(key=b"k"))
    await lock_now(served, b"l", await grant(served, 1))


async def test_open_streams_and_waiting_locks_end(served: Served) -> None:
    await lock_now(served, b"l", await grant(served, 1))
    waiter = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    read = session_pb2.SessionRequest(
        id=1, method=session_pb2.SESSION_METHOD_RANGE, payload=kv_pb2.RangeRequest(key=b"k").SerializeToString()
    )
    streams = [elections(served).Observe(election_pb2.LeaderRequest(name=b"l"))]
    for name, request in {
        "Watch/Watch": watch_pb2.WatchRequest(create_request=watch_pb2.WatchCreateRequest(key=b"k")),
        "Lease/LeaseKeepAlive": lease_pb2.LeaseKeepAliveRequest(ID=1),
        "Session/Stream": session_pb2.SessionRequests(requests=[read]),
    }.items():
        streams.append(served.channel.stream_stream(f"/raftkv.v1.{name}")())
        await streams[-1].write(request.SerializeToString())
    for stream in streams:
        await stream.read()
    go_out_of_service(served)
    for stream in streams:
        await assert_refused(stream.read())
    await assert_refused(waiter, executed="unknown")
    # The waiter's key stays, so that a retry at another node keeps its place.
    assert len(keys(served, b"l/")) == 2
    await eventually(lambda: not len(served.services.watches))


async def test_the_go_client_is_told_to_repeat_what_it_would_not(served: Served) -> None:
    """etcd's Go client repeats most calls at another node only after the text "there is no connection available"."""
    go_out_of_service(served)
    metadata = (("client-api-version", "3.6"),)
    for name in ("KV/Put", "KV/Txn", "KV/Compact", "Lock/Lock", "Election/Leader", "Auth/Authenticate", "Auth/UserAdd"):
        error = await failure(served.raw(f"/raftkv.v1.{name}", b"", metadata=metadata))
        assert (error.code(), error.details()) == (grpc.StatusCode.UNAVAILABLE, "there is no connection available")
        assert REASON in trailers(error)["raftkv-reason"]
    # The client repeats reads and streams anyway, and a defragmentation is meant for this node. They get the reason.
    for name in ("KV/Range", "Maintenance/Defragment", "Watch/Watch"):
        await assert_refused(served.raw(f"/raftkv.v1.{name}", b"", metadata=metadata))
