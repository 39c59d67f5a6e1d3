"""Each kind of call against each fault of its node: outcome, hooks and counters. Real nodes, virtual time."""

from __future__ import annotations

import asyncio

import pytest

from raftkv import OutcomeUnknown, RaftkvError, Unavailable
from raftkv._pb.kv_pb2 import TxnRequest
from raftkv.client.methods import TXN
from tests.support.virtual.loop import running

ROUND_TRIP_S = 1.6


# Each call is in flight at the leader, or about to be sent there, when it awaits `fault`.


async def put(client, other, fault):
    await fault()
    await client.put("k", "new")
    assert (await other.get("k")).version == 2


async def get(client, other, fault):
    await fault()
    assert (await client.get("k")).text == "old"


async def unary_read(client, other, fault):
    await fault()
    assert len(await client.range("k", prefix=True)) == 1


async def unary_write(client, other, fault):
    await fault()
    await client.with_options(retry=None).put("k", "new")


async def one_node(client, other, fault):
    await client.maintenance.hash_kv(endpoint=await fault())


async def watch(client, other, fault):
    async with client.watch("k") as events:
        await fault()
        await other.put("k", "new")
        assert (await anext(aiter(events))).text == "new"


async def keepalive(client, other, fault):
    lease = await client.lease(15)
    await asyncio.sleep(9.9)  # the first renewal has opened the stream
    await fault()
    await asyncio.sleep(40)
    assert not lease.why_lost


async def lock(client, other, fault):
    async with other.lock("lock", ttl=600):
        acquiring = asyncio.ensure_future((waiter := client.lock("lock", ttl=600)).acquire())
        await asyncio.sleep(1)
        await fault()
        await asyncio.sleep(1)
        assert not acquiring.done()
    await acquiring
    assert waiter.held


METHODS = {
    put: "Put",
    get: "Range",
    unary_read: "Range",
    unary_write: "Put",
    one_node: "HashKV",
    watch: "Watch",
    keepalive: "LeaseKeepAlive",
    lock: "Lock",
}
FAULTS = ("killed", "frozen", "draining", "partitioned", "unreachable", "slow", "token rejected")
# ".": no attempt fails. "r": is retried, with a hook, and succeeds. "t": is retried with a new token, without a hook.
# "?": raises OutcomeUnknown. "x": raises Unavailable.
EXPECTED = {
    put: "r r r r r . t",
    get: "r r . r r . t",
    unary_read: "r r . r r . t",
    unary_write: "? ? x ? ? . t",
    one_node: "x x . . x . t",
    watch: "r r . r r . t",
    keepalive: "r r r r r . t",
    lock: "r r r r r . t",
}


def slow_down_clients(network, monkeypatch, round_trip_s=ROUND_TRIP_S):
    arrival, reach = network.arrival, network._reach

    async def reach_slowly(address):
        await asyncio.sleep(round_trip_s * (running().name == "clients"))
        await reach(address)

    monkeypatch.setattr(network, "_reach", reach_slowly)
    monkeypatch.setattr(network, "arrival", lambda *ends: arrival(*ends) + round_trip_s / 2 * ("clients" in ends))


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("call", EXPECTED, ids=lambda call: call.__name__)
async def test_a_call_meets_a_fault(virtual, monkeypatch, call, fault):
    expected = EXPECTED[call].split()[FAULTS.index(fault)]
    members, network = await virtual.start(3), virtual.network
    [leader] = virtual.leaders()
    followers, address = [member for member in members if member is not leader], leader.config.listen_client
    async with virtual.client() as admin:
        await admin.auth.add_user("root", "secret")
        await admin.auth.add_role("root")
        await admin.auth.grant_role("root", "root")
        await admin.auth.enable()
    if fault == "slow":
        slow_down_clients(network, monkeypatch)
    events, options, before = [], {"user": "root", "password": "secret", "timeout": 30}, []

    async def cause_fault():
        before.append(client.stats())
        events.clear()
        if fault == "killed":
            leader.loop.stall(0.01)  # so the request is on its way when the connection breaks
            asyncio.get_running_loop().call_later(0.005, lambda: tasks.create_task(leader.crash()))
        elif fault == "frozen":
            leader.loop.stall(100)
        elif fault == "draining":  # with equal delays, the request always arrives during the handover
            monkeypatch.setattr(network, "arrival", lambda *_: virtual.scheduler.now + network.delay_s / 2)
            tasks.create_task(leader.stop())
        elif fault in ("partitioned", "unreachable"):
            for name in [each.name for each in followers] if fault == "partitioned" else ["clients"]:
                network.cut(leader.name, name, 100)
                network.cut(name, leader.name, 100)
        elif fault == "token rejected":
            await other.auth.change_password("root", "secret")
        return address

    async with (
        virtual.client(routing="leader", event_hooks={"attempt_failed": events.append}, **options) as client,
        virtual.client(*followers, **options) as other,
        asyncio.TaskGroup() as tasks,
    ):
        await other.put("k", "old")
        for _ in range(2):  # opens the session, and finds the leader
            await client.put("ready", "")
            await asyncio.sleep(5)
        outcome = None
        try:
            await call(client, other, cause_fault)
        except RaftkvError as error:
            outcome = error
        stats, own = client.stats(), [event for event in events if event.method == METHODS[call]]
        retries = stats.retries - before[0].retries
        seen = "?" if isinstance(outcome, OutcomeUnknown) else "x" if isinstance(outcome, Unavailable) else outcome
        assert (seen or ("r" if own else "t" if retries else ".")) == expected, events
        assert stats.failures - before[0].failures == (outcome is not None)
        assert stats.outcomes_unknown == (expected == "?")
        if own:
            assert (own[0].endpoint, own[0].attempt) == (address, 1)
            assert (own[-1].delay_s is None) == (outcome is not None)
        if fault != "token rejected":
            assert retries == sum(event.delay_s is not None for event in events)


async def test_leaving_a_lease_waits_for_a_slow_link(virtual, monkeypatch):
    await virtual.start(1)
    slow_down_clients(virtual.network, monkeypatch, round_trip_s=2.5)
    async with virtual.client(timeout=60) as client:
        async with client.lease(60):
            pass
        assert not await client.leases()


async def test_a_guard_is_not_checked_by_a_node_that_is_cut_off(virtual):
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    follower = next(member for member in members if member is not leader)
    async with virtual.client(leader) as holder, virtual.client(follower, retry=None) as client:
        async with holder.lock("lock") as held:
            read = {"request_range": {"key": b"k", "serializable": True}}
            request = TxnRequest(success=[read], guards=[held.guard().to_pb()])
            await client.get("k")
            assert (await client.call(TXN, request)).succeeded
            for member in members:
                virtual.network.cut(member.name, follower.name, 100)
        with pytest.raises(RaftkvError):
            await client.call(TXN, request)
