"""Both transports carry a lock and a watch through the failure of a leader, and obey anyio's timeouts."""

from __future__ import annotations

import asyncio

import anyio
import pytest

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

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
            assert (event.item.text, event.item.version) == (str(number), number)
        assert lock.held


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
async def test_anyio_recognizes_its_own_cancellation(transport):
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
