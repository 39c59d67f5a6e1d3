"""Caches, limits and breakers are tested on raftkv and on etcd."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from raftkv import AsyncClient
from tests.integration.recipes.guarding.helpers import StartWorker
from tests.support.clusters import Cluster, running_cluster
from tests.support.kinds import KINDS


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster("etcd", tmp_path_factory.mktemp("etcd"), 1) as cluster:
        yield cluster


@pytest.fixture(params=KINDS)
def endpoints(request: pytest.FixtureRequest) -> list[str]:
    return list(request.getfixturevalue("etcd" if request.param == "etcd" else "raftkv_cluster").endpoints)


@pytest.fixture
async def start_worker(client: AsyncClient, tmp_path: Path) -> AsyncIterator[StartWorker]:
    """Runs a function of worker.py in a process, and waits until it is ready."""
    started = []

    async def start(job: str) -> asyncio.subprocess.Process:
        arguments = Path(__file__).with_name("worker.py"), job, ",".join(client.endpoints), client.namespace, tmp_path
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
