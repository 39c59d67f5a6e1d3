"""Keys that only look like those of a lock's contenders, and holders whose keys are overwritten.

A contender for the lock "a" has the key `a/<lease id in hex>`, attached to that lease. The oldest key holds the lock. A
plain put of such a key detaches it from its lease, so the SDK must tell detached keys from ordinary data:

A key that was written only once is data. A key that was overwritten counts as a contender until the leader confirms, by
LeaseTimeToLive, that the lease in its name does not exist. If its first version is compacted and its id has the mark of
the SDK's locks, it counts until somebody deletes it.

The nodes are real, and the time is virtual. With a timeout of 0, `acquire` raises LockTimeout instead of waiting.
"""

from __future__ import annotations

import asyncio
import re

import pytest

from raftkv import LockLost, LockTimeout, Unavailable, recipes
from raftkv._pb.lock_pb2 import LockRequest
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import LEASE_TIME_TO_LIVE, LOCK
from raftkv.common.lock_keys import has_lock_mark, new_lock_lease_id
from raftkv.dashboard.lock_holders import list_locks
from tests.unit.client.application import count_traffic

# This is ordinary data whose name, a timestamp, looks like a lease id.
DATA = "a/20300131020000"


async def still_waiting(awaitable):
    """Run `awaitable` as a task, check that it is still pending after 3 s, and return the task."""
    task = asyncio.ensure_future(awaitable)
    await asyncio.sleep(3)
    assert not task.done()
    return task


async def listed(client):
    """Return the owner of each contender that the dashboard lists, and whether it holds its lock."""
    return [(each.owner, each.holds) for lock in await list_locks(client, b"") for each in lock.queue]


async def test_data_holds_nothing(virtual):
    """Data with names like lease ids blocks no lock, election, semaphore or read-write lock, and is not listed."""
    await virtual.start(3)
    async with virtual.client() as client:
        for key in (DATA, "a/9f86d081884c7d65", "a/00000000000000", "a/-ffffffffffffffff", "a/b/1896055200123456"):
            await client.put(key, "done")
        await client.put("a/20300131020001", "expires", ttl=600)
        assert await client.election("a").leader() is None
        for timeout in (0, 5):
            async with client.lock("a", owner="me", timeout=timeout):
                assert await listed(client) == [(b"me", True)]
        async with (
            recipes.Semaphore(client, "a", 1).permit(timeout=0),
            recipes.ReadWriteLock(client, "a").write(timeout=0),
        ):
            pass


async def test_data_between_the_holder_and_a_waiter(virtual):
    """A waiter whose predecessor in the queue is data waits for the real holder, and then gets the lock."""
    await virtual.start(3)
    async with virtual.client(namespace="app/") as client:
        async with client.lock("a"):
            await client.put(DATA, "done")
            waiter = await still_waiting(client.lock("a").acquire(timeout=10))
        assert (await waiter).held


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["later", "on the node", "by watch"])
async def test_an_overwritten_key_holds_as_long_as_its_lease_lasts(virtual, wait):
    """A holder whose key is overwritten still excludes a waiter, until its release revokes the lease.

    The waiter comes later, or already waits with the node's Lock RPC, or with a watch because of other data below the
    name.
    """
    await virtual.start(3)
    async with virtual.client() as client, virtual.client() as other:
        if wait == "by watch":
            await client.put("a/latest", "")
        async with client.lock("a") as lock:
            waiter = client.lock("a").acquire(timeout=20)
            if wait != "later":
                waiter = await still_waiting(waiter)
            await other.put(lock.key, "mine")
            assert (await listed(client))[0] == (b"mine", True)
            waiter = await still_waiting(waiter)
        assert (await waiter).held


async def test_an_overwritten_waiter_without_its_lease_does_not_acquire(virtual):
    """A waiter's key is overwritten, and so survives the revocation of its lease. The waiter still gets LockLost."""
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put(DATA, "done")
        async with client.lock("a"):
            second = client.lock("a", ttl=600)
            waiter = await still_waiting(second.acquire(timeout=10))
            lease = (await client.get(second.key)).lease
            await client.put(second.key, "")
            await client.revoke_lease(lease)
        with pytest.raises(LockLost):
            await waiter


async def test_a_key_counts_until_the_leader_answers_and_is_then_remembered(virtual, monkeypatch):
    """Data that was written twice blocks the lock while the query for its lease fails. One answer frees it for good."""
    await virtual.start(3)
    async with virtual.client() as client:
        call = ClientContext.call
        fails = True

        def failing(self, method, *args, **kwargs):
            if fails and method is LEASE_TIME_TO_LIVE:
                raise Unavailable("no answer", code="NO_ANSWER")
            return call(self, method, *args, **kwargs)

        monkeypatch.setattr(ClientContext, "call", failing)
        await client.put(DATA, "running")
        await client.put(DATA, "done")
        with pytest.raises(LockTimeout):
            await client.lock("a").acquire(timeout=0)
        waiter = await still_waiting(client.lock("a").acquire(timeout=10))
        fails = False
        await (await waiter).release()
        fails = True
        await (await client.lock("a").acquire(timeout=0)).release()


