"""`close(grace_s=...)` lets the calls in flight finish, and waits for nothing else.

The nodes and the SDK are real. The network and the clocks are simulated, so a sleep costs no real time. A test fails
after an hour of that time, so a `close` with `ENDLESS_S` must not wait for its grace period to run out.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import pytest

from raftkv.client import AsyncClient, Closed, LockLost, Retry
from raftkv.recipes import Counter, Queue, Semaphore
from tests.support.virtual.cluster import Cluster

NODES = ["n1", "n2", "n3"]
# A close that waited for this long would exceed the time limit of a virtual test.
ENDLESS_S = 1_000_000


def interrupt_network(virtual: Cluster, seconds: float) -> None:
    """Lose all packets between the clients and the nodes for a while, which keeps calls in flight."""
    virtual.network.drop(["clients"], NODES)
    asyncio.get_running_loop().call_later(seconds, virtual.network.dropped.clear)


async def read_snapshot(client: AsyncClient) -> list[bytes]:
    return [chunk async for chunk in client.maintenance.snapshot()]


CALLS: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "put": lambda client: client.put("key", "new"),
    "get": lambda client: client.get("key"),
    "stale get": lambda client: client.get("key", serializable=True),
    "range": lambda client: client.range("key", prefix=True),
    "status": lambda client: client.cluster.status(),
    # The following calls make several requests.
    "put with ttl": lambda client: client.put("key", "new", ttl=60),
    "update": lambda client: client.update("key", lambda _: "new"),
    "get_many": lambda client: client.get_many(f"key{number}" for number in range(300)),
    "history": lambda client: client.history("key"),
    "queue put": lambda client: Queue(client, "mails").put("ada"),
    "delayed queue put": lambda client: Queue(client, "mails").put("ada", delay=60),
    "counter add": lambda client: Counter(client, "stock").add(1),
}


@pytest.mark.parametrize("retry", [Retry(), None], ids=["session stream", "unary"])
@pytest.mark.parametrize("name", CALLS)
async def test_a_call_in_flight_finishes(virtual: Cluster, name: str, retry: Retry | None) -> None:
    await virtual.start(3)
    client = virtual.client(retry=retry)
    await client.put("key", "old")
    await client.put("key", "older")
    interrupt_network(virtual, 0.1)
    call = asyncio.ensure_future(CALLS[name](client))

    await client.close(grace_s=ENDLESS_S)

    assert call.result()


async def test_the_first_call_of_a_client_finishes(virtual: Cluster) -> None:
    """The put's task has not even begun when `close` is called, and the client has no connection yet."""
    await virtual.start(3)
    client = virtual.client()
    put = asyncio.create_task(client.put("key", "new"))

    await client.close(grace_s=ENDLESS_S)

    assert put.result().revision > 0


@pytest.mark.parametrize("ending", ["stop", "crash"])
async def test_puts_fail_over_during_the_grace_period(virtual: Cluster, ending: str) -> None:
    """The leader stops or crashes while the client closes. Each of ten puts is still executed exactly once."""
    await virtual.start(3)
    [leader] = virtual.leaders()
    client = virtual.client(timeout=60)
    await client.put("key", "old")
    interrupt_network(virtual, 1)
    puts = [asyncio.create_task(client.put("key", "new")) for _ in range(10)]
    closing = asyncio.create_task(client.close(grace_s=ENDLESS_S))

    await (leader.stop() if ending == "stop" else leader.crash())
    await closing

    assert len({put.result().revision for put in puts}) == 10
    async with virtual.client() as other:
        assert (await other.get("key")).version == 11


async def test_a_guarded_write_finishes_before_its_lock_is_released(virtual: Cluster, caplog) -> None:
    async def write_under_lock() -> None:
        async with client.lock("lock", ttl=60) as lock:
            interrupt_network(virtual, 0.1)
            is_writing.set()
            await client.put("key", "new", guards=[lock])

    await virtual.start(3)
    client = virtual.client()
    is_writing = asyncio.Event()
    holder = asyncio.create_task(write_under_lock())
    await is_writing.wait()

    await client.close(grace_s=ENDLESS_S)

    # The block has ended normally, and its release has logged no failure.
    assert holder.result() is None
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    async with virtual.client() as other, other.lock("lock", timeout=0):
        assert (await other.get("key")).text == "new"


async def test_a_job_that_ends_during_the_grace_period_removes_its_item(virtual: Cluster) -> None:
    await virtual.start(3)
    client = virtual.client()
    await Queue(client, "mails").put("ada")

    async with Queue(client, "mails").take():
        interrupt_network(virtual, 0.1)
        put = asyncio.create_task(client.put("key", "new"))
        closing = asyncio.create_task(client.close(grace_s=ENDLESS_S))
        await asyncio.sleep(0.05)
    await asyncio.gather(put, closing)

    async with virtual.client() as other:
        assert await Queue(other, "mails").size() == 0


