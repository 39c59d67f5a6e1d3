"""A program gives a lock up while another of its tasks is still acquiring it.

`release` revokes the lock's lease and waits for that, and `abandon` does so in the background. `client` is connected to
one real node in virtual time. `LOCKS` makes each kind of lock on the name "x": a lock, a leadership, a semaphore's
permit, a bulkhead's permit, and the write and read sides of a read-write lock.
"""

import asyncio

import pytest

from raftkv import LeaseLost, LockLost, LockState
from raftkv.recipes import Queue
from tests.unit.client.lock_kinds import LOCKS


@pytest.fixture
def client(virtual):
    virtual.run(virtual.start(1))
    client = virtual.client(timeout=3)
    yield client
    virtual.run(client.close())


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize("iterations", [1, 2, 3])
@pytest.mark.parametrize("how", ["abandon", "release"])
async def test_a_lock_that_is_given_up_as_its_wait_begins_is_not_acquired(client, kind, iterations, how):
    """A free lock is given up a few iterations of the event loop into `acquire`, which fails and leaves no lease."""
    lock = LOCKS[kind](client)
    acquiring = asyncio.create_task(lock.acquire())
    for _ in range(iterations):
        await asyncio.sleep(0)
    assert lock.state is LockState.WAITING
    if how == "abandon":
        lock.abandon()
    else:
        await lock.release()
    with pytest.raises((LockLost, LeaseLost), match="it was revoked"):
        await acquiring
    await asyncio.sleep(5)
    assert lock.state is LockState.IDLE
    assert not await client.leases()


async def test_a_claim_can_be_released_while_it_waits_for_an_item(client):
    claim = Queue(client, "jobs").take(ttl=60)
    acquiring = asyncio.create_task(claim.acquire())
    await asyncio.sleep(1)
    await claim.release()
    with pytest.raises(LockLost, match="it was revoked"):
        await acquiring
    await asyncio.sleep(5)
    assert not await client.leases()


async def test_a_claim_that_is_released_as_its_item_arrives_is_not_acquired(client):
    """The cluster has assigned the item, but `acquire` has not returned. The item is available again without delay."""
    queue = Queue(client, "jobs", retry_delay=100)
    claim = queue.take(ttl=60)
    acquiring = asyncio.create_task(claim.acquire())
    await asyncio.sleep(1)
    putting = asyncio.create_task(queue.put("item"))
    while not claim._acquisition.fence:  # noqa: ASYNC110 - no event marks this moment
        await asyncio.sleep(0.00001)
    assert claim.state is LockState.WAITING
    await claim.release()
    with pytest.raises(LockLost):
        await acquiring
    await putting
    assert (await queue.get(timeout=5)).value == b"item"


@pytest.mark.parametrize("kind", ["lock", "leadership", "permit", "write"])
async def test_a_lock_can_be_acquired_again_right_after_its_wait_was_abandoned(client, kind):
    holder = await LOCKS[kind](client).acquire()
    lock = LOCKS[kind](client)
    first_wait = asyncio.create_task(lock.acquire())
    await asyncio.sleep(1)
    asyncio.get_running_loop().call_later(1, holder.abandon)
    lock.abandon()
    await lock.acquire()
    assert lock.state is LockState.HELD
    await lock.release()
    with pytest.raises(LockLost):
        await first_wait
    assert not await client.leases()
