"""The lock "a" ignores the nested lock "a/1", and still excludes the programs that wait for nested locks.

Those programs are etcdctl and the clients of 0.11.0. The nodes are real processes of etcd, of 0.11.0 or of this
version. The holder and each waiter of the lock NAME have one key, `NAME/<lease id in hex>`.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys

import pytest

from raftkv import AsyncClient, LockTimeout
from raftkv.local import LocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.clusters import ETCD_COMMAND, etcdctl_environment
from tests.support.released import unpack_once
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return unpack_once("0.11.0", tmp_path_factory)


@pytest.fixture(
    scope="module",
    params=["new", "old", "mixed", pytest.param("etcd", marks=[pytest.mark.system, pytest.mark.full])],
)
def endpoints(request, old):
    """Make `client` connect to three nodes. A mixed cluster has two nodes of this version and one of 0.11.0."""
    command = {"new": NODE_COMMAND, "etcd": ETCD_COMMAND}.get(request.param, old.command)
    with LocalCluster(3, command=command, base_port=None) as cluster:
        if request.param == "mixed":
            for name in cluster.names[:2]:
                cluster.restart(name, command=NODE_COMMAND)
                cluster.wait_healthy()
        yield cluster.endpoints
        cluster.close(grace_s=0)


@pytest.fixture(params=["0.11.0", pytest.param("etcdctl", marks=pytest.mark.system)])
def other_program(request, endpoints, old, raftkv_namespace):
    """A context manager that runs `lock a` of another program. That prints a line once it holds the lock."""
    if request.param == "etcdctl":
        words, variables = ["etcdctl"], etcdctl_environment(endpoints)
    else:
        words = [sys.executable, "-P", "-m", "raftkv"]
        variables = {**old.environment, "RAFTKV_ENDPOINTS": ",".join(endpoints)}

    @contextlib.asynccontextmanager
    async def run():
        name = f"{raftkv_namespace}a"
        process = await asyncio.create_subprocess_exec(*words, "lock", name, stdout=subprocess.PIPE, env=variables)
        try:
            yield asyncio.ensure_future(process.stdout.readline())
        finally:
            process.terminate()
            await process.wait()

    return run


async def wait_for_keys(client, count):
    async def has_them():
        return len(await client.range("a/", prefix=True)) == count

    await eventually(has_them)


@pytest.mark.parametrize("timeout", [0, 30])
async def test_the_outer_lock_is_free_beside_more_than_a_page_of_nested_locks(client, timeout):
    lease = (await client.grant_lease(600)).id
    await asyncio.gather(*(client.put(f"a/{number}/{lease:x}", "nested", lease=lease) for number in range(1100)))
    assert await client.election("a").leader() is None
    async with client.lock("a", owner="outer", timeout=timeout) as lock:
        assert (await lock.holder()).text == "outer"
        with pytest.raises(LockTimeout, match="held by 'outer'"):
            await client.lock("a").acquire(timeout=0)


async def test_no_node_makes_a_waiter_wait_for_a_nested_lock(endpoints, raftkv_namespace):
    """The nested key is the waiter's predecessor, for which the Lock service of 0.11.0 would wait."""
    for endpoint in endpoints:
        async with AsyncClient(endpoint, timeout=30, namespace=raftkv_namespace) as client:
            holder = await client.lock("a", 60).acquire()
            async with client.lock("a/1", 60):
                waiter = asyncio.ensure_future(client.lock("a", 60).acquire(timeout=30))
                await wait_for_keys(client, 3)
                # A wrong grant would show during this pause.
                await asyncio.sleep(0.2)
                assert not waiter.done()
                await holder.release()
                await (await waiter).release()


async def test_a_holder_from_another_program_excludes_this_client(client, other_program):
    async with contextlib.AsyncExitStack() as running:
        assert await (await running.enter_async_context(other_program()))
        await client.lock("a/1", 60).acquire()
        with pytest.raises(LockTimeout):
            await client.lock("a").acquire(timeout=0)
        waiter = asyncio.ensure_future(client.lock("a", 60).acquire(timeout=30))
        await wait_for_keys(client, 3)
        # A wrong grant would show during this pause.
        await asyncio.sleep(0.2)
        assert not waiter.done()
    assert (await waiter).held


async def test_this_client_excludes_another_program(client, other_program):
    """The other program waits for the nested lock too. After that lock's release, only our own key is in its way."""
    nested = await client.lock("a/1", 60).acquire()
    holder = await client.lock("a", 60).acquire(timeout=30)
    async with other_program() as first_line:
        await wait_for_keys(client, 3)
        await nested.release()
        # A wrong grant would show during this pause.
        await asyncio.sleep(0.2)
        assert not first_line.done()
        await holder.release()
        assert await asyncio.wait_for(first_line, 60)
