"""The tests of once, sagas, event logs and ids run on three nodes of raftkv, and again on three of etcd."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from functools import cache

import pytest

from raftkv import AsyncClient, Client
from raftkv.local import LocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.clusters import ETCD_COMMAND


@pytest.fixture(scope="module")
def cluster_of() -> Iterator[Callable[[str], LocalCluster]]:
    commands = {"raftkv": NODE_COMMAND, "etcd": ETCD_COMMAND}
    with contextlib.ExitStack() as stack:
        yield cache(lambda kind: stack.enter_context(LocalCluster(3, command=commands[kind])))


@pytest.fixture(params=["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def cluster(request: pytest.FixtureRequest, cluster_of: Callable[[str], LocalCluster]) -> LocalCluster:
    return cluster_of(request.param)


@pytest.fixture
async def client(cluster: LocalCluster, raftkv_namespace: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(cluster.endpoints, timeout=30, namespace=raftkv_namespace) as client:
        yield client


@pytest.fixture
async def other(cluster: LocalCluster, raftkv_namespace: str) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(cluster.endpoints, timeout=30, namespace=raftkv_namespace) as client:
        yield client


@pytest.fixture
def threaded(cluster: LocalCluster, raftkv_namespace: str) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=30, namespace=raftkv_namespace) as client:
        yield client