async def test_new_calls_are_rejected_during_the_grace_period(virtual: Cluster) -> None:
    await virtual.start(3)
    client = virtual.client(timeout=60)
    await client.put("key", "old")
    interrupt_network(virtual, 2)
    put = asyncio.create_task(client.put("key", "new"))
    closing = asyncio.create_task(client.close(grace_s=ENDLESS_S))
    await asyncio.sleep(1)

    for call in (*CALLS.values(), read_snapshot, AsyncClient.connect):
        with pytest.raises(Closed) as caught:
            await call(client)
        assert not caught.value.perhaps_done
    for block in (client.watch("key"), client.lock("lock"), client.lease(10)):
        with pytest.raises(Closed):
            async with block:
                pass

    assert not put.done()
    await closing
    assert put.result().revision > 0


async def test_busy_writers_do_not_prolong_the_grace_period_and_know_every_outcome(virtual: Cluster) -> None:
    async def write_until_closed() -> int:
        count = 0
        try:
            while True:
                await client.put("key", "new")
                count += 1
        except Closed:
            return count

    await virtual.start(3)
    client = virtual.client()
    writers = asyncio.gather(*(write_until_closed() for _ in range(5)))
    await asyncio.sleep(0.1)

    await client.close(grace_s=ENDLESS_S)

    async with virtual.client() as other:
        assert (await other.get("key")).version == sum(await writers)


@pytest.mark.parametrize("grace_s", [0, 2])
async def test_a_call_that_outlasts_the_grace_period_raises_closed(virtual: Cluster, grace_s: float) -> None:
    await virtual.start(3)
    client = virtual.client(timeout=None)
    await client.put("key", "old")
    virtual.network.drop(["clients"], NODES)
    put = asyncio.create_task(client.put("key", "new"))
    await asyncio.sleep(0.01)

    await client.close(grace_s=grace_s)

    with pytest.raises(Closed) as caught:
        await put
    assert caught.value.perhaps_done


@pytest.mark.parametrize("has_outage", [False, True])
@pytest.mark.parametrize("kind", ["lock", "semaphore"])
async def test_watches_and_waits_for_a_lock_get_no_grace(virtual: Cluster, kind: str, has_outage: bool) -> None:
    """`close` returns although a watch and a wait for a lock would go on for ever.

    In an outage, the watch is never created, and the request to join the lock's queue is never answered.
    """

    async def acquire(client: AsyncClient) -> None:
        if kind == "lock":
            await client.lock("lock", ttl=ENDLESS_S).acquire()
        else:
            await Semaphore(client, "semaphore", 1, ttl=ENDLESS_S).permit().acquire()

    async def follow() -> list[object]:
        async with client.watch("key") as watch:
            return [event async for event in watch]

    await virtual.start(3)
    async with virtual.client() as holder:
        await acquire(holder)
        client = virtual.client(timeout=None)
        await client.connect()
        if has_outage:
            virtual.network.drop(["clients"], NODES)
        watcher = asyncio.create_task(follow())
        waiter = asyncio.create_task(acquire(client))
        await asyncio.sleep(1)

        await client.close(grace_s=ENDLESS_S)

        with pytest.raises((Closed, LockLost)):
            await waiter
        await asyncio.gather(watcher, return_exceptions=True)


async def test_a_waiter_does_not_take_a_lock_that_becomes_free_during_the_grace_period(virtual: Cluster) -> None:
    await virtual.start(3)
    async with virtual.client() as holder:
        held = await holder.lock("lock").acquire()
        client = virtual.client(routing="leader")
        waiter = asyncio.create_task(client.lock("lock").acquire())
        await asyncio.sleep(1)
        # A follower that the client cannot reach keeps a call in flight, and so keeps the grace period going.
        follower = next(member for member in virtual.members if member not in virtual.leaders())
        virtual.network.drop(["clients"], [follower.name])
        status = asyncio.create_task(client.cluster.status())
        closing = asyncio.create_task(client.close(grace_s=ENDLESS_S))
        await asyncio.sleep(0.1)

        await held.release()

        with pytest.raises(Closed):
            await waiter
        assert not closing.done()
        await closing
        await status


@pytest.mark.parametrize("ending", ["cancellation", "second close"])
async def test_a_grace_period_that_is_cut_short_still_releases_the_locks(virtual: Cluster, ending: str) -> None:
    await virtual.start(3)
    client = virtual.client(timeout=None)
    await client.lock("lock", ttl=600).acquire()
    interrupt_network(virtual, 0.1)
    put = asyncio.create_task(client.put("key", "new"))
    closing = asyncio.create_task(client.close(grace_s=ENDLESS_S))
    await asyncio.sleep(0.05)

    if ending == "cancellation":
        closing.cancel()
    else:
        await client.close()
    await asyncio.gather(closing, put, return_exceptions=True)

    async with virtual.client() as other, other.lock("lock", timeout=0) as lock:
        assert lock.held
