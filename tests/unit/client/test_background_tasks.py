"""A client keeps working however one of its background tasks has ended, or it reports that it cannot.

The nodes and the SDK are real. The network and the clocks are simulated, so a sleep costs no real time. A client renews
a lock's lease every third of its TTL, so a lock that is still held after three TTLs shows that renewals work.
"""

import asyncio
import contextlib

import pytest

from raftkv import ConnectionState, LockLost, RaftkvError
from raftkv.client.coordination.keepalive import LeaseKeepAlive

TTL_S = 6


async def assert_renews_a_new_lock(client):
    async with client.lock("later", ttl=TTL_S) as lock:
        await asyncio.sleep(3 * TTL_S)
        assert lock.held


def task_named(name):
    """Return the only task that has this name, or that runs the function with this name."""
    [task] = [each for each in asyncio.all_tasks() if name in (each.get_name(), each.get_coro().__qualname__)]
    return task


def cancelled_future():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    return future


@pytest.mark.parametrize("turns", range(6))
async def test_renewals_resume_after_the_last_lock_was_released_as_its_node_died(virtual, turns):
    """The release ends the renewal stream, and the stream fails within a few iterations of the event loop.

    Both may happen in one iteration of the event loop.
    """
    [node] = await virtual.start(1)
    async with virtual.client(timeout=30) as client:
        async with client.lock("earlier", ttl=TTL_S):
            # The first renewal opens the stream.
            await asyncio.sleep(TTL_S / 2)
            await node.crash()
            # The process stands still until the reset of its connection has arrived.
            virtual.loop.stall(0.5)
            node.start()
            for _ in range(turns):
                await asyncio.sleep(0)
        await assert_renews_a_new_lock(client)


@pytest.mark.parametrize(
    "name",
    [
        "raftkv-client lease stream",
        "LeaseKeepAlive._read_confirmations",
        "Pipeline._send",
        "Channel._stay_connected",
    ],
)
async def test_a_held_lock_survives_the_cancellation_of_a_task_that_another_task_waits_for(virtual, name):
    """The task runs the renewal stream, reads from it, sends on the session stream, or keeps the connection open."""
    await virtual.start(1)
    async with virtual.client() as client, client.lock("held", ttl=TTL_S) as lock:
        await asyncio.sleep(TTL_S / 2)
        task_named(name).cancel()
        await asyncio.sleep(3 * TTL_S)
        # The cluster rejects a guarded put unless the lock's key still exists.
        assert await client.put("key", "value", guards=[lock])


@pytest.mark.parametrize("name", ["Redialer._keep_trying", "Redialer._attempt"])
async def test_a_client_connects_although_a_task_was_cancelled_while_it_dialed(virtual, name):
    """The network loses all packets, so a dial is in progress when its task is cancelled. The put still succeeds."""
    [node] = await virtual.start(1)
    virtual.network.drop(["clients"], [node.name])
    async with virtual.client(timeout=30) as client:
        put = asyncio.create_task(client.put("key", "value"))
        await asyncio.sleep(0.5)
        task_named(name).cancel()
        virtual.network.dropped.clear()
        assert await put


async def test_renewals_go_on_after_a_hook_has_raised_cancelled_error(virtual, caplog):
    """The hook asks a cancelled future for its result. It runs in the client's task that renews the leases."""
    [node] = await virtual.start(1)
    hooks = {"attempt_failed": lambda event: cancelled_future().result()}
    async with virtual.client(event_hooks=hooks) as client, client.lock("held", ttl=TTL_S) as lock:
        await asyncio.sleep(TTL_S / 2)
        virtual.network.reset("clients", node.name)
        await asyncio.sleep(3 * TTL_S)
        assert lock.held
    assert "the hook for 'attempt_failed' failed" in caplog.text


async def test_other_locks_stay_held_after_a_callback_for_a_loss_has_raised_cancelled_error(virtual, caplog):
    """The callback runs in the client's task that watches the deadlines of all leases."""
    await virtual.start(1)
    async with virtual.client() as client, client.lock("held", ttl=TTL_S) as lock:
        expiring = await client.lease(2, keep_alive=False).grant()
        expiring.on_lost(lambda: cancelled_future().result())
        await asyncio.sleep(3 * TTL_S)
        assert expiring.lost.is_set()
        assert lock.held
    assert "for a lost lease, lock or leadership failed" in caplog.text


async def test_a_client_reports_that_its_renewals_have_ended_with_an_unrequested_cancellation(
    virtual, monkeypatch, caplog
):
    """No known path leads there, so the test plants a bug: the renewal task awaits a cancelled future."""
    monkeypatch.setattr(LeaseKeepAlive, "_run_stream", lambda *_: cancelled_future())
    await virtual.start(1)
    async with virtual.client() as client:
        with contextlib.suppress(LockLost):
            await assert_renews_a_new_lock(client)
        with pytest.raises(RaftkvError, match="the task 'leases' awaited something that was cancelled"):
            await client.lock("next").acquire()
    assert "background work failed" in caplog.text


@pytest.mark.parametrize("turns", range(1, 14))
@pytest.mark.parametrize("cancellations", [1, 20], ids=["asyncio", "anyio"])
async def test_a_close_that_is_cancelled_still_disconnects(virtual, caplog, cancellations, turns):
    """The cancellation comes `turns` iterations of the event loop into `close`. anyio repeats it at every wait."""
    await virtual.start(3)
    tasks = asyncio.all_tasks()
    client = virtual.client()
    await client.put("key", "value")
    async with client.watch("key"):
        closing = asyncio.create_task(client.close())
        for _ in range(turns):
            await asyncio.sleep(0)
        was_running = not closing.done()
        for _ in range(cancellations):
            closing.cancel()
            await asyncio.sleep(0)
        await asyncio.sleep(0.1)
    assert closing.cancelled() == was_running
    assert asyncio.all_tasks() == tasks
    assert client.state.current is ConnectionState.LOST
    assert not caplog.records


async def test_a_close_that_is_cancelled_while_it_releases_a_lock_can_be_repeated(virtual):
    """The client stays connected until the release has finished, and the second `close` waits for the end."""
    [node] = await virtual.start(1)
    tasks = asyncio.all_tasks()
    client = virtual.client()
    await client.lock("held", ttl=TTL_S).acquire()
    # The node is frozen, so the timeout comes before the answer to the release.
    node.loop.stall(0.2)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.close(), 0.1)
    assert client.state.current is ConnectionState.CONNECTED
    await client.close()
    assert asyncio.all_tasks() == tasks
    async with virtual.client() as other, other.lock("held", timeout=0) as lock:
        assert lock.held
