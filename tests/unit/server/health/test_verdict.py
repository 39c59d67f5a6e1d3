"""What the callers of a sick node see, on real nodes in virtual time.

`serve_three` returns the leader n1 and its followers n2 and n3. Each has gRPC stubs (`kv`, `maintenance`), its
`NodeApi` (`node`), its inner `parts`, and the commands that the test has added to its log (`proposed`). `failure`
returns the error of a call that must fail.

A node with any of `not_serving_reasons` is *unready*. A node whose data must not be used is also *out of service*, and
rejects calls. A follower whose own linearizable reads make no progress for 2 s is *stuck*.

etcd's Go client ignores health checks, so a sick node has to send it on to another node. The node rejects its calls
with the text NOT_SENT, the only kind after which that client repeats a write, ends its streams, and later sends a
GOAWAY. Other clients choose a node themselves, so a stuck node lets them wait.
"""

from __future__ import annotations

import asyncio
import contextlib
from unittest.mock import Mock, patch

import pytest

from raftkv._pb import auth_pb2, election_pb2, kv_pb2, lease_pb2, maintenance_pb2, watch_pb2
from raftkv.common.unreadable import Unreadable
from raftkv.raft.messages import Append
from raftkv.raft.room import Room
from raftkv.rpc.call import CallStatus
from raftkv.rpc.dialing import dial
from raftkv.server.health.serving_status import ServingStatus
from raftkv.server.services.go_clients import GOAWAY_DELAY_S, GOAWAYS_PER_S, NOT_SENT
from raftkv.state.integrity.soundness import Divergence
from tests.support.waiting import eventually
from tests.unit.server.served import failure, serve_three, stub, trailers

# This metadata marks a call as one of etcd's Go client.
GO = (("client-api-version", "3.5"),)
PUT = kv_pb2.PutRequest(key=b"k")
LAG_S = 1.5


def lose_entries(served):
    """Make the node ignore Append messages, but not heartbeats. `del served.parts.raft.step` undoes that."""
    step = served.parts.raft.step
    served.parts.raft.step = lambda sender, message, *rest: isinstance(message, Append) or step(sender, message, *rest)


def slow_disk(served, seconds):
    """Delay each write to the node's log by `seconds` more."""
    writer = served.parts.log_writer
    enqueue = writer._enqueue
    writer.can_write_now = lambda _: False
    writer._enqueue = lambda job: served.member.loop.call_later(seconds, enqueue, job)


async def diverge(served):
    """Mark the node's state as different from the cluster's, and wait until the node has noticed."""
    served.node.machine.soundness.set_divergence(Divergence.SUSPECTED)
    # The leader's next comparison of hashes would otherwise clear the mark.
    served.parts._corruption_check.receive = lambda *_: None
    await eventually(lambda: served.node.not_serving_reasons)


async def open_watch(served, metadata=()):
    """Watch the key "k", and return the stream after its confirmation has been read."""
    stream = served.channel.stream_stream("/raftkv.v1.Watch/Watch", bytes, bytes)(metadata=metadata)
    await stream.write(watch_pb2.WatchRequest(create_request={"key": b"k"}).SerializeToString())
    await stream.read()
    return stream


async def http_status(served, path):
    reader, writer = await asyncio.open_connection(served.address.split(":")[0], 2379)
    with contextlib.closing(writer):
        writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        return int((await reader.readline()).split()[1])


async def test_a_node_that_differs_serves_no_data_and_can_be_examined(virtual):
    _, sick, _ = await serve_three(virtual)
    watch = await open_watch(sick)
    await diverge(sick)
    for call in (watch.read, lambda: sick.kv.Range(kv_pb2.RangeRequest(key=b"k", serializable=True), metadata=GO)):
        error = await failure(asyncio.wait_for(call(), 1))
        assert error.details() == "raftkv: this node is out of service: replica differs"
    assert (await failure(sick.kv.Put(PUT, metadata=GO))).details() == NOT_SENT
    assert not sick.proposed
    await sick.maintenance.HashKV(maintenance_pb2.HashKVRequest())
    await sick.maintenance.Alarm(maintenance_pb2.AlarmRequest())
    # The node is not ready, but it is alive, so an orchestrator does not restart it.
    paths = ("/readyz", "/health", "/livez", "/health?serializable=true")
    assert [await http_status(sick, path) for path in paths] == [503, 503, 200, 200]


