"""`close(grace_s=...)` lets calls finish with both transports and both clients, on real raftkv nodes and on etcd."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

from raftkv import AsyncClient, Client, Closed, LockLost
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration
# A close that waited for this long would exceed the time limit of the test.
ENDLESS_S = 100_000


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
@pytest.mark.parametrize("kind", ["raftkv", "etcd"])
async def test_calls_finish_while_a_watch_and_a_waiter_are_not_awaited(
    cluster_of_kind, kind, transport, raftkv_namespace
):
    """The close waits for 20 puts and a get. It ends an idle watch and a wait for a lock, which might never finish."""

    async def has_waiter():
        return len(await holder.range("lock/", prefix=True)) == 2

    endpoints = cluster_of_kind(kind).endpoints
    async with AsyncClient(endpoints, namespace=raftkv_namespace, timeout=30) as holder, holder.lock("lock", ttl=60):
        client = AsyncClient(endpoints, namespace=raftkv_namespace, transport=transport, timeout=30)
        waiter = asyncio.create_task(client.lock("lock", ttl=60).acquire())
        await eventually(has_waiter)
        async with client.watch("quiet") as watch:
            puts = [asyncio.create_task(client.put(f"keys/{number}", "value", ttl=60)) for number in range(20)]
            get = asyncio.create_task(client.get("missing"))

            await client.close(grace_s=ENDLESS_S)

            assert [event async for event in watch] == []
        assert len({put.result().revision for put in puts}) == 20
        assert get.result() is None
        with pytest.raises((Closed, LockLost)):
            await waiter


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_a_snapshot_download_finishes(endpoints, transport):
    async def download():
        return b"".join([chunk async for chunk in client.maintenance.snapshot()])

    client = AsyncClient(endpoints, transport=transport, timeout=30)
    snapshot = asyncio.create_task(download())

    await client.close(grace_s=ENDLESS_S)

    assert await snapshot


@pytest.mark.parametrize("ending", ["asyncio.run", "the loop just stops"])
def test_a_cancelled_close_releases_its_lock_although_the_event_loop_ends_next(endpoints, raftkv_namespace, ending):
    async def main():
        with anyio.CancelScope() as scope:
            async with AsyncClient(endpoints, namespace=raftkv_namespace, timeout=30) as client:
                await client.lock("lock", ttl=600).acquire()
                scope.cancel()
        assert scope.cancelled_caught

    with asyncio.Runner() as runner, Client(endpoints, namespace=raftkv_namespace, timeout=30) as other:
        runner.run(main())
        if ending == "asyncio.run":
            runner.close()
        until(lambda: other.lock("lock").holder() is None)


def test_a_blocking_update_finishes_while_another_thread_closes_the_client(endpoints, raftkv_namespace):
    """The update's function returns only when the closing client rejects new calls. Its write must still succeed."""

    def is_rejecting_calls():
        try:
            client.get("key")
        except Closed:
            return True
        return False

    def change(_):
        is_in_change.set()
        until(is_rejecting_calls)
        return "new"

    is_in_change = threading.Event()
    with Client(endpoints, namespace=raftkv_namespace, timeout=30) as client, ThreadPoolExecutor(1) as executor:
        update = executor.submit(client.update, "key", change)
        assert is_in_change.wait(30)

        client.close(grace_s=ENDLESS_S)

        assert update.result().text == "new"
