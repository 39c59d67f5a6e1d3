"""Fixtures that run each test of caches, limits and breakers on real nodes of raftkv and of etcd."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from raftkv import AsyncClient
from raftkv.local import LocalCluster
from tests.integration.recipes.guarding.helpers import StartWorker
from tests.support.clusters import Cluster, running_cluster
from tests.support.etcd_user import url
from tests.support.kinds import RECIPE_KINDS


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Yield one member of etcd, which the tests of a file share."""
    with running_cluster("etcd", tmp_path_factory.mktemp("etcd"), 1) as cluster:
        yield cluster


@pytest.fixture(params=RECIPE_KINDS)
def raftkv_or_etcd(request: pytest.FixtureRequest, cluster_of_kind: Callable[[str], LocalCluster]) -> LocalCluster:
    """Return three raftkv nodes, one member of etcd, or three members of etcd 3.5 with authentication."""
    return request.getfixturevalue("etcd").local if request.param == "etcd" else cluster_of_kind(request.param)


@pytest.fixture
def endpoints(raftkv_or_etcd: LocalCluster) -> str:
    return url(raftkv_or_etcd)


@pytest.fixture
async def start_worker(client: AsyncClient, tmp_path: Path) -> AsyncIterator[StartWorker]:
    """Yield a function that runs a function of worker.py in a process, and waits until that process is ready."""
    started = []

    async def start(job: str) -> asyncio.subprocess.Process:
        arguments = Path(__file__).with_name("worker.py"), job, url(client), client.namespace, tmp_path
        process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdin=-1, stdout=-1)
        started.append(process)
        assert process.stdout is not None
        assert await process.stdout.readline() == b"ready\n"
        return process

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
        await process.communicate(b"\n")