async def test_an_unreadable_record_is_no_reason_for_a_restart(virtual):
    _, sick, _ = await serve_three(virtual)
    sick.node.machine.range = Mock(side_effect=Unreadable("a bad checksum"))
    assert await http_status(sick, "/livez") == 200
    sick.node.machine.range.assert_called()


async def test_a_write_that_was_proposed_is_not_offered_for_repetition(virtual):
    """The node goes out of service after it has forwarded a put, so the error must not be NOT_SENT."""
    leader, sick, _ = await serve_three(virtual)
    lose_entries(sick)
    put = asyncio.ensure_future(failure(sick.kv.Put(PUT, metadata=GO)))
    await eventually(lambda: leader.proposed)
    await diverge(sick)
    assert trailers(await put)["raftkv-executed"] == "unknown"
    assert "out of service" in (await put).details()


@pytest.mark.parametrize("fault", ["differs", "full"])
async def test_only_root_logs_in_at_a_member_that_is_out_of_service(virtual, monkeypatch, fault):
    """Root can log in to repair a node whose state differs or whose disk is full. The token works at other nodes."""
    leader, sick, _ = await serve_three(virtual)
    auth = stub(auth_pb2, leader.channel)
    for name in ("root", "app"):
        await auth.UserAdd(auth_pb2.AuthUserAddRequest(name=name, password="old"))
    await auth.UserGrantRole(auth_pb2.AuthUserGrantRoleRequest(user="root", role="root"))
    await auth.AuthEnable(auth_pb2.AuthEnableRequest())
    await eventually(lambda: sick.node.machine.auth.enabled)
    if fault == "differs":
        await diverge(sick)
    else:
        lose_entries(sick)
        # The leader sends no entries to a follower that it leaves out because of a full disk.
        monkeypatch.setattr(Room, "is_left_out", property(lambda room: room is sick.parts.raft.room))
        await eventually(lambda: sick.node.out_of_service)

    async def log_in(name, password):
        request = auth_pb2.AuthenticateRequest(name=name, password=password)
        return (("token", (await stub(auth_pb2, sick.channel).Authenticate(request, metadata=GO)).token),)

    # Another user, and root with a wrong password, are sent on to another node.
    for name, password in (("app", "old"), ("root", "new")):
        assert (await failure(log_in(name, password))).details() == NOT_SENT
    change = auth_pb2.AuthUserChangePasswordRequest(name="root", password="new")
    await auth.UserChangePassword(change, metadata=await log_in("root", "old"))
    if fault == "full":
        # The full node has missed the change and accepts the old password, but the leader rejects that token.
        error = await failure(leader.kv.Put(PUT, metadata=await log_in("root", "old")))
        assert error.details() == "etcdserver: invalid auth token"


async def test_a_leader_that_cannot_commit_is_unready_and_still_reads(virtual):
    leader, *followers = await serve_three(virtual)
    for follower in followers:
        lose_entries(follower)
    await failure(leader.kv.Put(PUT, timeout=4))
    assert leader.parts.health_service.reasons == {"cannot commit"}
    assert [await http_status(leader, path) for path in ("/readyz", "/health", "/livez")] == [503, 503, 200]
    await leader.kv.Range(kv_pb2.RangeRequest(key=b"k"), metadata=GO)
    del followers[0].parts.raft.step
    await eventually(lambda: not leader.node.not_serving_reasons)


