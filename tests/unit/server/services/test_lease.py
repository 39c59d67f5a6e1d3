"""Lease over the wire: it behaves as etcd's, and refuses bad requests.

`served` is one real node with gRPC stubs, at revision 1. `proposed` lists the (kind, payload) of the commands in its
log, and `barriers` counts its linearizable reads. `hold` stops its work, and `pending` counts the requests that then
wait. `failure` returns the error of a call.

`three` holds a leader and two followers in virtual time. `lose_leader(three, seconds)` freezes the leader and one
follower for that long, and returns the other follower, which is `three[1]`. A request times out after 7 s. A stream
with the metadata "hasleader" ends after three checks without a leader, CHECK_INTERVAL_S_MIN (1 s) apart. A node refuses
new streams of that kind once it has had no leader for one such interval.
"""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Callable
from typing import Any
from unittest import mock

import grpc
import pytest

from raftkv._pb import kv_pb2
from raftkv._pb import lease_pb2 as pb
from raftkv._pb.maintenance_pb2 import CORRUPT, NOSPACE, AlarmRequest
from raftkv._pb.state_pb2 import LeaseExpire
from raftkv.server.errors import RequestTimeout
from raftkv.server.services import background_reads, streams
from raftkv.server.services import lease as lease_service
from raftkv.state.commands import CommandKind
from raftkv.state.records.leases import LeaseRecord
from tests.support.virtual.cluster import Cluster
from tests.support.waiting import eventually
from tests.unit.server.served import Served, failure, lose_leader, serve, trailers

Code = grpc.StatusCode


async def grant(served: Served, lease: int = 0, ttl: int = 60) -> int:
    return (await served.lease.LeaseGrant(pb.LeaseGrantRequest(ID=lease, TTL=ttl))).ID


async def keep_alive(served: Served, *leases: int) -> list[pb.LeaseKeepAliveResponse]:
    """Renew these leases on one stream, and return the responses."""
    call = served.lease.LeaseKeepAlive()
    for lease in leases:
        await call.write(pb.LeaseKeepAliveRequest(ID=lease))
    await call.done_writing()
    return [response async for response in call]


async def test_a_grant_answers_with_what_was_granted(served: Served) -> None:
    response = await served.lease.LeaseGrant(pb.LeaseGrantRequest(ID=7, TTL=60))
    assert response.ID == 7
    assert response.TTL == 60
    assert response.ttl_ms == 60_000
    assert response.error == ""
    assert response.header.cluster_id == served.node.cluster_id
    assert response.header.revision == 1, "a lease is no change of the key space"
    assert served.node.machine.leases == {7: LeaseRecord(60_000, 0)}
    response = await served.lease.LeaseGrant(pb.LeaseGrantRequest(ID=8, ttl_ms=2_500))
    assert (response.TTL, response.ttl_ms) == (2, 2_500)


async def test_the_server_picks_a_positive_id(served: Served) -> None:
    ids = [await grant(served) for _ in range(20)]
    assert len(set(ids)) == 20
    assert all(0 < lease < 1 << 63 for lease in ids)


async def test_the_server_picks_another_id_if_its_first_one_is_taken(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    await grant(served, 5)
    picks = iter((5, 5, 9))
    monkeypatch.setattr(served.node.environment.random, "randrange", lambda *_: next(picks))
    assert await grant(served) == 9


async def test_an_id_that_is_taken_is_refused(served: Served) -> None:
    await grant(served, 7)
    error = await failure(served.lease.LeaseGrant(pb.LeaseGrantRequest(ID=7, TTL=5)))
    assert (error.code(), error.details()) == (Code.FAILED_PRECONDITION, "etcdserver: lease already exists")
    assert trailers(error)["raftkv-error"] == "LEASE_EXISTS"


@pytest.mark.parametrize("ttl", [-(1 << 63), -5, 0, 1])
async def test_a_time_to_live_below_the_shortest_is_raised(served: Served, ttl: int) -> None:
    """With the default election timeout, the shortest TTL is 2 s."""
    response = await served.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=ttl))
    assert (response.TTL, response.ttl_ms) == (2, 2_000)


