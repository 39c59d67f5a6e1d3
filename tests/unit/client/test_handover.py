"""What it costs to hand a lock or a permit to the next waiter, and that the savings delay or reorder nobody.

The nodes and the SDK are real. The network and the clocks are simulated. `log.last` counts a node's log entries, each
of which takes one commit. `client.stats().calls` counts a client's requests, apart from those that wait for a lock.
"""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftkv import LockLost, LockTimeout
from raftkv.recipes import Bulkhead, Semaphore
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition
from raftkv.server.services import lock_queue
from raftkv.server.services.lock_queue import LockQueue


async def connected(stack, virtual, count, *members, **options):
    """Return `count` clients that have opened their sessions and found the leader."""
    clients = [await stack.enter_async_context(virtual.client(*members, **options)) for _ in range(count)]
    for _ in range(2):
        await asyncio.gather(*(client.put("ready", "v") for client in clients))
        await asyncio.sleep(1)
    return clients


async def queue_up(locks):
    """Start to acquire each lock, one after the other, and return the tasks."""
    tasks = []
    for lock in locks:
        tasks.append(asyncio.ensure_future(lock.acquire()))
        await asyncio.sleep(0.05)
    return tasks


async def end(tasks):
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


# Locks.


async def test_a_busy_lock_takes_one_commit_for_each_holder(virtual):
    """The former holder's request to join again shares the entry of the next holder's release."""
    await virtual.start(3)
    log, fences = virtual.leaders()[0].node.raft.log, []

    async def take_turns(client):
        for _ in range(10):
            async with client.lock("busy", ttl=600) as lock:
                fences.append(lock.fence)
                # The release thus arrives after the former holder's request.
                await asyncio.sleep(0.001)

    async with contextlib.AsyncExitStack() as stack:
        clients = await connected(stack, virtual, 8)
        before = log.last
        await asyncio.gather(*map(take_turns, clients))
        assert log.last - before < 1.5 * 80
    assert fences == sorted(fences)


async def test_joining_a_busy_lock_needs_no_other_write(virtual):
    """A request to join waits for another command only briefly, and a caller with a short timeout does not wait."""
    await virtual.start(3)
    async with contextlib.AsyncExitStack() as stack:
        (client,) = await connected(stack, virtual, 1)
        tasks = await queue_up(client.lock("busy", owner="first", ttl=600) for _ in range(3))
        assert len(await client.range("busy/", prefix=True)) == 3
        for timeout in [0, 0.008] * 10:
            with pytest.raises(LockTimeout, match="held by 'first'"):
                await client.lock("busy").acquire(timeout=timeout)
            await asyncio.sleep(0.013)
        await end(tasks)


# Permits.


@pytest.mark.parametrize("node", ["leader", "follower", "all"])
async def test_the_next_waiter_gets_the_permit_of_any_holder(virtual, node):
    """Permits go to the waiters in their order, whichever holder leaves and at whichever nodes the waiters wait."""
    members = await virtual.start(3)
    (leader,) = virtual.leaders()
    nodes = {"leader": [leader], "follower": [each for each in members if each is not leader][:1], "all": members}[node]
    async with contextlib.AsyncExitStack() as stack:
        clients = [(await connected(stack, virtual, 1, each))[0] for each in nodes]
        permits = [Semaphore(clients[i % len(clients)], "db", 3, ttl=600).permit() for i in range(9)]
        tasks = await queue_up(permits)

        async def holders_after_release_of(*numbers):
            await asyncio.gather(*(permits[number].release() for number in numbers))
            await asyncio.sleep(0.1)
            return [number for number, permit in enumerate(permits) if permit.held]

        assert await holders_after_release_of() == [0, 1, 2]
        assert await holders_after_release_of(1) == [0, 2, 3]
        assert await holders_after_release_of(3) == [0, 2, 4]
        # A waiter that gives up frees no permit.
        tasks[5].cancel()
        assert await holders_after_release_of() == [0, 2, 4]
        assert await holders_after_release_of(0, 2, 4) == [6, 7, 8]
        await end(tasks)


