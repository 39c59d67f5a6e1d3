"""Calls that cannot go on raise the right error, and do not take effect later.

`client` is connected to one real node in virtual time, and its calls time out after 3 s. `loop.stall` freezes the node,
which handles the waiting requests afterwards.
"""

import asyncio

import pytest

from raftkv.client import DeadlineExceeded, LeaseLost, LockLost, Unavailable
from raftkv.client.calls.key_mutex import KeyMutex


@pytest.fixture
def client(virtual):
    virtual.run(virtual.start(1))
    client = virtual.client(timeout=3)
    virtual.run(client.put("first", "v"))
    yield client
    virtual.run(client.close())


async def test_a_call_waits_for_a_key_mutex_as_long_as_the_queue_moves():
    """A waiter's timeout of 3 s restarts whenever a holder finishes. Only the one behind the 4 s holder times out."""
    mutex = KeyMutex()

    async def take(seconds):
        async with mutex.hold(3, "an update"):
            await asyncio.sleep(seconds)

    *served, last = await asyncio.gather(*map(take, (2, 2, 2, 4, 0)), return_exceptions=True)
    assert served == [None] * 4
    assert type(last) is DeadlineExceeded
    await take(0)


async def test_a_put_whose_lease_is_in_doubt_is_known_to_have_failed(client, virtual):
    """A put with a TTL first requests a lease. If that times out, the put was never sent, so its outcome is known."""
    virtual.members[0].loop.stall(10)
    with pytest.raises(Unavailable, match="no lease was granted in time"):
        await client.put("k", "v", ttl=600)
    await asyncio.sleep(20)
    assert await client.get("k") is None
    await client.put("k", "v", ttl=600)


async def test_a_watch_that_no_node_creates_in_time_is_not_created_later(client, virtual):
    virtual.members[0].loop.stall(10)
    watch = client.watch("k", start_revision=1)
    with pytest.raises(DeadlineExceeded):
        await watch.__aenter__()
    await client.put("k", "v", timeout=30)
    # The failed watch has ended, and does not report the put.
    assert await anext(watch, None) is None
    # The node has handled the late request by now, and must not keep a watch for it.
    await asyncio.sleep(5)
    assert len(virtual.members[0].node.services.watches) == 0


async def test_a_lease_that_is_revoked_during_its_grant_does_not_stay(client, virtual):
    virtual.members[0].loop.stall(0.2)
    lease = client.lease(600)
    granting = asyncio.create_task(lease.grant())
    await asyncio.sleep(0.1)
    await lease.revoke()
    with pytest.raises(LeaseLost):
        await granting
    await asyncio.sleep(5)
    assert not await client.leases()


async def test_a_waiter_whose_key_is_deleted_does_not_get_the_lock(client):
    async with client.lock("l"):
        waiting = asyncio.create_task(client.lock("l").acquire())
        await asyncio.sleep(1)
        waiters_item = max(await client.range("l/", prefix=True), key=lambda item: item.create_revision)
        await client.delete(waiters_item.key)
    with pytest.raises(LockLost):
        await waiting
    assert not await client.leases()
