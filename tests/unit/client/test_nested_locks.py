"""Locks and elections whose names extend each other, such as "a" and "a/b", are independent.

A contender for the lock "a" has the key `a/<lease id in hex>`, so the keys of the *nested* lock "a/b" lie under the
same prefix. If such a key is in the way, the SDK searches the prefix in pages of `queue_keys.PAGE_KEYS` keys.

The nodes are real, and the time is virtual. With a timeout of 0, `acquire` raises LockTimeout instead of waiting.
"""

from __future__ import annotations

import asyncio
import itertools

import pytest

from raftkv import LockLost, LockTimeout, recipes
from raftkv._pb.lock_pb2 import LockRequest
from raftkv.client.calls.context import ClientContext
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination import queue_keys
from raftkv.client.methods import LOCK, TXN
from raftkv.dashboard.lock_holders import list_locks, read_holders


async def still_waiting(awaitable):
    """Run `awaitable` as a task, check that it is still pending after 3 s, and return the task."""
    task = asyncio.ensure_future(awaitable)
    await asyncio.sleep(3)
    assert not task.done()
    return task


async def hold_many(client, names):
    """Write a holder's key for each of the locks `names`. All keys share one lease."""
    lease = (await client.grant_lease(3600)).id
    await asyncio.gather(*(client.put(f"{name}/{lease:x}", "nested", lease=lease) for name in names))


def record_pages(monkeypatch):
    """Return a live list with the number of keys in each page that a search has read."""
    sizes = []
    call = ClientContext.call

    async def recording(self, method, request, *args, **kwargs):
        response = await call(self, method, request, *args, **kwargs)
        if method is TXN and request.success[0].request_range.limit == queue_keys.PAGE_KEYS:
            sizes.append(sum(len(each.response_range.kvs) for each in response.responses))
        return response

    monkeypatch.setattr(ClientContext, "call", recording)
    return sizes


@pytest.mark.parametrize("timeout", [0, 5])
@pytest.mark.parametrize("nested", ["a/order/12", "a/12", "a/", "a//", "a//b", "a/-1", "a/7cac000000000001", "a/.b"])
async def test_each_lock_is_free_while_the_other_is_held(virtual, nested, timeout):
    await virtual.start(1)
    async with virtual.client(namespace="app/") as client:
        for first, second in (("a", nested), (nested, "a")):
            async with client.lock(first, owner="first"):
                assert await client.lock(second).holder() is None
                async with client.lock(second, owner="second", timeout=timeout):
                    assert (await client.lock(first).holder()).text == "first"
                    assert (await client.lock(second).holder()).text == "second"


@pytest.mark.parametrize("position", range(4))
async def test_waiters_take_turns_wherever_the_nested_lock_has_arrived(virtual, position):
    """Three contenders ask for "a". The lock "a/1" is taken before, between or after them, and is never released."""
    await virtual.start(3)
    async with virtual.client() as client:
        locks = [client.lock("a") for _ in range(3)]
        arrivals = [*locks[:position], client.lock("a/1"), *locks[position:]]
        tasks = []
        for lock in arrivals:
            tasks.append(asyncio.ensure_future(lock.acquire()))
            await asyncio.sleep(1)
        for holder in locks:
            assert [lock.held for lock in locks] == [lock is holder for lock in locks]
            await holder.release()
            await asyncio.sleep(1)
        await asyncio.gather(*tasks)
        assert arrivals[position].held


@pytest.mark.parametrize("timeout", [0, 0.5, 5])
async def test_a_timeout_names_the_holder_of_the_lock_itself(virtual, timeout):
    await virtual.start(1)
    async with virtual.client() as client, client.lock("a/1", owner="nested"):
        async with client.lock("a", owner="outer", timeout=5):
            waiter = await still_waiting(client.lock("a", owner="waiter").acquire())
            with pytest.raises(LockTimeout, match="held by 'outer'"):
                await client.lock("a").acquire(timeout=timeout)
        await waiter


async def test_a_refused_attempt_puts_no_key(virtual):
    """Such a key would make a free lock seem taken until it is deleted, so pollers could starve each other."""
    await virtual.start(1)
    async with virtual.client() as client, client.lock("a/1"), client.lock("a", timeout=5) as lock:
        with pytest.raises(LockTimeout):
            await client.lock("a").acquire(timeout=0)
        assert (await client.range("a/", prefix=True)).revision == lock.fence


@pytest.mark.parametrize("lease", [0x1, 0x12, 0x120, 0xF, 0x694D000000000001, 0x7FFFFFFFFFFFFFFF, -0x12])
async def test_a_holder_from_another_library_is_found_among_nested_locks(virtual, monkeypatch, lease):
    """The holder has chosen its own lease id. Pages of two keys end on either side of its key."""
    monkeypatch.setattr(queue_keys, "PAGE_KEYS", 2)
    await virtual.start(1)
    async with virtual.client() as client:
        segments = ["-12", "1", "12", "120", "f", f"{lease:x}"]
        await hold_many(client, [f"a/{segment}/{inner}" for segment, inner in itertools.product(segments, "xyz")])
        await client.grant_lease(600, id=lease)
        await client.put(f"a/{lease:x}", "foreign", lease=lease)
        with pytest.raises(LockTimeout, match="held by 'foreign'"):
            await client.lock("a").acquire(timeout=0)
        waiter = await still_waiting(client.lock("a").acquire(timeout=10))
        await client.revoke_lease(lease)
        assert (await waiter).held


