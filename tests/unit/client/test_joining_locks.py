"""A client joins a lock's queue with the same request that grants the lock's lease.

The nodes and the SDK are real. The network and the clocks are simulated, so a sleep costs no real time. A contender's
key is `<name>/<lease id in hex>`, and its create revision is the lock's `fence`. A node turns the request into a
transaction with `LeaseService.build_lock_command`. If it builds none, the client sends its own, as a second call. With
a timeout of 0, `acquire` does not wait. `network.cut(a, b, seconds)` holds back all that a sends to b.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import InvalidRequest, LockLost, LockTimeout
from raftkv.common.lock_keys import IN_GRANT_BYTES_MAX
from raftkv.server.load.limits import Inflight
from raftkv.server.services.lease import LeaseService
from raftkv.state.transactions import txn


async def warm_up(client):
    """Open the session and find the leader."""
    for _ in range(2):
        await client.put("ready", "v")
        await asyncio.sleep(1)


@pytest.mark.parametrize("timeout", [None, 0])
async def test_it_takes_one_request_and_the_fast_path(virtual, monkeypatch, timeout):
    """A free lock costs one call, and the state machine needs no general transaction code for it."""
    await virtual.start(3)
    # Any use of the general code for transactions would now crash the node.
    monkeypatch.setattr(txn, "apply_txn", None)
    async with virtual.client() as client:
        await warm_up(client)
        before = client.stats().calls
        async with client.lock("a", owner="me", timeout=timeout) as lock:
            assert client.stats().calls == before + 1
            holder = await lock.holder()
            assert holder.key == lock.key
            assert holder.value == b"me"
            assert holder.create_revision == lock.fence
            assert holder.key == b"a/%x" % holder.lease
        assert await lock.holder() is None


async def test_a_lock_that_is_held_is_joined_or_refused_in_one_request(virtual):
    await virtual.start(3)
    async with virtual.client() as client, client.lock("a", owner="first") as lock:
        before = client.stats().calls
        with pytest.raises(LockTimeout, match="held by 'first'"):
            await client.lock("a").acquire(timeout=0)
        assert client.stats().calls == before + 1
        assert len(await client.range("a/", prefix=True)) == 1
        waiter = asyncio.ensure_future(client.lock("a").acquire())
        # These two iterations of the event loop let the waiter send its first request.
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        # The release follows the waiter's first request, and is followed by that of a later caller.
        _, later = await asyncio.gather(lock.release(), client.lock("a").acquire(timeout=0), return_exceptions=True)
        assert isinstance(later, LockTimeout)
        assert (await waiter).held


async def test_of_a_burst_only_the_first_asks_whether_the_lock_is_free(virtual, monkeypatch):
    """Five simultaneous contenders all get the lock in turn, without the state machine's general code for comparisons.

    The first one's check for a free lock takes the fast path. The node lets the others join without that check, because
    it has a request for the same lock in flight.
    """
    await virtual.start(3)
    # Any use of the general code for comparisons would now crash the node.
    monkeypatch.setattr(txn, "_evaluate_compare", None)
    async with virtual.client() as client:
        await warm_up(client)

        async def take():
            async with client.lock("a") as lock:
                assert (await lock.holder()).create_revision == lock.fence
                return lock.fence

        assert len(set(await asyncio.gather(*(take() for _ in range(5))))) == 5


@pytest.mark.parametrize("timeout", [None, 0])
async def test_a_lock_that_was_expected_to_be_held_is_acquired_if_it_is_free(virtual, monkeypatch, timeout):
    """A request that joins the queue without checking for a free lock still acquires a free lock in one call."""
    await virtual.start()
    build = LeaseService.build_lock_command
    # Building the command twice makes the node believe that another request for this lock is in flight.
    monkeypatch.setattr(LeaseService, "build_lock_command", lambda self, raw: build(self, raw) and build(self, raw))
    async with virtual.client() as client:
        await warm_up(client)
        before = client.stats().calls
        async with client.lock("a", timeout=timeout) as lock:
            assert client.stats().calls == before + 1
            assert (await lock.holder()).create_revision == lock.fence


@pytest.mark.parametrize("is_older", [False, True], ids=["today's node", "a node that ignores the lock"])
async def test_waiters_keep_their_order(virtual, monkeypatch, is_older):
    await virtual.start(3)
    if is_older:
        monkeypatch.setattr(LeaseService, "build_lock_command", lambda self, raw: None)
    turns = []
    async with virtual.client() as client, asyncio.TaskGroup() as group:

        async def take(number):
            async with client.lock("a") as lock:
                turns.append((number, lock.fence))

        async with client.lock("a") as first:
            turns.append((0, first.fence))
            with pytest.raises(LockTimeout):
                await client.lock("a").acquire(timeout=0)
            for number in (1, 2, 3):
                group.create_task(take(number))
                await asyncio.sleep(0.5)
            assert len(turns) == 1
    numbers, fences = zip(*turns, strict=True)
    assert numbers == (0, 1, 2, 3)
    assert list(fences) == sorted(set(fences))


@pytest.mark.parametrize("timeout", [None, 0])
async def test_a_lost_response_leaves_one_key_with_the_token(virtual, timeout):
    """The leader's response is held back, so the client retries elsewhere. The queue gets one key, written once."""
    await virtual.start(3)
    [leader] = virtual.leaders()
    async with virtual.client() as client:
        await warm_up(client)
        virtual.network.cut(leader.name, "clients", 5)
        async with client.lock("a", timeout=timeout) as lock:
            assert client.stats().retries
            [key] = await client.range("a/", prefix=True)
            assert key.key == lock.key
            assert key.create_revision == lock.fence
            assert key.version == 1


