"""Both transports carry a lock and a watch through the failure of a leader, and treat cancellations alike.

The transport "auto" is raftkv's own implementation of gRPC here, and "grpcio" is the library. All nodes are real.
"""

from __future__ import annotations

import asyncio
from functools import partial

import anyio
import pytest

from raftkv import AsyncClient, Unavailable
from raftkv.local import AsyncLocalCluster
from raftkv.local.faults.proxy import Proxy
from tests.support.ports import own_port
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.failover]


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_five_nodes_lose_a_killed_and_a_frozen_leader(transport):
    async with (
        AsyncLocalCluster(5) as cluster,
        AsyncClient(cluster.endpoints, transport=transport, keepalive_s=5, timeout=30, routing="leader") as client,
        client.watch("step") as watch,
        client.lock("lock", ttl=15) as lock,
    ):
        assert {each.uses_builtin_rpc for each in client._context.pool.endpoints} == {transport == "auto"}
        for number, fail in enumerate((cluster.kill, cluster.pause), 1):
            await cluster.wait_leader(timeout_s=30)
            await fail("leader")
            await client.put("step", str(number), guards=[lock])
            async with asyncio.timeout(30):
                event = await anext(watch)
            assert event.item.text == str(number)
            assert event.item.version == number
        assert lock.held


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_more_waiters_than_a_proxy_allows_streams_leave_room_for_other_calls(transport):
    """The node allows 100 open calls on a connection, as HAProxy does, and a relay gives it the address of a proxy.

    While 150 tasks of one client wait for a lock, the same client must be able to read, and to wait for another lock.
    """
    served = []

    async def wait_and_release():
        async with client.lock("lock", ttl=60) as lock:
            served.append(lock.fence)

    async def have_joined(name, count):
        return len(await client.range(f"{name}/", prefix=True, keys_only=True)) == count

    async with (
        AsyncLocalCluster(1, arguments=("--max-concurrent-streams", "100")) as cluster,
        Proxy(cluster.endpoints[0], own_port()) as relay,
        AsyncClient(cluster.endpoints, timeout=30) as holder,
        AsyncClient(relay.address, transport=transport, timeout=30) as client,
    ):
        async with holder.lock("lock", ttl=60):
            waiters = [asyncio.create_task(wait_and_release()) for _ in range(150)]
            # The queue has the holder's key and those of the 150 waiters.
            await eventually(partial(have_joined, "lock", 151))
            async with holder.lock("other", ttl=60):
                other = asyncio.create_task(client.lock("other", ttl=60).acquire())
                await eventually(partial(have_joined, "other", 2))
            await asyncio.wait_for(other, 30)
        async with asyncio.timeout(50):
            await asyncio.gather(*waiters)
    assert served == sorted(served)


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_anyio_recognizes_its_own_cancellation(transport):
    """A call that anyio cancels must raise anyio's own `CancelledError`, or the scope would not catch it.

    The first call waits for a taken lock, and the others for a frozen node.
    """

    async def is_timed_out(call):
        with anyio.move_on_after(0.2) as scope:
            await call
        return scope.cancelled_caught

    async with (
        AsyncLocalCluster(1) as cluster,
        AsyncClient(cluster.endpoints, transport=transport, timeout=30) as client,
        client.lock("lock", ttl=60),
    ):
        assert await is_timed_out(client.lock("lock").acquire())
        await cluster.pause("n1")
        assert await is_timed_out(client.cluster.members())
        assert await is_timed_out(client.maintenance.defragment(endpoint=cluster.endpoints[0]))
        await cluster.resume("n1")


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_closing_a_client_fails_its_calls_to_one_node_and_does_not_cancel_their_tasks(transport, raftkv_cluster):
    client = AsyncClient(raftkv_cluster.endpoints[0], transport=transport, timeout=60)
    await client.put("key", "value")
    raftkv_cluster.pause("all")
    status = asyncio.create_task(client.cluster.status())
    snapshot = asyncio.ensure_future(anext(client.maintenance.snapshot()))
    await until_sent()
    await client.close()
    await asyncio.wait([status, snapshot])
    raftkv_cluster.resume("all")
    assert not status.cancelled()
    assert "the channel was closed" in status.result()[0].error
    assert not snapshot.cancelled()
    assert isinstance(snapshot.exception(), Unavailable)


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_a_read_is_repeated_if_the_client_closes_the_channel_under_it(transport, raftkv_cluster):
    """The test drops the read's endpoint as the client does when it learns that a member has left the cluster."""
    async with AsyncClient(raftkv_cluster.endpoints, transport=transport, timeout=60) as client:
        await client.put("key", "value")
        pool = client._context.pool
        raftkv_cluster.pause("all")
        members = asyncio.create_task(client.cluster.members())
        await until_sent()
        [dropped] = [each for each in pool.endpoints if each.unary_calls_in_flight]
        pool.set_endpoints([each for each in pool.endpoints if each is not dropped])
        await dropped.channel.close()
        raftkv_cluster.resume("all")
        await asyncio.wait([members])
        assert not members.cancelled()
        assert members.result()


async def until_sent():
    """Let new tasks of a connected client start their calls, which takes a few iterations of the event loop."""
    for _ in range(20):
        await asyncio.sleep(0)
