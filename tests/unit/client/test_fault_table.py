"""Each kind of call against each fault of its node: the outcome, the events for the hook, and the client's counters.

Three real nodes run in virtual time, with authentication. The client under test prefers the leader, which gets one of
these faults:

    killed           its process crashes
    frozen           its process stands still
    draining         it shuts down gracefully, and hands over its leadership
    partitioned      it is cut off from its followers, but not from the client
    unreachable      it is cut off from the client, but not from its followers
    slow             it is healthy, but every round trip of the clients takes 1.6 s
    token rejected   it is healthy, but a change of the password has invalidated the client's token
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import OutcomeUnknown, RaftkvError, Unavailable
from raftkv._pb.kv_pb2 import TxnRequest
from raftkv.client.methods import TXN
from tests.support.virtual.loop import running

ROUND_TRIP_S = 1.6


# Each function below makes one kind of call with `client`, and awaits `fault` when that call is in flight at the leader
# or about to be sent. `other` is a client of the followers. The key "k" has been put once, with the value "old".


async def put(client, other, fault):
    """Put on the session stream, where a retry is safe. Version 2 shows that the put was executed once."""
    await fault()
    await client.put("k", "new")
    assert (await other.get("k")).version == 2


async def get(client, other, fault):
    """Read one key, which also uses the session stream."""
    await fault()
    assert (await client.get("k")).text == "old"


async def unary_read(client, other, fault):
    """Read a prefix, which is a gRPC call of its own."""
    await fault()
    assert len(await client.range("k", prefix=True)) == 1


async def unary_write(client, other, fault):
    """Put without retries, and so as a gRPC call of its own outside a session."""
    await fault()
    await client.with_options(retry=None).put("k", "new")


async def one_node(client, other, fault):
    """Make a call that is addressed to the faulty node, and so cannot fail over. `fault` returns that address."""
    await client.maintenance.hash_kv(endpoint=await fault())


async def watch(client, other, fault):
    async with client.watch("k") as events:
        await fault()
        await other.put("k", "new")
        assert (await anext(aiter(events))).text == "new"


async def keepalive(client, other, fault):
    """Keep a lease alive through the fault, for more than two TTLs."""
    lease = await client.lease(15)
    # Renewals are 5 s apart. So the first has opened the stream, and the second is about to be sent.
    await asyncio.sleep(9.9)
    await fault()
    await asyncio.sleep(40)
    assert not lease.why_lost


async def lock(client, other, fault):
    """Wait for a lock through the fault, and get it after its release."""
    async with other.lock("lock", ttl=600):
        waiter = client.lock("lock", ttl=600)
        acquiring = asyncio.ensure_future(waiter.acquire())
        await asyncio.sleep(1)
        await fault()
        await asyncio.sleep(1)
        assert not acquiring.done()
    await acquiring
    assert waiter.held


# This is the gRPC method that the hook's events name for each kind of call.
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
# The expected outcomes of each call, with one column for each of `FAULTS`:
#   .  No attempt fails.
#   r  An attempt fails and is reported to the hook `attempt_failed`. A retry succeeds.
#   t  The call is repeated with a new token, which is not reported to the hook.
#   ?  The call raises OutcomeUnknown.
#   x  The call raises Unavailable.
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
    """Make each connection attempt and each round trip of the clients take `round_trip_s` longer."""
    arrival = network.arrival
    reach = network._reach

    async def reach_slowly(address):
        await asyncio.sleep(round_trip_s * (running().name == "clients"))
        await reach(address)

    monkeypatch.setattr(network, "_reach", reach_slowly)
    monkeypatch.setattr(network, "arrival", lambda *ends: arrival(*ends) + round_trip_s / 2 * ("clients" in ends))


def symbol_of(error, *, has_failed_attempt, has_retried):
    """Return the symbol of `EXPECTED` for what has happened to a call, or its error if that has no symbol."""
    if isinstance(error, OutcomeUnknown):
        return "?"
    if isinstance(error, Unavailable):
        return "x"
    if error is not None:
        return error
    if has_failed_attempt:
        return "r"
    return "t" if has_retried else "."


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("call", EXPECTED, ids=lambda call: call.__name__)
async def test_a_call_meets_a_fault(virtual, monkeypatch, call, fault):
    expected = EXPECTED[call].split()[FAULTS.index(fault)]
    members = await virtual.start(3)
    network = virtual.network
    [leader] = virtual.leaders()
    followers = [member for member in members if member is not leader]
    address = leader.config.listen_client
    async with virtual.client() as admin:
        await admin.auth.add_user("root", "secret")
        await admin.auth.add_role("root")
        await admin.auth.grant_role("root", "root")
        await admin.auth.enable()
    if fault == "slow":
        slow_down_clients(network, monkeypatch)
    events = []
    options = {"user": "root", "password": "secret", "timeout": 30}
    before = []

    async def cause_fault():
        """Note the client's counters, inject the fault, and return the leader's address."""
        before.append(client.stats())
        events.clear()
        if fault == "killed":
            # The short freeze makes sure that the request is on its way when the connection breaks.
            leader.loop.stall(0.01)
            asyncio.get_running_loop().call_later(0.005, lambda: tasks.create_task(leader.crash()))
        elif fault == "frozen":
            leader.loop.stall(100)
        elif fault == "draining":
            # With equal delays for all messages, the request always arrives during the handover.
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
        # These puts open the session, and let the client find the leader.
        for _ in range(2):
            await client.put("ready", "")
            await asyncio.sleep(5)
        outcome = None
        try:
            await call(client, other, cause_fault)
        except RaftkvError as error:
            outcome = error
        stats = client.stats()
        own_events = [event for event in events if event.method == METHODS[call]]
        retries = stats.retries - before[0].retries
        assert symbol_of(outcome, has_failed_attempt=bool(own_events), has_retried=bool(retries)) == expected, events
        assert stats.failures - before[0].failures == (0 if outcome is None else 1)
        assert stats.outcomes_unknown == (1 if expected == "?" else 0)
        if own_events:
            assert own_events[0].endpoint == address
            assert own_events[0].attempt == 1
            # An event has a delay if a retry follows, and none if the call gives up.
            assert (own_events[-1].delay_s is None) == (outcome is not None)
        if fault != "token rejected":
            assert retries == sum(event.delay_s is not None for event in events)


async def test_leaving_a_lease_waits_for_a_slow_link(virtual, monkeypatch):
    """The end of a lease's block waits for the revocation, even with a round trip of 2.5 s."""
    await virtual.start(1)
    slow_down_clients(virtual.network, monkeypatch, round_trip_s=2.5)
    async with virtual.client(timeout=60) as client:
        async with client.lease(60):
            pass
        assert not await client.leases()


async def test_a_guard_is_not_checked_by_a_node_that_is_cut_off(virtual):
    """A guarded serializable read fails at a cut-off follower, whose stale state still shows the released lock."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    follower = next(member for member in members if member is not leader)
    async with virtual.client(leader) as holder, virtual.client(follower, retry=None) as client:
        async with holder.lock("lock") as held:
            read = {"request_range": {"key": b"k", "serializable": True}}
            request = TxnRequest(success=[read], guards=[{"key": held.key, "token": held.fence}])
            # This linearizable read makes sure that the follower has applied the lock's key.
            await client.get("k")
            assert (await client.call(TXN, request)).succeeded
            for member in members:
                virtual.network.cut(member.name, follower.name, 100)
        with pytest.raises(RaftkvError):
            await client.call(TXN, request)