async def test_a_retry_after_the_lease_has_expired_does_not_hold_the_lock(virtual):
    """The response arrives after 8 s, and says that the lock was granted. But its lease of 2 s has expired by then."""
    await virtual.start(3)
    [leader] = virtual.leaders()
    async with virtual.client(leader, timeout=60) as client:
        await warm_up(client)
        for member in ("n1", "n2", "n3"):
            virtual.network.cut(member, "clients", 8)
        with pytest.raises(LockLost):
            await client.lock("a", ttl=2).acquire()
        assert not await client.range("a/", prefix=True)


async def test_a_name_beyond_the_limit_is_refused_and_stores_nothing(virtual):
    await virtual.start(max_key_bytes=64)
    async with virtual.client() as client:
        # The name fits into 64 bytes, but the key with the lease's id does not.
        with pytest.raises(InvalidRequest, match="64"):
            await client.lock("n" * 60).acquire()
        assert not await client.range("n", prefix=True)


@pytest.mark.parametrize(
    ("length", "settings"),
    [
        (IN_GRANT_BYTES_MAX, {}),
        (IN_GRANT_BYTES_MAX + 1, {}),
        (200_000, {}),
        # The SDK's own transaction repeats the name, and would be too large for this node.
        (900, {"max_request_bytes": 1024}),
    ],
)
async def test_a_long_name_is_locked_in_turn(virtual, length, settings):
    """A lock works whether its name fits into the lease's request (`IN_GRANT_BYTES_MAX`) or needs a second request."""
    await virtual.start(3, **settings)
    name = "n" * length
    async with virtual.client() as client:
        async with client.lock(name, owner="") as first:
            waiter = asyncio.ensure_future(client.lock(name, owner="").acquire())
            await asyncio.sleep(1)
            assert not waiter.done()
            fence = first.fence
        assert (await waiter).fence > fence


async def test_a_node_without_room_for_its_transaction_leaves_the_joining_to_the_client(virtual, monkeypatch):
    """At its limit on bytes in flight, the node grants only the lease, and the client joins with a second call."""
    await virtual.start()
    monkeypatch.setattr(Inflight, "try_to_add_bytes", lambda self, size: False)
    async with virtual.client() as client:
        await warm_up(client)
        before = client.stats().calls
        async with client.lock("a") as lock:
            assert client.stats().calls == before + 2
            assert (await lock.holder()).create_revision == lock.fence