async def test_a_stuck_follower_sends_only_go_clients_on(virtual):
    leader, sick, _ = await serve_three(virtual)
    go_watch, other_watch = await open_watch(sick, GO), await open_watch(sick)
    lose_entries(sick)
    await leader.kv.Put(PUT)
    await eventually(lambda: sick.node.verdict.stuck)
    # A Go client can open no new watch, and its write is rejected without being proposed.
    await failure(open_watch(sick, GO))
    assert (await failure(sick.kv.Put(PUT, metadata=GO, timeout=0.2))).details() == NOT_SENT
    assert len(leader.proposed) == 1
    # Calls that need no leader are still served.
    stale = kv_pb2.RangeRequest(key=b"k", serializable=True)
    await sick.kv.Range(stale, metadata=GO)
    await sick.kv.Txn(kv_pb2.TxnRequest(success=[{"request_range": stale}]), metadata=GO)
    await sick.maintenance.Status(maintenance_pb2.StatusRequest(), metadata=GO)
    # After the node has recovered, both of the watches that were already open get their events.
    del sick.parts.raft.step
    await sick.kv.Put(PUT)
    assert await other_watch.read()
    assert await go_watch.read()
    await eventually(lambda: not sick.node.not_serving_reasons)
    await sick.kv.Put(PUT, metadata=GO)


def observe(served, metadata):
    request = election_pb2.LeaderRequest(name=b"e").SerializeToString()
    return served.channel.unary_stream("/raftkv.v1.Election/Observe", bytes, bytes)(request, metadata=metadata)


@pytest.mark.parametrize(("stalls_s", "is_sent_on"), [([25], False), ([25, 25], False), ([40], True)])
async def test_the_streams_of_go_clients_wait_out_only_a_short_stall(virtual, stalls_s, is_sent_on):
    """A follower that receives no entries for 30 s at a time ends the Watch and Observe streams of Go clients.

    Separate stalls do not add up. Lease renewals and the streams of other clients continue in any case.
    """
    leader, sick, _ = await serve_three(virtual)
    await stub(lease_pb2, leader.channel).LeaseGrant(lease_pb2.LeaseGrantRequest(ID=1, TTL=600))
    renewals = sick.channel.stream_stream("/raftkv.v1.Lease/LeaseKeepAlive", bytes, bytes)(metadata=GO)
    go_streams, others = [[await open_watch(sick, each), observe(sick, each)] for each in (GO, ())]
    for stall_s in stalls_s:
        await asyncio.sleep(5)
        lose_entries(sick)
        await leader.kv.Put(kv_pb2.PutRequest(key=b"unwatched"))
        await asyncio.sleep(stall_s)
        go_streams.append(observe(sick, GO))
        await renewals.write(lease_pb2.LeaseKeepAliveRequest(ID=1).SerializeToString())
        assert await renewals.read()
        del sick.parts.raft.step
    await leader.kv.Put(PUT)
    await stub(election_pb2, leader.channel).Campaign(election_pb2.CampaignRequest(name=b"e", lease=1))
    for stream in go_streams:
        if is_sent_on:
            assert "not catching up" in (await failure(stream.read())).details()
        else:
            assert await stream.read()
    await eventually(lambda: not sick.node.not_serving_reasons)
    for stream in (*others, observe(sick, GO)):
        assert await stream.read()


async def test_a_follower_that_is_not_heard_ends_the_streams_of_go_clients(virtual):
    leader, sick, _ = await serve_three(virtual)
    go_watch = await open_watch(sick, GO)
    step = leader.parts.raft.step
    leader.parts.raft.step = lambda sender, *rest: sender == sick.node.node_id or step(sender, *rest)
    assert "leader unreachable" in (await failure(asyncio.wait_for(go_watch.read(), 5))).details()