async def test_a_waiter_whose_key_is_deleted_does_not_acquire(virtual):
    await virtual.start(1)
    async with virtual.client() as client, client.lock("a/1"):
        async with client.lock("a", timeout=5):
            second = client.lock("a")
            waiter = await still_waiting(second.acquire(timeout=10))
            await client.delete(second.key)
        with pytest.raises(LockLost):
            await waiter


@pytest.mark.parametrize(
    ("pattern", "pages"),
    [("a/order/{}", [1]), ("a/1/{}", [10, 1]), ("a/1{:02}", [10, 10, 10, 6])],
    ids=["no id begins like the segment", "one segment", "a segment each"],
)
async def test_the_search_reads_in_pages_and_skips_what_it_can(virtual, monkeypatch, pattern, pages):
    """35 nested locks are held. The last page also has the key of the new holder."""
    monkeypatch.setattr(queue_keys, "PAGE_KEYS", 10)
    await virtual.start(1)
    async with virtual.client() as client:
        await hold_many(client, map(pattern.format, range(35)))
        sizes = record_pages(monkeypatch)
        async with client.lock("a", timeout=5):
            assert sizes == pages


async def test_a_crowd_of_waiters_searches_one_at_a_time(virtual, monkeypatch):
    await virtual.start(1)
    async with virtual.client() as client, client.lock("a/1"):
        searches = record_pages(monkeypatch)

        async def take_turn():
            async with client.lock("a", timeout=60):
                await asyncio.sleep(1)
                return len(searches)

        assert sorted(await asyncio.gather(*(take_turn() for _ in range(5)))) == [1, 2, 3, 4, 5]


async def test_a_search_starts_again_after_a_compaction(virtual, monkeypatch):
    monkeypatch.setattr(queue_keys, "PAGE_KEYS", 2)
    await virtual.start(1)
    async with virtual.client() as client, virtual.client() as other:
        await hold_many(client, ["a/1", "a/2", "a/3"])
        call = ClientContext.call

        async def compact_before_the_second_page(self, method, request, *args, **kwargs):
            if method is TXN and request.success[0].request_range.revision:
                monkeypatch.setattr(ClientContext, "call", call)
                await other.compact((await other.put("k", "v")).revision)
            return await call(self, method, request, *args, **kwargs)

        async with client.lock("a", owner="outer", timeout=5) as lock:
            monkeypatch.setattr(ClientContext, "call", compact_before_the_second_page)
            assert (await lock.holder()).text == "outer"
            assert ClientContext.call is call


async def test_an_observer_ignores_a_nested_election(virtual, monkeypatch):
    """The nested leaders are not reported, and their changes cause no further search."""
    await virtual.start(1)
    async with virtual.client(namespace="app/") as client, client.election("api/admin").campaign("admin"):
        searches = record_pages(monkeypatch)
        election = client.election("api")
        leaders = election.observe()
        seen = await still_waiting(anext(leaders))
        async with client.election("api/1").campaign("one"):
            await asyncio.sleep(1)
        assert len(searches) == 1
        assert await election.leader() is None
        async with election.campaign("first", timeout=5):
            assert (await seen).text == "first"
            second = await still_waiting(election.campaign("second").acquire())
        assert (await asyncio.wait_for(anext(leaders), 5)).text == "second"
        assert (await second).held
        await leaders.aclose()


async def test_a_job_has_only_its_own_processes(virtual):
    await virtual.start(1)

    async def work(_):
        await asyncio.Future()

    async with virtual.client() as client, recipes.LeaderTask(client, "sync/1", work, value="nested"):
        await asyncio.sleep(1)
        async with recipes.LeaderTask(client, "sync", work, value="outer"):
            await asyncio.sleep(1)
            jobs = await recipes.Jobs(client).list()
    assert [(job.name, job.runner, job.standby) for job in jobs] == [(b"sync", "outer", ()), (b"sync/1", "nested", ())]


@pytest.mark.parametrize("count", [1, 1001])
async def test_the_dashboard_shows_the_outer_lock_as_held(virtual, count):
    """The Leases view first reads only the oldest 1,000 keys under a lock's name."""
    await virtual.start(1)
    async with virtual.client(namespace="app/") as client:
        await hold_many(client, [f"a/{number}" for number in range(count)])
        async with client.lock("a", owner="outer", timeout=5) as lock:
            outer, *nested = await list_locks(client, b"a")
            assert [(each.owner, each.holds) for each in outer.queue] == [(b"outer", True)]
            assert len(nested) == count
            assert await read_holders(client, b"a") == {f"{(await lock.holder()).lease:x}": True}


async def test_the_lock_service_waits_for_a_nested_lock_as_in_etcd(virtual):
    await virtual.start(1)
    async with virtual.client() as client:
        async with client.lock("a/b"):
            waiter = await still_waiting(client.call(LOCK, LockRequest(name=b"a"), RoutingPurpose.WRITE, timeout=30))
        await waiter