async def test_the_shortest_time_to_live_follows_the_election_timeout() -> None:
    async with serve(election_ms=1_000, heartbeat_ms=100) as served:
        assert (await served.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=1))).ttl_ms == 3_000


@pytest.mark.parametrize(
    ("request_", "code", "text", "name"),
    [
        (
            pb.LeaseGrantRequest(TTL=9_000_000_001),
            Code.OUT_OF_RANGE,
            "etcdserver: too large lease TTL",
            "LEASE_TTL_TOO_LARGE",
        ),
        (pb.LeaseGrantRequest(ttl_ms=1 << 62), Code.OUT_OF_RANGE, "etcdserver: too large lease TTL", None),
    ],
)
async def test_impossible_grants(
    served: Served, request_: pb.LeaseGrantRequest, code: Code, text: str, name: str | None
) -> None:
    error = await failure(served.lease.LeaseGrant(request_))
    assert (error.code(), error.details()) == (code, text)
    assert trailers(error)["raftkv-executed"] == "no"
    if name:
        assert trailers(error)["raftkv-error"] == name
    assert served.proposed == []


async def test_a_lease_may_have_any_number_but_zero(served: Served) -> None:
    ids = [-1, -255, -(1 << 63), (1 << 63) - 1, 1]
    for lease in ids:
        assert await grant(served, lease) == lease
        await served.kv.Put(kv_pb2.PutRequest(key=b"%d" % lease, lease=lease))
    assert {each.ID for each in (await served.lease.LeaseLeases(pb.LeaseLeasesRequest())).leases} == set(ids)
    for lease in ids:
        left = await served.lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=lease, keys=True))
        assert lease == left.ID
        assert left.grantedTTL == 60
        assert list(left.keys) == [b"%d" % lease]
        await served.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=lease))
        assert (await served.kv.Range(kv_pb2.RangeRequest(key=b"%d" % lease))).count == 0


@pytest.mark.parametrize("method", ["LeaseGrant", "LeaseRevoke"])
async def test_unknown_fields_do_not_get_into_the_log(served: Served, method: str) -> None:
    """Unknown fields are dropped, because every node would store them. They still count toward the size limit."""
    await grant(served, 7)
    request = pb.LeaseGrantRequest(TTL=5) if method == "LeaseGrant" else pb.LeaseRevokeRequest(ID=7)
    # This is the tag of field 1023, with a length. The two requests give it 16 KiB and 1.9 MB.
    unknown = b"\xfa\x3f"
    await served.raw(f"/raftkv.v1.Lease/{method}", request.SerializeToString() + unknown + b"\xff\x7f" + bytes(0x3FFF))
    _, (_, proposed) = served.proposed
    assert len(proposed) < 50
    error = await failure(served.raw(f"/raftkv.v1.Lease/{method}", unknown + b"\x80\x80\x74" + bytes(0x1D0000)))
    assert trailers(error)["raftkv-error"] == "REQUEST_TOO_LARGE"
    assert len(served.proposed) == 2


async def test_threads_encode_the_lists_of_leases_and_keys(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[str] = []
    for module, name in ((background_reads, "keys_of"), (lease_service, "_encode_statuses")):
        original = getattr(module, name)

        def noted(*arguments: object, call: Callable[..., bytes] = original) -> bytes:
            threads.append(threading.current_thread().name)
            return call(*arguments)

        monkeypatch.setattr(module, name, noted)
    await grant(served, 9)
    await grant(served, 7)
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", lease=7))
    told = await served.lease.LeaseLeases(pb.LeaseLeasesRequest())
    assert [each.ID for each in told.leases] == [7, 9]
    assert told.header.revision == 2
    assert told.header.member_id == served.node.node_id
    left = await served.lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=7, keys=True))
    assert list(left.keys) == [b"k"]
    assert left.grantedTTL == 60
    assert left.header.revision == 2
    assert all(name.startswith("raftkv-reads") for name in threads)
    assert len(threads) == 2


