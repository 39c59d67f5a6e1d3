"""Fake clusters, and clients and proxies that are closed after the test."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest

from raftkv.client import AsyncClient, Timeout
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Proxy, Tools
from tests.unit.client.leasing import Clock, LeasingNode, started


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    """Three nodes; member 1 leads."""
    cluster = FakeCluster()
    cluster.nodes = [FakeNode(cluster, member_id) for member_id in (1, 2, 3)]
    for node in cluster.nodes:
        await node.start()
    yield cluster
    for node in cluster.nodes:
        await node.stop()


@pytest.fixture
async def make_client(cluster: FakeCluster) -> AsyncIterator[Callable[..., AsyncClient]]:
    """Creates clients of the cluster, and closes them after the test."""
    clients: list[AsyncClient] = []

    def make(*nodes: FakeNode | Proxy | str, **settings: Any) -> AsyncClient:
        chosen = [n if isinstance(n, str) else n.endpoint for n in nodes or cluster.nodes]
        settings.setdefault("timeout", Timeout(total=20.0, attempt=1.0))  # enough for a busy machine
        client = AsyncClient(chosen, **settings)
        clients.append(client)
        return client

    yield make
    for client in clients:
        await client.close()


@pytest.fixture
async def make_proxy() -> AsyncIterator[Callable[[FakeNode], Awaitable[Proxy]]]:
    """Creates proxies in front of nodes, and stops them after the test."""
    async with contextlib.AsyncExitStack() as proxies:
        yield lambda node: proxies.enter_async_context(Proxy(node))


@pytest.fixture
def tools() -> type[Tools]:
    return Tools


@pytest.fixture
def cluster_in_thread() -> Iterator[str]:
    """The endpoints of a cluster that runs in another thread. It never answers calls about the key "hold"."""
    ready = threading.Event()
    endpoints = ""
    stop: Callable[[], object] = lambda: None  # noqa: E731

    async def serve() -> None:
        nonlocal endpoints, stop
        stopping = asyncio.Event()
        loop = asyncio.get_running_loop()
        stop = lambda: loop.call_soon_threadsafe(stopping.set)  # noqa: E731
        cluster = FakeCluster()

        async def hold(name: str, request: Any, context: Any) -> None:
            if getattr(request, "key", b"") == b"hold":
                await stopping.wait()

        cluster.nodes = [FakeNode(cluster, member_id) for member_id in (1, 2, 3)]
        for node in cluster.nodes:
            node.script = hold
            await node.start()
        endpoints = ",".join(node.endpoint for node in cluster.nodes)
        ready.set()
        await stopping.wait()
        for node in cluster.nodes:
            await node.stop()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert ready.wait(30)
    yield endpoints
    stop()
    thread.join(30)
    assert not thread.is_alive()


@pytest.fixture
async def node() -> AsyncIterator[LeasingNode]:
    node = await started()
    yield node
    await node.stop()


@pytest.fixture
def client(node: LeasingNode, make_client: Callable[..., AsyncClient]) -> AsyncClient:
    return make_client(node, timeout=3)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)
