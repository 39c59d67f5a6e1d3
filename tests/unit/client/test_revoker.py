"""A living client finishes the cleanups that an outage has interrupted. The tests run in virtual time.

The client's `Revoker` retries failed revocations in the background. The leases last an hour, so one that is gone was
revoked. `virtual` has real nodes, which `loop.stall` freezes. A test with `server` runs on a real node and on a fake
etcd, whose script can hold up (`holding`) or refuse (`failing`) requests by name. Its `client` has a time limit of 3 s.
"""

from __future__ import annotations

import asyncio
import contextlib

import grpc
import pytest

from raftkv import LeaseNotFound, OutcomeUnknown, RaftkvError, Unavailable
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination import revoker
from raftkv.client.methods import LEASE_GRANT
from raftkv.integrations import etcd3
from raftkv.recipes import DoubleBarrier, Queue, ReadWriteLock, Registry, Semaphore
from tests.support.waiting import until
from tests.unit.client.fake_cluster import failing, holding

TTL_S = 3600
HOLDS = {
    "lock": lambda client: client.lock("x", ttl=TTL_S),
    "election": lambda client: client.election("x", ttl=TTL_S).campaign("me"),
    "lease": lambda client: client.lease(TTL_S),
    "semaphore": lambda client: Semaphore(client, "x", 1, TTL_S).permit(),
    "read-write lock": lambda client: ReadWriteLock(client, "x", TTL_S).write(),
    "double barrier": lambda client: DoubleBarrier(client, "x", 1, TTL_S),
    "claim": lambda client: Queue(client, "q").take(ttl=TTL_S),
    "registration": lambda client: Registry(client, "x").register("web", "127.0.0.1:80", ttl=TTL_S),
}


def pending(client):
    return client._context.pool.shared(revoker.Revoker)._pending


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["fails to enter", "is cancelled", "fails to leave"])
@pytest.mark.parametrize("kind", HOLDS)
async def test_nothing_stays_held_after_a_stall(virtual, kind, ending):
    """The node freezes for 30 s, before the block is entered or inside it. No lease may be left afterwards."""
    (member,) = await virtual.start(1)
    async with virtual.client(timeout=1) as client:
        await Queue(client, "q").put("item")
        if ending != "fails to leave":
            member.loop.stall(30)
        with contextlib.suppress(RaftkvError, TimeoutError):
            async with asyncio.timeout(0.1 if ending == "is cancelled" else 15), HOLDS[kind](client):
                assert ending == "fails to leave"
                member.loop.stall(30)
        await asyncio.sleep(45)
        assert await client.leases() == ()


async def test_an_outage_that_is_longer_than_the_ttl_does_not_end_the_retries(virtual):
    """A restarted node gives the lease its full 30 s again, so only a revocation can have removed it after 15 s."""
    (member,) = await virtual.start(1)
    async with virtual.client(timeout=1) as client:
        lock = await client.lock("x", ttl=30).acquire()
        await member.crash()
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await lock.release()
        await asyncio.sleep(100)
        member.start()
        await asyncio.sleep(15)
        assert await lock.holder() is None
        assert not pending(client)


async def test_a_grant_that_is_executed_after_the_cleanup_is_revoked_too(virtual, monkeypatch):
    """The request that joins a lock is delayed until its caller has given up. Another client then delivers it.

    The first client must find that late lease and revoke it, so that the lock becomes free.
    """
    await virtual.start(1)
    async with virtual.client(retry=None) as client, virtual.client() as other:
        await client.put("k", "v")
        call = type(client._context).call
        delayed = []

        async def lose_grant(context, method, request, *arguments):
            if method is not LEASE_GRANT or delayed:
                return await call(context, method, request, *arguments)
            delayed.append(request)
            return await asyncio.Event().wait()

        monkeypatch.setattr(type(client._context), "call", lose_grant)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.lock("x", ttl=TTL_S).acquire(), 1)
        await asyncio.sleep(10)
        assert (await other.call(LEASE_GRANT, delayed[0], RoutingPurpose.WRITE)).fence
        async with other.lock("x", timeout=30):
            # The lock can pass on before the response to the revocation has arrived.
            await asyncio.sleep(1)
            assert not pending(client)