async def test_the_longest_lease(served: Served) -> None:
    assert (await served.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=9_000_000_000))).TTL == 9_000_000_000


async def test_revoking_deletes_the_keys_in_one_revision(served: Served) -> None:
    await grant(served, 7)
    for key in (b"b", b"a"):
        await served.kv.Put(kv_pb2.PutRequest(key=key, value=b"v", lease=7))
    response = await served.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=7))
    assert response.header.revision == 4
    assert response.header.member_id == served.node.node_id
    assert (await served.kv.Range(kv_pb2.RangeRequest(key=b"\0", range_end=b"\0"))).count == 0
    error = await failure(served.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=7)))
    assert (error.code(), error.details()) == (Code.NOT_FOUND, "etcdserver: requested lease not found")


async def test_a_put_on_an_unknown_lease(served: Served) -> None:
    error = await failure(served.kv.Put(kv_pb2.PutRequest(key=b"k", lease=7)))
    assert (error.code(), error.details()) == (Code.NOT_FOUND, "etcdserver: requested lease not found")
    await grant(served, 7)
    await served.kv.Put(kv_pb2.PutRequest(key=b"k", lease=7))
    assert (await served.kv.Range(kv_pb2.RangeRequest(key=b"k"))).kvs[0].lease == 7


async def test_keeping_alive_answers_in_order_and_zero_for_the_unknown(served: Served) -> None:
    for lease in (7, 8):
        await grant(served, lease, lease)
    served.node.ask_lease = asked = mock.Mock(wraps=served.node.ask_lease)
    responses = await keep_alive(served, 8, 99, 7, -3, 8)
    assert [(response.ID, response.TTL) for response in responses] == [(8, 8), (99, 0), (7, 7), (-3, 0), (8, 8)]
    assert responses[0].ttl_ms == 8_000
    assert responses[0].header.revision == 1
    assert responses[0].header.cluster_id == served.node.cluster_id
    assert [call.args[0] for call in asked.call_args_list if call.kwargs["renew"]] == [8, 99, 7, -3, 8]


async def test_a_lease_that_ran_out_is_answered_with_zero(three: list[Served]) -> None:
    """The leader treats the lease as gone as soon as its time is up, although the test withholds the expiry's entry."""
    served = three[0]
    expiry = []
    submit = served.parts.consensus.submit_as_leader

    def delay_expiry(kind: CommandKind, payload: bytes) -> asyncio.Future[Any]:
        if kind is not CommandKind.LEASE_EXPIRE:
            return submit(kind, payload)
        expiry.append(payload)
        return asyncio.get_running_loop().create_future()

    served.parts.consensus.submit_as_leader = delay_expiry
    await grant(served, 7, 5)
    await keep_alive(served, 7)
    await asyncio.sleep(6)
    assert [list(LeaseExpire.FromString(each).ids) for each in expiry] == [[7]]
    assert [response.TTL for response in await keep_alive(served, 7)] == [0]
    assert (await served.lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=7))).TTL == -1


async def test_keepalives_wait_for_a_leader_and_fail_at_the_limit(three: list[Served]) -> None:
    await grant(three[0], 7)
    served = await lose_leader(three, 2)
    waiting = asyncio.create_task(keep_alive(served, 7))
    await asyncio.sleep(0.05)
    assert not waiting.done()
    assert (await waiting)[0].TTL == 60
    await lose_leader(three, 60)
    error = await failure(keep_alive(served, 7))
    assert error.code() is Code.UNAVAILABLE
    assert error.details() == "etcdserver: request timed out, possibly due to previous leader failure"