@pytest.mark.parametrize("stall_s", [10, 40])
async def test_a_node_that_is_not_heard_while_its_disk_hangs_keeps_watches_through_a_short_stall(virtual, stall_s):
    """The leader ignores a follower whose disk hangs. Renewals end at once, but a watch ends only after 30 s."""
    leader, sick, _ = await serve_three(virtual)
    go_watch = await open_watch(sick, GO)
    renewals = sick.channel.stream_stream("/raftkv.v1.Lease/LeaseKeepAlive", bytes, bytes)(metadata=GO)
    await renewals.write(lease_pb2.LeaseKeepAliveRequest(ID=1).SerializeToString())
    await renewals.read()
    step = leader.parts.raft.step
    leader.parts.raft.step = lambda sender, *rest: sender == sick.node.node_id or step(sender, *rest)
    with patch.object(ServingStatus, "is_disk_stalled", return_value=True):
        assert "leader unreachable" in (await failure(asyncio.wait_for(renewals.read(), 5))).details()
        await asyncio.sleep(stall_s)
    # The disk recovers before the node's reads do.
    await asyncio.sleep(1)
    del leader.parts.raft.step
    await leader.kv.Put(PUT)
    assert await (go_watch.read() if stall_s < 30 else failure(go_watch.read()))


async def refused_connection(served, metadata):
    """Open a connection, have two puts rejected on it, and return it."""
    connection = await dial(served.address, 1)
    for _ in range(2):
        call = connection.open("/raftkv.v1.KV/Put", metadata)
        call.send_last(PUT.SerializeToString())
        with pytest.raises(CallStatus):
            await call.read()
    return connection


async def test_refused_go_clients_are_sent_away_at_a_bounded_rate_while_the_node_is_sick(virtual):
    """GOAWAYs begin after GOAWAY_DELAY_S and follow at GOAWAYS_PER_S, so half a second reaches half of the crowd."""
    _, sick, _ = await serve_three(virtual)
    await diverge(sick)
    other = await refused_connection(sick, ())
    crowd = await asyncio.gather(*(refused_connection(sick, GO) for _ in range(GOAWAYS_PER_S)))

    def gone():
        return sum(each.closed_to_new_calls.is_set() for each in crowd)

    assert gone() == 0
    await asyncio.sleep(GOAWAY_DELAY_S + 0.5)
    assert gone() == pytest.approx(GOAWAYS_PER_S / 2, abs=5)
    # A node that has recovered sends none of the remaining GOAWAYs.
    sick.node.machine.soundness.set_divergence(Divergence.NONE)
    await asyncio.sleep(5)
    assert gone() < len(crowd)
    assert not other.closed_to_new_calls.is_set()
    for each in (other, *crowd):
        each.abort("")


async def test_a_defragmentation_outlasts_the_goaway(virtual):
    """A call that was opened before the GOAWAY may still finish."""
    _, sick, _ = await serve_three(virtual)
    await diverge(sick)
    connection = await refused_connection(sick, GO)
    call = connection.open("/raftkv.v1.Maintenance/Defragment", GO)
    await asyncio.wait_for(connection.closed_to_new_calls.wait(), 5)
    call.send_last(b"")
    assert await call.read() is not None
    connection.abort("")


async def test_a_deposed_leader_that_only_receives_is_soon_unready(virtual):
    mute, *_ = await serve_three(virtual)
    virtual.network.dropped |= {("n1", "n2"), ("n1", "n3")}
    await eventually(lambda: mute.node.leader not in (0, mute.node.node_id))
    # A former leader waits only one election timeout (0.4 s) for a read, instead of the usual 2 s.
    await asyncio.sleep(0.7)
    assert mute.node.not_serving_reasons == {"leader unreachable"}


