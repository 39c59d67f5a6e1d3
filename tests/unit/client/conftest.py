"""Fake clusters, and clients and proxies that are closed after the test.

An async test here runs in virtual time, with the SDK's own timers. One that needs real sockets, as grpc.aio's channels
and threads do, has the mark `real_time`. The SDK is patient in such a test, and in a synchronous one.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import pytest

from raftkv.client import AsyncClient, Timeout
from raftkv.client.calls.pipeline import Pipeline, SessionsUnsupported
from tests.support.patience import make_sdk_patient
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Proxy, Tools
from tests.unit.client.leasing import Clock, LeasingNode, started
from tests.unit.client.session_nodes import SessionNode, Table, with_sessions

Run = Callable[[Coroutine[Any, Any, Any]], Any]


@pytest.fixture(autouse=True)
def run(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run | None]:
    """Runs a coroutine on the loop of an async test. A fixture here is synchronous, and calls this."""
    is_async = inspect.iscoroutinefunction(request.function)
    if is_async and not request.node.get_closest_marker("real_time"):
        yield request.getfixturevalue("virtual").run
        return
    make_sdk_patient(monkeypatch)
    with contextlib.closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
        yield runner.run if is_async else None


@pytest.fixture(autouse=True)
def _unary_calls_to_plain_fakes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A fake node that names its leader stands for raftkv. If it lacks sessions, the client must not find that out."""
    call = Pipeline.call

    async def call_if_served(pipeline: Pipeline, *arguments: Any) -> Any:
        if FakeNode.running and all(
            node.shows_leader and not isinstance(node, SessionNode) for node in FakeNode.running
        ):
            pipeline._pool.counters.calls += 1
            raise SessionsUnsupported
        return await call(pipeline, *arguments)

    monkeypatch.setattr(FakeNode, "running", set())
    monkeypatch.setattr(Pipeline, "call", call_if_served)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    test, fixtures = inspect.unwrap(pyfuncitem.obj, stop=inspect.iscoroutinefunction), pyfuncitem.funcargs
    if not inspect.iscoroutinefunction(test):
        return None
    fixtures["run"](test(**{name: fixtures[name] for name in inspect.signature(test).parameters}))
    return True


@pytest.fixture
def cluster(run: Run) -> Iterator[FakeCluster]:
    """Three nodes; member 1 leads."""
    cluster = FakeCluster()
    cluster.nodes = [FakeNode(cluster, member_id) for member_id in (1, 2, 3)]
    for node in cluster.nodes:
        run(node.start())
    yield cluster
    for node in cluster.nodes:
        run(node.stop())


@pytest.fixture
def table(cluster: FakeCluster, run: Run) -> Table:
    """Replaces the nodes of `cluster` by three with the session stream."""
    return run(with_sessions(cluster))


@pytest.fixture
def make_client(cluster: FakeCluster, run: Run, request: pytest.FixtureRequest) -> Iterator[Callable[..., AsyncClient]]:
    """Creates clients of the cluster, and closes them after the test."""
    clients: list[AsyncClient] = []
    attempt_s = 5.0 if request.node.get_closest_marker("real_time") else 1.0

    def make(*nodes: FakeNode | Proxy | str, **settings: Any) -> AsyncClient:
        chosen = [n if isinstance(n, str) else n.endpoint for n in nodes or cluster.nodes]
        settings.setdefault("timeout", Timeout(total=20 * attempt_s, attempt=attempt_s))
        client = AsyncClient(chosen, **settings)
        clients.append(client)
        return client

    yield make
    for client in clients:
        run(client.close())


@pytest.fixture
def make_proxy(run: Run) -> Iterator[Callable[[FakeNode], Awaitable[Proxy]]]:
    """Creates proxies in front of nodes, and stops them after the test."""
    proxies = contextlib.AsyncExitStack()
    yield lambda node: proxies.enter_async_context(Proxy(node))
    run(proxies.aclose())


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
def node(run: Run) -> Iterator[LeasingNode]:
    node = run(started())
    yield node
    run(node.stop())


@pytest.fixture
def client(node: LeasingNode, make_client: Callable[..., AsyncClient]) -> AsyncClient:
    return make_client(node, timeout=3)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)