@pytest.mark.parametrize("kind", ["semaphore", "bulkhead"])
async def test_handing_over_a_permit_takes_only_the_release(virtual, monkeypatch, kind):
    """No waiter sends a request or writes, and the node's work does not grow with the number of waiters."""
    await virtual.start(3)
    log, reads, read_local = virtual.leaders()[0].node.raft.log, [], LockQueue._read_local
    monkeypatch.setattr(LockQueue, "_read_local", lambda self, request: reads.append(1) or read_local(self, request))
    async with contextlib.AsyncExitStack() as stack:
        (client,) = await connected(stack, virtual, 1, namespace="app/")
        semaphore = Semaphore(client, "db", 4, ttl=600)
        bulkheads = [Bulkhead(client, "db", 4, service=f"s{i}", share=1, ttl=600) for i in range(30)]
        permits = [(semaphore if kind == "semaphore" else bulkheads[i]).permit() for i in range(30)]
        tasks = await queue_up(permits)
        await asyncio.sleep(3)
        reads.clear()
        entries, calls = log.last, client.stats().calls

        await permits[2].release()
        await asyncio.sleep(0.1)

        assert permits[4].held
        assert log.last == entries + 1
        assert client.stats().calls == calls + 1
        assert len(reads) == 3
        await end(tasks)


async def test_a_waiter_that_watches_moves_up_behind_one_that_waits_on_a_node(virtual, monkeypatch):
    """Clients of 0.11.0 watch the waiter ahead of them, and rely on it to write its key when it takes a permit."""
    await virtual.start(1)
    async with contextlib.AsyncExitStack() as stack:
        client, watching = await connected(stack, virtual, 2)
        wait_on_server = RecipeAcquisition.wait_on_server

        async def wait_unless_watching(self, *arguments):
            return self._client is not watching and await wait_on_server(self, *arguments)

        monkeypatch.setattr(RecipeAcquisition, "wait_on_server", wait_unless_watching)
        permits = [Semaphore(each, "db", 2).permit() for each in (client, client, client, watching, client)]
        tasks = await queue_up(permits)
        for leaving, holders in [(0, [1, 2]), (1, [2, 3]), (2, [3, 4])]:
            await permits[leaving].release()
            await asyncio.sleep(0.1)
            assert [number for number, permit in enumerate(permits) if permit.held] == holders
        await end(tasks)


async def test_a_waiter_with_more_permits_is_not_held_up_by_one_with_fewer(virtual):
    await virtual.start(1)
    async with contextlib.AsyncExitStack() as stack:
        (client,) = await connected(stack, virtual, 1)
        permits = [Semaphore(client, "db", count, allow_change=True).permit() for count in (3, 3, 3, 1, 4)]
        tasks = await queue_up(permits)
        await permits[0].release()
        await asyncio.sleep(0.1)
        assert [permit.held for permit in permits] == [False, True, True, False, True]
        await end(tasks)


async def test_a_waiter_for_a_permit_fails_when_its_key_is_deleted(virtual):
    await virtual.start(1)
    async with contextlib.AsyncExitStack() as stack:
        client, operator = await connected(stack, virtual, 2)
        tasks = await queue_up(Semaphore(client, "db", 1, ttl=600).permit() for _ in range(4))
        places = await operator.range("db/.semaphore/place/", prefix=True, sort="create")
        await operator.delete(places.items[2].key)
        await asyncio.sleep(0.1)
        assert [task.done() for task in tasks] == [True, False, True, False]
        assert isinstance(tasks[2].exception(), LockLost)
        await end(tasks)


async def test_waiters_for_permits_keep_their_order_when_their_node_dies(virtual):
    await virtual.start(3)
    async with contextlib.AsyncExitStack() as stack:
        (client,) = await connected(stack, virtual, 1)
        permits = [Semaphore(client, "db", 2).permit() for _ in range(5)]
        tasks = await queue_up(permits)
        await virtual.leaders()[0].crash()
        await permits[1].release()
        await asyncio.sleep(2)
        assert [permit.held for permit in permits] == [True, False, True, False, False]
        await end(tasks)


@pytest.mark.parametrize("kind", ["lock", "permit"])
async def test_more_waiters_than_the_nodes_allow_are_all_served_in_order(virtual, monkeypatch, kind):
    """A waiter that finds no room uses a watch. Otherwise later waiters could take all the room and wait for it."""
    monkeypatch.setattr(lock_queue, "WAITERS_MAX", 2)
    await virtual.start(3)
    served = []

    async def take_turn(lock):
        async with lock:
            served.append(lock)

    async with contextlib.AsyncExitStack() as stack:
        clients = await connected(stack, virtual, 40)
        first, *locks = (each.lock("db") if kind == "lock" else Semaphore(each, "db", 1).permit() for each in clients)
        async with asyncio.timeout(3), asyncio.TaskGroup() as tasks, first:
            for lock in locks:
                tasks.create_task(take_turn(lock))
                await asyncio.sleep(0.05)
    assert served == locks