async def test_a_timeout_of_two_requests_together_is_answered_and_not_logged(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`LeaseTimeToLive` with keys waits for a barrier first, while its question about the lease is under way."""
    loop = asyncio.get_running_loop()
    faults: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: faults.append(context))
    pending: list[asyncio.Future[Any]] = []

    def ask(*_: object, **__: object) -> asyncio.Future[Any]:
        pending.append(loop.create_future())
        return pending[-1]

    monkeypatch.setattr(served.node, "ask_lease", ask)
    monkeypatch.setattr(served.node, "read_barrier", ask)
    call = asyncio.ensure_future(failure(served.lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=7, keys=True))))
    await eventually(lambda: len(pending) == 2)
    while pending:
        pending.pop().set_exception(RequestTimeout())
    assert (await call).code() is Code.UNAVAILABLE
    # When a future is collected, asyncio logs its exception unless that was retrieved.
    gc.collect()
    assert not faults


# The long timeout ensures that only the cancellation can clean up.
@pytest.mark.parametrize("served", [{"request_timeout_s": 600}], indirect=True)
async def test_a_client_that_leaves_its_stream_leaves_nothing(served: Served) -> None:
    served.hold()
    call = served.lease.LeaseKeepAlive()
    for lease in range(50):
        await call.write(pb.LeaseKeepAliveRequest(ID=lease + 1))
    await eventually(lambda: served.services.counts["raftkv.v1.Lease/LeaseKeepAlive"].started)
    await eventually(lambda: served.pending == 50)
    call.cancel()
    await eventually(lambda: not served.pending)
    counts = served.services.counts["raftkv.v1.Lease/LeaseKeepAlive"]
    await eventually(lambda: counts.failed[Code.CANCELLED] == 1)


async def test_a_stream_that_wants_a_leader_ends_without_one(three: list[Served]) -> None:
    served = three[1]
    call = served.lease.LeaseKeepAlive(metadata=(("hasleader", "true"),))
    other = served.lease.LeaseKeepAlive()
    for stream in (call, other):
        await stream.write(pb.LeaseKeepAliveRequest(ID=1))
        await stream.read()
    # This gap is too short for three checks in a row.
    await lose_leader(three, 2 * streams.CHECK_INTERVAL_S_MIN)
    await asyncio.sleep(5 * streams.CHECK_INTERVAL_S_MIN)
    assert not call.done()
    await lose_leader(three, 60)
    error = await failure(call.read())
    assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: no leader")
    assert not other.done()
    error = await failure(served.lease.LeaseKeepAlive(metadata=(("hasleader", "true"),)).read())
    assert error.details() == "etcdserver: no leader"


async def test_a_stream_opened_during_an_election_waits_for_the_leader(three: list[Served]) -> None:
    """clientv3 opens its watch again at a node that already knows of the leader's death, and a refusal would end it."""
    served = await lose_leader(three, 2 * streams.CHECK_INTERVAL_S_MIN)
    call = served.lease.LeaseKeepAlive(metadata=(("hasleader", "true"),))
    await call.write(pb.LeaseKeepAliveRequest(ID=1))
    await asyncio.sleep(5 * streams.CHECK_INTERVAL_S_MIN)
    await call.write(pb.LeaseKeepAliveRequest(ID=1))
    await call.read()
    assert not call.done()


async def test_a_node_that_has_lost_its_leader_refuses_a_stream_at_once(three: list[Served]) -> None:
    """After 1.5 intervals without a leader, even the first stream with "hasleader" is refused. Others wait."""
    served = await lose_leader(three, 4 * streams.CHECK_INTERVAL_S_MIN)
    await asyncio.sleep(1.5 * streams.CHECK_INTERVAL_S_MIN)
    call = served.lease.LeaseKeepAlive(metadata=(("hasleader", "true"),), timeout=streams.CHECK_INTERVAL_S_MIN / 2)
    error = await failure(call.read())
    assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: no leader")
    assert len(await keep_alive(served, 1)) == 1


async def test_streams_end_with_a_status_when_the_node_stops(served: Served) -> None:
    call = served.lease.LeaseKeepAlive()
    await call.write(pb.LeaseKeepAliveRequest(ID=1))
    await call.read()
    served.services.end_streams()
    error = await failure(call.read())
    assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: server stopped")
    error = await failure(served.lease.LeaseKeepAlive().read())
    assert error.details() == "etcdserver: server stopped"


async def test_garbage_in_the_stream(served: Served) -> None:
    call: grpc.aio.StreamStreamCall[bytes, bytes] = served.channel.stream_stream("/raftkv.v1.Lease/LeaseKeepAlive")()
    await call.write(b"\xff\xff")
    error = await failure(call.read())
    assert error.code() is Code.INVALID_ARGUMENT


async def test_time_to_live(three: list[Served], virtual: Cluster) -> None:
    served = three[0]
    virtual.network.delay_s = 0
    await grant(served, 7, 60)
    for key in (b"b", b"a"):
        await served.kv.Put(kv_pb2.PutRequest(key=key, value=b"v", lease=7))
    look = pb.LeaseTimeToLiveRequest(ID=7)
    await asyncio.sleep(10.3)
    response = await served.lease.LeaseTimeToLive(look)
    # Of the 60 s, 49.7 s are left, which TTL rounds down.
    assert response.ID == 7
    assert response.TTL == 49
    assert response.grantedTTL == 60
    assert list(response.keys) == []
    assert response.ttl_ms == pytest.approx(49_700, abs=2)
    assert response.header.revision == 3
    response = await served.lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=7, keys=True))
    assert list(response.keys) == [b"a", b"b"]
    response = await served.lease.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=99, keys=True))
    assert response.ID == 99
    assert response.TTL == -1
    assert response.grantedTTL == 0
    assert list(response.keys) == []


