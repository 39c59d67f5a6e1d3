"""The pytest plugin: fixtures that run clusters of real node processes on this machine.

    raftkv_cluster           one cluster for all tests, healthy at the start of each test; keys are not deleted
    raftkv_client            a client of `raftkv_cluster`, which puts the test's keys under a unique prefix
    raftkv_async_client      the same client for async tests (with pytest-asyncio or anyio)
    raftkv_namespace         the prefix that both clients use
    raftkv_fresh_cluster     a new cluster for a single test; the test is free to break it
    raftkv_cluster_factory   creates clusters of any size for one test: `raftkv_cluster_factory(nodes=5)`

`--raftkv-nodes N` (default 3) sets the cluster size for all fixtures except the factory. On teardown, a cluster's
processes are stopped and its files are removed, even after an error. The report of a failed test includes the last
lines of each node's log.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeVar

import pytest

if TYPE_CHECKING:
    from raftkv.client import AsyncClient, Client
    from raftkv.local import LocalCluster

T = TypeVar("T")

# The number of log lines per node to include in the report of a failed test.
_LOG_LINES = 20
# The clusters that are running. Their logs go into the reports of failed tests.
_clusters: list[LocalCluster] = []
# This counter makes each key prefix unique, even if the same test runs again.
_namespace_numbers = itertools.count(1)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--raftkv-nodes`."""
    parser.getgroup("raftkv").addoption(
        "--raftkv-nodes", type=int, default=3, metavar="N", help="nodes per fixture cluster (default: 3)"
    )


# pytest loads this plugin in every project that has installed raftkv, so the plugin uses only features that pytest 6.2
# already has.
@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any]:
    """Append the tail of every node's log to the report of a failed test."""
    outcome = yield
    if _clusters and outcome.excinfo is None and (report := outcome.get_result()).failed:
        from raftkv.local import LocalClusterError

        for cluster in _clusters:
            # The test may have closed the cluster.
            with contextlib.suppress(LocalClusterError):
                for name in cluster.names:
                    with contextlib.suppress(OSError):
                        # `cluster.log` returns the path of the node's log file.
                        lines = cluster.log(name).read_text(errors="replace").splitlines()[-_LOG_LINES:]
                        report.sections.append((f"raftkv {name} (last {len(lines)} log lines)", "\n".join(lines)))


@contextlib.contextmanager
def _running_cluster(**settings: Any) -> Iterator[LocalCluster]:
    """Run a cluster during the block. `settings` are arguments of `LocalCluster`."""
    from raftkv.local import LocalCluster

    with LocalCluster(**settings) as cluster:
        _clusters.append(cluster)
        try:
            yield cluster
        finally:
            _clusters.remove(cluster)


@pytest.fixture(scope="session")
def _raftkv_session_cluster(pytestconfig: pytest.Config) -> Iterator[LocalCluster]:
    with _running_cluster(nodes=pytestconfig.getoption("--raftkv-nodes")) as cluster:
        yield cluster


@pytest.fixture
def raftkv_cluster(_raftkv_session_cluster: LocalCluster) -> LocalCluster:
    """Provide a cluster shared by all tests. Before each test, nodes are brought back up and faults are removed."""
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
    """Provide a new cluster for a single test, which is free to break it."""
    with _running_cluster(nodes=pytestconfig.getoption("--raftkv-nodes")) as cluster:
        yield cluster


@pytest.fixture
def raftkv_cluster_factory() -> Iterator[Callable[..., LocalCluster]]:
    """Provide a function that starts a cluster from `LocalCluster` arguments. The clusters stop after the test."""
    with contextlib.ExitStack() as stack:
        # `nodes` is the number of nodes. None selects the default of `LocalCluster`.
        yield lambda nodes=None, **settings: stack.enter_context(_running_cluster(nodes=nodes, **settings))


@pytest.fixture
def raftkv_namespace(request: pytest.FixtureRequest) -> str:
    """Provide a prefix for the keys of one test, so that tests on one cluster do not see each other's keys."""
    return f"{re.sub(r'[^A-Za-z0-9_.-]+', '-', request.node.name)}-{next(_namespace_numbers)}/"


@pytest.fixture
def raftkv_client(raftkv_cluster: LocalCluster, raftkv_namespace: str) -> Iterator[Client]:
    """Provide a client of `raftkv_cluster`. Its keys are under the prefix `raftkv_namespace`."""
    from raftkv.client import Client

    with Client(raftkv_cluster.endpoints, namespace=raftkv_namespace) as client:
        yield client


def _async_fixture(function: Callable[..., T]) -> Callable[..., T]:
    # In its strict mode, pytest-asyncio runs an async fixture only if `pytest_asyncio.fixture` has decorated it. If
    # pytest-asyncio is not installed, use the plain `pytest.fixture`, which works with anyio.
    decorator: Any = pytest.fixture
    # pytest-asyncio may also be installed but too old to have `fixture`, or too new for this version of pytest.
    with contextlib.suppress(ImportError, AttributeError):
        decorator = import_module("pytest_asyncio").fixture
    fixture: Callable[..., T] = decorator(function)
    return fixture


@_async_fixture
async def raftkv_async_client(raftkv_cluster: LocalCluster, raftkv_namespace: str) -> AsyncIterator[AsyncClient]:
    """Provide an asyncio client of `raftkv_cluster`. Its keys are under the prefix `raftkv_namespace`."""
    from raftkv.client import AsyncClient

    async with AsyncClient(raftkv_cluster.endpoints, namespace=raftkv_namespace) as client:
        yield client
