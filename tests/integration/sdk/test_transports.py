"""Both transports carry a lock and a watch through the failure of a leader."""

from __future__ import annotations

import asyncio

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
