"""The pytest plugin: real clusters as fixtures.

    raftkv_cluster           one cluster for all tests, healthy at the start of each test; keys are not deleted
    raftkv_client            a client of `raftkv_cluster`, which puts the test's keys under a prefix of their own
    raftkv_async_client      the same client for async tests (with pytest-asyncio or anyio)
    raftkv_namespace         the prefix that both clients use
    raftkv_fresh_cluster     a new cluster for one test, which may destroy it
    raftkv_cluster_factory   makes clusters of any size for one test: `raftkv_cluster_factory(nodes=5)`

Option `--raftkv-nodes N` (default 3) sets the number of nodes, except for the factory. When a cluster ends, its
processes end and its files are removed, even after an error. The report of a failed test has the last lines of each
node's log.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, TypeVar

import pytest

if TYPE_CHECKING:
    from raftkv.client import AsyncClient, Client
    from raftkv.local import LocalCluster

T = TypeVar("T")

_LOG_LINES = 20  # of each node, in the report of a failed test
_clusters: pytest.StashKey[list[LocalCluster]] = pytest.StashKey()  # the clusters that run now
_namespace_numbers = itertools.count(1)  # a test that runs again, on the same cluster, gets a new prefix


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--raftkv-nodes`."""
    parser.getgroup("raftkv").addoption(
        "--raftkv-nodes", type=int, default=3, metavar="N", help="nodes of the fixture clusters (default: 3)"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Make the list of running clusters, whose logs go into the reports of failed tests."""
    config.stash[_clusters] = []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Put the end of every node's log into the report of a failed test."""
    report = yield
    clusters = item.config.stash.get(_clusters, [])
    if report.failed and clusters:
        from raftkv.local import LocalClusterError

        for cluster in clusters:
            with contextlib.suppress(LocalClusterError):  # a cluster that the test has closed has no nodes
                for name in cluster.names:
                    with contextlib.suppress(OSError):
                        lines = cluster.log(name).read_text(errors="replace").splitlines()[-_LOG_LINES:]
                        report.sections.append((f"raftkv {name} (last {len(lines)} log lines)", "\n".join(lines)))
    return report


@contextlib.contextmanager
def _running(config: pytest.Config, **settings: Any) -> Iterator[LocalCluster]:
    """Run a cluster during the block. `settings` are arguments of `LocalCluster`."""
    from raftkv.local import LocalCluster

    with LocalCluster(**settings) as cluster:
        config.stash[_clusters].append(cluster)
        try:
            yield cluster
        finally:
            config.stash[_clusters].remove(cluster)


@pytest.fixture(scope="session")
def _raftkv_session_cluster(pytestconfig: pytest.Config) -> Iterator[LocalCluster]:
    with _running(pytestconfig, nodes=pytestconfig.getoption("--raftkv-nodes")) as cluster:
        yield cluster


@pytest.fixture
def raftkv_cluster(_raftkv_session_cluster: LocalCluster) -> LocalCluster:
    """One cluster for all tests. Each test finds all nodes running and without faults, whatever earlier ones did."""
    cluster = _raftkv_session_cluster
    for node in cluster.status():
        if node.process == "paused":
            cluster.resume(node.name)
        elif node.process == "exited":
            cluster.restart(node.name, wait=False)
    cluster.heal()
    cluster.wait_healthy()
    return cluster


@pytest.fixture
def raftkv_fresh_cluster(pytestconfig: pytest.Config) -> Iterator[LocalCluster]:
    """A new cluster for one test, which may destroy it."""
    with _running(pytestconfig, nodes=pytestconfig.getoption("--raftkv-nodes")) as cluster:
        yield cluster


@pytest.fixture
def raftkv_cluster_factory(pytestconfig: pytest.Config) -> Iterator[Callable[..., LocalCluster]]:
    """A function that starts a cluster. It takes `LocalCluster`'s arguments. The clusters end with the test."""
    with contextlib.ExitStack() as stack:
        yield lambda nodes=None, **settings: stack.enter_context(_running(pytestconfig, nodes=nodes, **settings))


@pytest.fixture
def raftkv_namespace(request: pytest.FixtureRequest) -> str:
    """A prefix for the keys of one test, so that tests on one cluster do not see each other's keys."""
    return f"{re.sub(r'[^A-Za-z0-9_.-]+', '-', request.node.name)}-{next(_namespace_numbers)}/"


@pytest.fixture
def raftkv_client(raftkv_cluster: LocalCluster, raftkv_namespace: str) -> Iterator[Client]:
    """A client of `raftkv_cluster`. Its keys are under the prefix `raftkv_namespace`."""
    from raftkv.client import Client

    with Client(raftkv_cluster.endpoints, namespace=raftkv_namespace) as client:
        yield client


def _async_fixture(function: Callable[..., T]) -> Callable[..., T]:
    # In strict mode, pytest-asyncio runs only async fixtures made with its own decorator. anyio runs those made with
    # `pytest.fixture`.
    module = "pytest_asyncio" if find_spec("pytest_asyncio") else "pytest"
    decorator: Any = import_module(module).fixture
    fixture: Callable[..., T] = decorator(function)
    return fixture


@_async_fixture
async def raftkv_async_client(raftkv_cluster: LocalCluster, raftkv_namespace: str) -> AsyncIterator[AsyncClient]:
    """An asyncio client of `raftkv_cluster`. Its keys are under the prefix `raftkv_namespace`."""
    from raftkv.client import AsyncClient

    async with AsyncClient(raftkv_cluster.endpoints, namespace=raftkv_namespace) as client:
        yield client
