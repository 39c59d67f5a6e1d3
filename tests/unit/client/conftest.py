"""The servers that the SDK's unit tests talk to, and clients and proxies that are closed after the test.

server          a real raftkv node in one run of the test, and a fake etcd in another; `client` is connected to it
fake_etcd       a fake etcd with leases and watches; `threaded_etcd` is one for blocking clients and other processes
fake_cluster    three members of a fake etcd; with `table`, three fake raftkv nodes that have the session stream
virtual         real nodes, of which the test starts as many as it needs

An async test here runs in virtual time, with the SDK's own timers. One that needs real sockets, as grpc.aio's channels
and threads do, has the mark `real_time`.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import grpc
import pytest

from raftkv.client import AsyncClient, Timeout
from tests.support.patience import make_sdk_patient
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Proxy, failing
from tests.unit.client.leasing import FakeEtcd, LeaseClock, start_fake_etcd
from tests.unit.client.relayed_node import RelayedNode
from tests.unit.client.session_nodes import Table, with_sessions

Run = Callable[[Coroutine[Any, Any, Any]], Any]


@pytest.fixture(autouse=True)
def run(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run | None]:
    """Yield a function that runs a coroutine on the loop of an async test. The synchronous fixtures here call it.

    In real time, this also lengthens the SDK's time limits, so that a pause of a busy machine fails no test. The tests
    of those limits run in virtual time, where nothing is changed.
    """
    is_async = inspect.iscoroutinefunction(request.function)
    if is_async and not request.node.get_closest_marker("real_time"):
        yield request.getfixturevalue("virtual").run
        return
    make_sdk_patient(monkeypatch)
    with contextlib.closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
        yield runner.run if is_async else None


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    test, fixtures = inspect.unwrap(pyfuncitem.obj, stop=inspect.iscoroutinefunction), pyfuncitem.funcargs
    if not inspect.iscoroutinefunction(test):
        return None
    fixtures["run"](test(**{name: fixtures[name] for name in inspect.signature(test).parameters}))
    return True


@pytest.fixture
def fake_cluster(run: Run) -> Iterator[FakeCluster]:
    """A fake etcd of three members. Its cluster ID is 7, its revision is 1, and member 1 leads in term 2."""
    cluster = FakeCluster()
    cluster.nodes = [FakeNode(cluster, member_id) for member_id in (1, 2, 3)]
    for node in cluster.nodes:
        run(node.start())
    yield cluster
    for node in cluster.nodes:
        run(node.stop())


@pytest.fixture
def table(fake_cluster: FakeCluster, run: Run) -> Table:
    """Replace the nodes of `fake_cluster` with three fake raftkv nodes, and return their table of sessions."""
    return run(with_sessions(fake_cluster))


@pytest.fixture
def make_client(
    fake_cluster: FakeCluster, run: Run, request: pytest.FixtureRequest
) -> Iterator[Callable[..., AsyncClient]]:
    """Create clients of the given nodes, or else of `fake_cluster`, and close them after the test."""
    clients: list[AsyncClient] = []
    attempt_s = 5.0 if request.node.get_closest_marker("real_time") else 1.0

    def make(*nodes: FakeNode | Proxy | str, **settings: Any) -> AsyncClient:
        chosen = [n if isinstance(n, str) else n.endpoint for n in nodes or fake_cluster.nodes]
        settings.setdefault("timeout", Timeout(total=20 * attempt_s, attempt=attempt_s))
        client = AsyncClient(chosen, **settings)
        clients.append(client)
        return client

    yield make
    for client in clients:
        run(client.close())


@pytest.fixture
def make_proxy(run: Run) -> Iterator[Callable[[FakeNode], Awaitable[Proxy]]]:
    """Create proxies in front of nodes, and stop them after the test."""
    proxies = contextlib.AsyncExitStack()
    yield lambda node: proxies.enter_async_context(Proxy(node))
    run(proxies.aclose())


@contextlib.contextmanager
def loop_in_thread() -> Iterator[Run]:
    """Run an event loop in another thread, and yield a function that runs a coroutine on it."""
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield lambda coroutine: asyncio.run_coroutine_threadsafe(coroutine, loop).result(30)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join(30)
        assert not thread.is_alive()


@pytest.fixture
def cluster_in_thread() -> Iterator[str]:
    """The endpoints of a fake etcd of three members in another thread. It never answers calls about the key "hold"."""
    cluster = FakeCluster()
    cluster.nodes = [FakeNode(cluster, member_id) for member_id in (1, 2, 3)]

    async def hold(name: str, request: Any, context: Any) -> None:
        if getattr(request, "key", b"") == b"hold":
            await asyncio.Event().wait()

    with loop_in_thread() as run_there:
        for node in cluster.nodes:
            node.script = hold
            run_there(node.start())
        yield ",".join(node.endpoint for node in cluster.nodes)
        for node in cluster.nodes:
            run_there(node.stop())


@pytest.fixture
def threaded_etcd() -> Iterator[FakeEtcd]:
    """A fake etcd of one member, which listens on a real socket in another thread."""
    with loop_in_thread() as run_there:
        etcd = run_there(start_fake_etcd())
        yield etcd
        run_there(etcd.stop())


@pytest.fixture
def fake_etcd(run: Run) -> Iterator[FakeEtcd]:
    """A fake etcd of one member, on the test's own event loop."""
    etcd = run(start_fake_etcd())
    yield etcd
    run(etcd.stop())


@pytest.fixture
def real_node(virtual: Any, run: Run) -> Iterator[RelayedNode]:
    """A real raftkv node in virtual time, behind a relay that the test can script."""
    node = RelayedNode(virtual)
    run(node.start())
    yield node
    run(node.stop())


@pytest.fixture
def node_without_lock_rpc(real_node: RelayedNode) -> RelayedNode:
    """A real node whose relay refuses the `Lock` RPC as a proxy may, so that a waiter falls back to a watch."""
    real_node.script = failing(grpc.StatusCode.UNIMPLEMENTED, "unknown service", only="Lock")
    real_node.waiting_call = "Watch"
    return real_node


@pytest.fixture(params=["real_node", "fake_etcd"])
def server(request: pytest.FixtureRequest) -> RelayedNode | FakeEtcd:
    """A real node and a fake etcd in turn, because the SDK takes a different path on each."""
    return request.getfixturevalue(request.param)


@pytest.fixture
def client(server: RelayedNode | FakeEtcd, make_client: Callable[..., AsyncClient]) -> AsyncClient:
    """A client of `server`, with a time limit of 3 s."""
    return make_client(server, timeout=3)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> LeaseClock:
    return LeaseClock(monkeypatch)