async def test_all_leases(served: Served) -> None:
    assert list((await served.lease.LeaseLeases(pb.LeaseLeasesRequest())).leases) == []
    for lease in (9, 7, 8):
        await grant(served, lease)
    barriers = served.barriers
    response = await served.lease.LeaseLeases(pb.LeaseLeasesRequest())
    assert [each.ID for each in response.leases] == [7, 8, 9]
    assert served.barriers == barriers + 1


async def test_both_names(served: Served) -> None:
    raw = pb.LeaseGrantRequest(ID=3, TTL=5).SerializeToString()
    assert pb.LeaseGrantResponse.FromString(await served.raw("/etcdserverpb.Lease/LeaseGrant", raw)).TTL == 5
    call: grpc.aio.StreamStreamCall[bytes, bytes] = served.channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")()
    await call.write(pb.LeaseKeepAliveRequest(ID=3).SerializeToString())
    await call.done_writing()
    answer = await call.read()
    assert isinstance(answer, bytes)
    assert pb.LeaseKeepAliveResponse.FromString(answer).TTL == 5


async def test_which_calls_fail_while_an_alarm_is_active(served: Served) -> None:
    """NOSPACE refuses only grants. CORRUPT also refuses revocations and renewals."""
    await grant(served, 7)
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=NOSPACE)
    await served.propose(CommandKind.ALARM, alarm)
    error = await failure(served.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=5)))
    assert error.code() is Code.RESOURCE_EXHAUSTED
    assert (await keep_alive(served, 7))[0].TTL == 60
    await served.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=7))
    alarm.alarm = CORRUPT
    await served.propose(CommandKind.ALARM, alarm)
    for call in (
        served.lease.LeaseGrant(pb.LeaseGrantRequest(TTL=5)),
        served.lease.LeaseRevoke(pb.LeaseRevokeRequest(ID=7)),
        keep_alive(served, 7),
    ):
        assert (await failure(call)).code() is Code.DATA_LOSS
