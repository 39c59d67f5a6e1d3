"""Among real nodes, a leader stays if all disks are slow, and steps down if only its own is.

`inject("slow-disk", nodes, seconds)` delays each disk sync of those nodes.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster
from tests.support.nodes import facts
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.failover]

WRITE_S = 1.0
"""The delay of each disk sync. It is far longer than the election timeout."""


def events(cluster: AsyncLocalCluster, name: str) -> list[tuple[str, str]]:
    """Return the event and the detail of each line in a node's log."""
    return [(fact["event"], str(fact.get("detail", ""))) for fact in facts(cluster, name)]


@pytest.mark.timeout(240)
async def test_a_cluster_on_slow_disks_takes_writes_and_elects() -> None:
    """No leader steps down for its disk during eight writes, and the slow nodes can still replace a dead leader."""
    async with (
        AsyncLocalCluster(3) as cluster,
        AsyncClient(cluster.endpoints, timeout=60) as client,
    ):
        await client.put("before", "1")
        await cluster.inject("slow-disk", "all", WRITE_S)
        for number in range(8):
            await client.put("k", str(number))
        left = ("stepped_down", "disk stalled")
        assert not [name for name in cluster.names if left in events(cluster, name)]
        (gone,) = await cluster.kill("leader")
        await client.put("k", "after")
        assert await cluster.wait_leader(timeout_s=60) != gone
        item = await client.get("k")
        assert item is not None
        assert item.text == "after"


@pytest.mark.timeout(240)
async def test_a_leader_with_the_only_slow_disk_makes_room() -> None:
    async with (
        AsyncLocalCluster(3) as cluster,
        AsyncClient(cluster.endpoints, timeout=60) as client,
    ):
        leader = await cluster.wait_leader()
        # A node with a fast disk writes on its event loop. A stall there would silence the leader, and the followers
        # would replace it before it could step down. One slightly slow write moves the later writes to a thread.
        await cluster.inject("slow-disk", leader, 0.02)
        await client.put("k", "v")
        await cluster.inject("slow-disk", leader, 3)

        async def write() -> None:
            while True:
                await client.put("k", "v")

        writing = asyncio.create_task(write())
        await eventually(lambda: ("stepped_down", "disk stalled") in events(cluster, leader), "the leader makes room")
        assert await cluster.wait_leader(timeout_s=60, other_than=leader)
        writing.cancel()
