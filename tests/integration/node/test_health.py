"""A real node that hears its leader but cannot reach it says so: to load balancers, to the SDK, and in its log."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from raftkv.client import AsyncClient
from raftkv.local import AsyncLocalCluster
from tests.support.nodes import facts
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.timeout(240)]

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


class HealthObserver:
    """Observes one node. `said` collects the statuses of its gRPC health service, and `lines` reads its log."""

    def __init__(self, local: AsyncLocalCluster, name: str) -> None:
        self.name = name
        self.client = local.endpoint(name)
        self.peer = local.layout.peer(local.layout.nodes[local.names.index(name)])
        self.said: list[int] = []
        self._local = local

    def lines(self, event: str) -> list[dict[str, Any]]:
        return facts(self._local, self.name, event)

    def logged_reasons(self) -> list[str]:
        """Return the reasons for not serving that the node has logged last."""
        lines = self.lines("health")
        return lines[-1]["reasons"] if lines else []

    async def watch_health(self) -> None:
        async with grpc.aio.insecure_channel(self.client) as channel:
            watch = health_pb2_grpc.HealthStub(channel).Watch
            with contextlib.suppress(grpc.aio.AioRpcError):
                async for answer in watch(
                    health_pb2.HealthCheckRequest(service="etcdserverpb.KV"), wait_for_ready=True
                ):
                    self.said.append(answer.status)


@contextlib.asynccontextmanager
async def observed_cluster() -> AsyncIterator[tuple[AsyncLocalCluster, list[HealthObserver]]]:
    """Run three nodes, and yield the cluster and an observer of each node."""
    async with AsyncLocalCluster(3) as local:
        # This fault drops nothing, but it makes the nodes reconnect through the fault proxies now, which they log.
        await local.inject("drop", "all", 0)
        nodes = [HealthObserver(local, name) for name in local.names]
        watches = [asyncio.create_task(node.watch_health()) for node in nodes]
        try:
            yield local, nodes
        finally:
            for watch in watches:
                watch.cancel()


async def test_a_node_that_hears_the_leader_and_cannot_reach_it_does_not_serve() -> None:
    """Only the direction from the follower `mute` to the leader is cut. Only `mute` stops serving, until the heal."""
    async with observed_cluster() as (local, nodes), AsyncClient([node.client for node in nodes], timeout=30) as client:
        await client.put("k", "before")
        await eventually(lambda: all(node.said[-1:] == [SERVING] for node in nodes), "all serve")
        leader = nodes[local.names.index(await local.wait_leader())]
        mute, other = (node for node in nodes if node is not leader)
        # These lines are from the start of the nodes.
        before = len(mute.lines("peer_unreachable"))

        def lost() -> list[dict[str, Any]]:
            return [line for line in mute.lines("peer_unreachable")[before:] if line["name"] == leader.name]

        await local.inject("cut", f"{mute.name}:{leader.name}")
        await eventually(lambda: mute.said[-1] == NOT_SERVING, "the node says that it can't serve")
        await eventually(lambda: mute.logged_reasons() == ["leader unreachable"], "the log gives the reason")
        # The client knows all three nodes, and every write succeeds.
        for number in range(50):
            await client.put("k", str(number))
        await eventually(lost, "the log names the peer")
        first = lost()[0]
        assert first["address"] == leader.peer
        assert first["reason"]
        assert other.said[-1] == leader.said[-1] == SERVING
        await local.heal()
        await eventually(lambda: mute.said[-1] == SERVING, "the node serves again")
        async with AsyncClient([mute.client], timeout=30) as alone:
            assert (await alone.get("k")).text == "49"  # type: ignore[union-attr]
        await eventually(
            lambda: any(
                line["name"] == leader.name and line.get("since") == first["since"]
                for line in mute.lines("peer_connected")
            ),
            "the log says that the peer is reached again, and since when it was not",
        )