async def test_a_leader_that_hands_over_stays_ready(virtual):
    old, new, _ = await serve_three(virtual)
    changes = []
    old.parts.on_health = changes.append
    await old.member.call(old.node.transfer_leadership(new.node.node_id, None))
    await asyncio.sleep(3)
    assert not changes


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["disk", "link"])
async def test_a_watch_leaves_a_follower_that_lags(virtual, fault):
    """The follower that serves an SDK's watch begins to lag by LAG_S, and the watch moves without losing an event.

    Each value is the time of its put, so the watcher can compute the delay of each event.
    """
    leader, *followers = await serve_three(virtual)
    delays = []

    async def follow(watch):
        async for event in watch:
            delays.append(virtual.scheduler.now - float(event.value))  # noqa: PERF401 - it is cancelled

    async with virtual.client() as client:
        # Let the client connect to the cluster before it opens the watch.
        await client.put("other", "")
        await asyncio.sleep(1)
        await client.get("other")
        async with client.watch("k") as watch:
            task = asyncio.ensure_future(follow(watch))
            await asyncio.sleep(1)
            [sick] = [each for each in (leader, *followers) if len(each.services.watches)]
            # The node with the watch must be a follower.
            if sick is leader:
                leader = followers[0]
                await sick.member.call(sick.node.transfer_leadership(leader.node.node_id, None))
                await asyncio.sleep(1)
            began_at = virtual.scheduler.now
            arrival = virtual.network.arrival
            if fault == "disk":
                slow_disk(sick, LAG_S)
            else:
                # The link's delay builds up slowly, so that no heartbeat is missed.
                slow = (leader.member.name, sick.member.name)
                virtual.network.arrival = lambda *link: (
                    arrival(*link) + (link == slow) * min(LAG_S, (virtual.scheduler.now - began_at) / 2)
                )
            for _ in range(100):
                await leader.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"%f" % virtual.scheduler.now))
                await asyncio.sleep(0.1)
            task.cancel()
    assert len(delays) == 100
    # The events of the last three seconds are prompt again.
    assert max(delays[-30:]) < 0.2


@pytest.mark.slow
async def test_a_cluster_that_is_slow_as_a_whole_stays_ready(virtual):
    three = await serve_three(virtual)
    changes = []
    # The delays add up, so that each write to a log finally takes 1.5 s.
    for seconds in (0.1, 0.2, 0.4, 0.8):
        for served in three:
            slow_disk(served, seconds)
            served.parts.on_health = changes.append
        for served in three * 3:
            await served.kv.Put(PUT, metadata=GO)
    assert not changes


async def test_a_follower_that_is_behind_still_renews_the_leases_of_go_clients(virtual):
    leader, sick, _ = await serve_three(virtual)
    await stub(lease_pb2, sick.channel).LeaseGrant(lease_pb2.LeaseGrantRequest(ID=1, TTL=30))
    lose_entries(sick)
    await leader.kv.Put(PUT)
    await asyncio.sleep(5)
    assert sick.node.not_serving_reasons == {"not catching up"}
    stream = sick.channel.stream_stream("/raftkv.v1.Lease/LeaseKeepAlive", bytes, bytes)(metadata=GO)
    await stream.write(lease_pb2.LeaseKeepAliveRequest(ID=1).SerializeToString())
    assert lease_pb2.LeaseKeepAliveResponse.FromString(await stream.read()).TTL == 30


async def test_any_user_with_the_root_role_examines_a_node_that_differs(virtual):
    _, sick, _ = await serve_three(virtual)
    auth = stub(auth_pb2, sick.channel)
    for name in ("root", "admin"):
        await auth.UserAdd(auth_pb2.AuthUserAddRequest(name=name, password="secret"))
        await auth.UserGrantRole(auth_pb2.AuthUserGrantRoleRequest(user=name, role="root"))
    await auth.AuthEnable(auth_pb2.AuthEnableRequest())
    await diverge(sick)
    login = await auth.Authenticate(auth_pb2.AuthenticateRequest(name="admin", password="secret"))
    await sick.maintenance.HashKV(maintenance_pb2.HashKVRequest(), metadata=(("token", login.token),))
