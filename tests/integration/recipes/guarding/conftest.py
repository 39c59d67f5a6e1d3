"""Caches, limits and breakers are tested on raftkv and on etcd."""

from __future__ import annotations

import asyncio
import sys
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client
from raftkv.local import LocalCluster
from tests.integration.coordination.test_on_etcd import Etcd

StartWorker = Callable[[str], Awaitable[asyncio.subprocess.Process]]
only_raftkv = pytest.mark.parametrize("endpoints", ["raftkv"], indirect=True)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcd]:
    etcd = Etcd(tmp_path_factory.mktemp("etcd"), 1)
    try:
        etcd.leader()
        yield etcd
    finally:
        etcd.stop()


@pytest.fixture(params=["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def endpoints(request: pytest.FixtureRequest) -> list[str]:
    return list(request.getfixturevalue("etcd" if request.param == "etcd" else "raftkv_cluster").endpoints)


@pytest.fixture
async def client(endpoints: list[str]) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(endpoints, timeout=30, namespace=f"{uuid.uuid4().hex}/") as client:
        yield client


@pytest.fixture
async def other(client: AsyncClient) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(client.endpoints, timeout=30, namespace=client.namespace) as other:
        yield other


@pytest.fixture
def blocking_client(endpoints: list[str]) -> Iterator[Client]:
    with Client(endpoints, timeout=30, namespace=f"{uuid.uuid4().hex}/") as client:
        yield client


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


async def eventually(ask: Callable[[], Awaitable[object]], expected: object) -> None:
    async with asyncio.timeout(30):
        while await ask() != expected:  # noqa: ASYNC110 - no event tells it
            await asyncio.sleep(0.01)


async def kill(cluster: LocalCluster, role: str) -> str:
    """Kill the "leader" or a "follower". Returns its name."""
    leader = await asyncio.to_thread(cluster.wait_leader, timeout_s=30)
    name = leader if role == "leader" else next(each for each in cluster.names if each != leader)
    await asyncio.to_thread(cluster.kill, name)
    return name
