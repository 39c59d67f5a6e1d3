"""A cancelled `close` ends at once, and the client finishes closing by itself.

The nodes and the SDK are real. The network and the clocks are simulated, so a sleep costs no real time.
"""

import asyncio

import pytest

from raftkv import Closed
from raftkv.client import ConnectionState
from raftkv.recipes import Cache

TTL_S = 600


async def is_free(virtual, name):
    async with virtual.client() as other:
        return await other.lock(name).holder() is None


async def cancel_at_every_wait(coroutine, after_turns=1):
    """Run `coroutine` for some turns of the event loop, and then cancel it again and again, as anyio does."""
    task = asyncio.create_task(coroutine)
    for _ in range(after_turns):
        await asyncio.sleep(0)
    for _ in range(12):
        task.cancel()
        await asyncio.sleep(0)
    assert task.cancelled()


@pytest.mark.parametrize("turns", range(1, 8))
async def test_a_close_that_is_cancelled_in_any_step_releases_and_disconnects(virtual, caplog, turns):
    await virtual.start(3)
    tasks = asyncio.all_tasks()
    client = virtual.client()
    await client.lock("held", ttl=TTL_S).acquire()
    await cancel_at_every_wait(client.close(grace_s=5), after_turns=turns)
    await asyncio.sleep(0.5)

    assert asyncio.all_tasks() == tasks
    assert client.state.current is ConnectionState.LOST
    assert await is_free(virtual, "held")
    assert not caplog.records


async def test_a_timeout_ends_a_close_at_once_while_the_cluster_is_frozen(virtual):
    """The close ends its grace period, waits for the release for the usual 2.5 s, and then disconnects."""
    [node] = await virtual.start(1)
    clock = asyncio.get_running_loop().time
    tasks = asyncio.all_tasks()
    client = virtual.client(timeout=None)
    await client.lock("held", ttl=TTL_S).acquire()
    node.loop.stall(60)
    put = asyncio.create_task(client.put("key", "value"))
    started_at = clock()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5):
            await client.close(grace_s=5)
    assert clock() - started_at == pytest.approx(0.5, abs=0.01)

    await asyncio.sleep(3)
    assert isinstance(put.exception(), Closed)
    assert asyncio.all_tasks() == tasks


async def test_the_callbacks_and_delays_of_a_cancelled_close_still_write(virtual):
    async def write_later():
        await asyncio.sleep(0.2)
        await client.put("delayed", "")

    await virtual.start(1)
    client = virtual.client()
    await client.connect()
    client.before_close(lambda: client.put("flushed", ""))
    client.delay_close(asyncio.create_task(write_later()), 5)
    await cancel_at_every_wait(client.close())
    await asyncio.sleep(0.5)

    assert client.state.current is ConnectionState.LOST
    async with virtual.client() as other:
        assert [item.key for item in await other.range("", prefix=True)] == [b"delayed", b"flushed"]


@pytest.mark.parametrize("work", ["an endless callback", "an endless task", "a failing callback"])
async def test_the_work_before_a_cancelled_close_does_not_keep_its_locks(virtual, caplog, work):
    async def fail():
        raise ValueError("cannot flush")

    await virtual.start(1)
    client = virtual.client()
    await client.lock("held", ttl=TTL_S).acquire()
    never = asyncio.Event()
    task = asyncio.create_task(never.wait())
    if work == "an endless task":
        client.delay_close(task, TTL_S)
    else:
        client.before_close(fail if work == "a failing callback" else never.wait)
    await cancel_at_every_wait(client.close())
    await asyncio.sleep(1.5)

    assert await is_free(virtual, "held")
    assert ("cannot flush" in caplog.text) == (work == "a failing callback")
    task.cancel()


async def test_a_client_that_is_closed_before_its_first_call_stays_closed_after_a_cancellation(virtual):
    await virtual.start(1)
    client = virtual.client()
    await cancel_at_every_wait(client.close(grace_s=5))
    with pytest.raises(Closed):
        await client.get("key")


@pytest.mark.parametrize("turns", range(6))
async def test_a_cancelled_close_finishes_although_all_tasks_are_cancelled_next(virtual, turns):
    await virtual.start(1)
    tasks = asyncio.all_tasks()
    client = virtual.client()
    await client.lock("held", ttl=TTL_S).acquire()
    await cancel_at_every_wait(client.close())
    for _ in range(turns):
        await asyncio.sleep(0)
    others = asyncio.all_tasks() - tasks
    for task in others:
        task.cancel()
    # This is how `asyncio.run` ends.
    await asyncio.gather(*others, return_exceptions=True)

    assert asyncio.all_tasks() == tasks
    assert await is_free(virtual, "held")


async def test_a_close_that_is_cancelled_during_a_flush_still_tells_the_other_caches(virtual):
    """The source needs half a second for the buffered write, and the close is cancelled in the middle of it."""
    source = {"key": "old"}

    async def load(key):
        return source[key]

    async def store(key, value):
        await asyncio.sleep(0.5)
        source[key] = value

    await virtual.start(1)
    client = virtual.client()
    await client.connect()
    async with virtual.client() as other, Cache(other, "cache", load) as reader:
        await Cache(client, "cache", load, store=store, write_behind=60).put("key", "new")
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(0.1)
        closing.cancel()
        await asyncio.sleep(0.1)
        assert await reader.get("key") == "old"
        await asyncio.sleep(2)
        assert await reader.get("key") == "new"