async def test_an_observer_sees_the_successor_of_an_overwritten_leader(virtual):
    await virtual.start(3)
    async with virtual.client() as client, virtual.client() as other:
        await client.put(DATA, "done")
        election = client.election("a")
        leaders = election.observe()
        seen = await still_waiting(anext(leaders))
        async with election.campaign("first") as first:
            assert (await seen).text == "first"
            await other.put(first.key, "overwritten")
            assert (await anext(leaders)).text == "overwritten"
            second = await still_waiting(election.campaign("second").acquire())
            seen = await still_waiting(anext(leaders))
        assert (await asyncio.wait_for(seen, 5)).key == (await second).key
        await leaders.aclose()


async def test_the_lock_service_waits_for_data_as_in_etcd(virtual):
    """Unlike the SDK, a raw call of the Lock service takes every key below the name for a contender."""
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put(DATA, "done")
        waiter = await still_waiting(client.call(LOCK, LockRequest(name=b"a"), RoutingPurpose.WRITE, timeout=30))
        await client.delete(DATA)
        await waiter


@pytest.mark.parametrize("timeout", [0, 20])
async def test_the_guard_of_an_overwritten_key_fails_beside_the_next_holder(virtual, timeout):
    """The next holder deletes the overwritten key of an expired holder, so that the old guard no longer passes."""
    await virtual.start(1)
    async with virtual.client(namespace="app/") as client, virtual.client() as root:
        first = await client.lock("a", ttl=3).acquire()
        guard = first.guard()
        # `lock.key` includes the namespace, so this put needs the client that has none.
        await root.put(first.key, "mine")
        # From now on nobody renews the lease, as in a paused process.
        first.hand_over()
        if not timeout:
            await asyncio.sleep(5)
            assert await client.lock("a").holder() is None
            # Merely asking for the holder has not deleted the key.
            assert await root.get(guard.key)
        async with client.lock("a", timeout=timeout):
            with pytest.raises(LockLost):
                await client.put("k", "stale", guards=[guard])


@pytest.mark.parametrize("is_compacted", [False, True])
async def test_data_that_was_written_twice_stays_and_holds_nothing(virtual, is_compacted):
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put(DATA, "running", ttl=600)
        written = await client.put(DATA, "done")
        if is_compacted:
            await client.compact(written.revision)
        async with client.lock("a", timeout=0):
            assert (await client.get(DATA)).text == "done"


async def test_keys_that_were_written_once_cost_no_query(virtual, monkeypatch):
    """Keys of version 1 count as data without a query for their lease, even with the mark and after a compaction."""
    await virtual.start(1)
    async with virtual.client() as client:
        for key in (DATA, f"a/{new_lock_lease_id():x}"):
            written = await client.put(key, "done")
        await client.compact((await client.put("later", "")).revision)
        sent = count_traffic(monkeypatch)
        async with client.lock("a", timeout=0):
            assert not sent["LeaseTimeToLive"]
        assert (await client.get(key)).mod_revision == written.revision


def test_the_ids_of_locks_have_sixteen_digits_a_mark_and_fifty_random_bits():
    ids = [new_lock_lease_id() for _ in range(200)]
    assert all(re.fullmatch(r"7ca[c-f][0-9a-f]{12}", f"{each:x}") and has_lock_mark(each) for each in ids)
    # Exactly 50 of the 64 bits take both values among the ids.
    assert sum(len({each >> bit & 1 for each in ids}) == 2 for bit in range(64)) == 50


@pytest.mark.parametrize("ttl", [None, 600])
@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_an_overwritten_key_whose_creation_is_compacted_blocks_and_is_named(virtual, caplog, kind, ttl):
    """A released holder's overwritten key blocks again once its history is compacted. Errors say how to delete it."""
    await virtual.start(1)
    async with virtual.client(namespace="app/") as client, virtual.client() as root:
        make = client.lock if kind == "lock" else lambda name: client.election(name).campaign()
        async with make("a") as first:
            key = first.key.decode()
            await root.put(key, "step 2 of 5", ttl=ttl)
        assert await client.lock("a").holder() is None
        await root.compact((await root.put("later", "")).revision)
        assert (await client.lock("a").holder()).text == "step 2 of 5"
        assert await listed(client) == [(b"step 2 of 5", True)]
        with pytest.raises(LockTimeout, match=f"`raftkv del {key}`"):
            await make("a").acquire(timeout=0)
        waiter = await still_waiting(make("a").acquire(timeout=20))
        assert [each.levelname for each in caplog.records if f"`raftkv del {key}`" in each.message] == ["ERROR"]
        await root.delete(key)
        assert (await waiter).held


async def test_a_waiter_names_the_key_of_a_holder_that_has_outlasted_the_history(virtual, caplog):
    """The holder's key is overwritten and compacted during the wait. The waiter stays blocked, and logs the remedy."""
    await virtual.start(1)
    async with virtual.client() as client, virtual.client() as other:
        async with client.lock("a") as first:
            waiter = await still_waiting(client.lock("a").acquire())
            key = first.key
            overwritten = await other.put(key, "mine")
            await client.compact(overwritten.revision)
        await still_waiting(waiter)
        assert f"`raftkv del {key.decode()}`" in caplog.text
        await client.delete(key)
        assert (await waiter).held
