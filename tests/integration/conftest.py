"""Fixtures of several integration tests. All nodes and etcd members are real processes on loopback.

The fixtures whose names begin with `raftkv_` come from the product's own pytest plugin, `raftkv.testing.plugin`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client
from raftkv.local import LocalCluster
from tests.support.clusters import Cluster, running_cluster
from tests.support.commands import Terminal
from tests.support.etcd_user import etcd_with_user
from tests.support.operated import OperatedNodes
from tests.support.released import LAST, Release, unpack_once


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the longest test. Near the end, it would keep one process of `-n` busy long after the others."""
    items.sort(key=lambda item: item.path.name != "test_first_hour.py")


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """A terminal with a cluster directory of its own, in which nothing runs at the end."""
    with Terminal(tmp_path / "cluster") as terminal:
        yield terminal


@pytest.fixture(scope="session")
def last_release(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The latest released version."""
    return unpack_once(LAST, tmp_path_factory)


@pytest.fixture(scope="session")
def release_0_2(tmp_path_factory: pytest.TempPathFactory) -> Release:
    """The last version that knows no histories, and does not count its keys."""
    return unpack_once("0.2.0", tmp_path_factory)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[OperatedNodes]:
    """Three healthy nodes, n1 to n3, that hold k=old. Their data directories are `tmp_path/NAME`."""
    with OperatedNodes(tmp_path) as site:
        site.up(*site.names)
        site.wait_healthy(*site.names)
        site.put("n1", "k", "old")
        yield site


@pytest.fixture(scope="module")
def _etcd_of_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster("etcd", tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def etcd(_etcd_of_module: Cluster) -> LocalCluster:
    """Three members of etcd, which the tests of a file share. Each test finds them healthy."""
    _etcd_of_module.heal()
    return _etcd_of_module.local


@pytest.fixture(scope="module")
def _etcd_with_user_of_module(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with etcd_with_user(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
def cluster_of_kind(request: pytest.FixtureRequest) -> Callable[[str], LocalCluster]:
    """A function that returns three healthy nodes of the kind "raftkv", "etcd" or "etcd-3.5-user".

    Clients connect to `etcd_user.url(cluster)`, which includes a login if the cluster needs one.
    """

    def get(kind: str) -> LocalCluster:
        if kind == "raftkv":
            return request.getfixturevalue("raftkv_cluster")
        cluster = request.getfixturevalue("_etcd_of_module" if kind == "etcd" else "_etcd_with_user_of_module")
        cluster.heal()
        return cluster.local

    return get


@pytest.fixture
def endpoints(raftkv_cluster: LocalCluster) -> tuple[str, ...]:
    """The addresses for `client`, `other` and `blocking_client`. A file overrides this to run its tests on etcd."""
    return raftkv_cluster.endpoints


@pytest.fixture
async def client(endpoints: tuple[str, ...], raftkv_namespace: str) -> AsyncIterator[AsyncClient]:
    """An async client whose keys have a prefix for this test alone."""
    async with AsyncClient(endpoints, timeout=30, namespace=raftkv_namespace) as client:
        yield client


@pytest.fixture
async def other(endpoints: tuple[str, ...], raftkv_namespace: str) -> AsyncIterator[AsyncClient]:
    """A second client with the same keys."""
    async with AsyncClient(endpoints, timeout=30, namespace=raftkv_namespace) as client:
        yield client


@pytest.fixture
def blocking_client(endpoints: tuple[str, ...], raftkv_namespace: str) -> Iterator[Client]:
    """A blocking client with the same keys as `client`."""
    with Client(endpoints, timeout=30, namespace=raftkv_namespace) as client:
        yield client