async def test_the_checks_for_a_late_grant_end_with_the_ttl(virtual):
    """The lease of a doubtful grant never appears. The revoker looks for it a few times within its TTL of 60 s."""
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("k", "v")
        sent = []

        async def send():
            sent.append(asyncio.get_running_loop().time())
            raise LeaseNotFound("no such lease")

        client._context.pool.shared(revoker.Revoker).revoke(send, 60, is_grant_in_doubt=True)
        await asyncio.sleep(200)
        assert len(sent) < 10
        assert 60 <= sent[-1] - sent[0] < 62


async def test_a_second_grant_of_the_same_object_is_not_revoked(client, server):
    """The first grant times out, and is revoked in the background. That cleanup must spare the second grant."""
    server.script = holding(asyncio.Event(), "LeaseGrant", "LeaseRevoke")
    lease = client.lease(TTL_S)
    with pytest.raises(OutcomeUnknown):
        await lease.grant()
    server.script = None
    await lease.grant()
    await asyncio.sleep(20)
    assert list(server.leases) == [lease.id]


async def test_an_id_that_a_caller_has_chosen_can_be_used_again(client, server):
    """A revocation of a chosen ID is not retried for long, because it could hit a later lease with that ID."""
    await client.grant_lease(TTL_S, id=42)
    lease = await client.keep_alive(42)
    server.script = failing(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader", only="LeaseRevoke")
    with pytest.raises(Unavailable):
        await lease.revoke()
    await asyncio.sleep(15)
    await server.revoke(42)
    server.script = None
    await client.grant_lease(TTL_S, id=42)
    await asyncio.sleep(15)
    assert 42 in server.leases


async def test_the_retries_are_bounded_and_end_with_a_last_attempt_at_close(client, server, monkeypatch):
    """Of 60 failed revocations, the client keeps the 50 with the longest TTLs, and retries less than once a second."""
    monkeypatch.setattr(revoker, "PENDING_MAX", 50)
    leases = [await client.lease(TTL_S + number) for number in range(60)]
    server.script = failing(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader", only="LeaseRevoke")
    for lease in leases:
        lease.abandon()
    await asyncio.sleep(15)
    before = client.stats().calls
    await asyncio.sleep(30)
    assert client.stats().calls - before < 30
    server.script = None
    await client.close()
    assert set(server.leases) == {lease.id for lease in leases[:10]}


async def test_the_item_of_an_interrupted_get_is_put_back_after_an_outage(virtual):
    """`_put_back` is what a queue calls if the caller of `get` was interrupted before it got the item."""
    (member,) = await virtual.start(1)
    async with virtual.client(timeout=1) as client:
        queue = Queue(client, "q")
        await queue.put("item")
        item = await queue.get()
        await member.crash()
        await asyncio.sleep(1)
        queue._put_back(item)
        await asyncio.sleep(10)
        member.start()
        await asyncio.sleep(15)
        assert await queue.get(timeout=0) == item


def test_a_failed_acquire_of_the_etcd3_adapter_is_cleaned_up(threaded_etcd):
    """The fake etcd grants the lease, and then refuses both the lock's transaction and the first revocations."""

    async def refuse(name, request, context):
        if name in ("Txn", "LeaseRevoke"):
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")

    with etcd3.client(threaded_etcd.endpoint) as client:
        threaded_etcd.script = refuse
        with pytest.raises(grpc.RpcError):
            client.lock("x", ttl=TTL_S).acquire()
        assert threaded_etcd.leases
        threaded_etcd.script = None
        until(lambda: not threaded_etcd.leases)
