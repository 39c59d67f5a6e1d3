"""Restoring a local cluster from a backup, and checking a cluster that has begun anew."""

from __future__ import annotations

from pathlib import Path

from raftkv.client import AsyncClient, KeyValue
from raftkv.local import AsyncLocalCluster
from raftkv.local.layout import Layout
from tests.support.commands import call_raftkv

BUMP = 1_000_000_000


def offline(*words: object) -> str:
    """Run a command that works on files and must succeed. Return its stdout."""
    code, out, error = call_raftkv(*words)
    assert code == 0, error
    return out.decode()


def restore(file: Path, layout: Layout, *arguments: object) -> None:
    """Make the data directories of a cluster that is started then."""
    members = ",".join(f"{node.name}={layout.peer(node)}" for node in layout.nodes)
    for name in layout.names:
        options = ("--name", name, "--data-dir", layout.data(name), "--initial-cluster", members)
        offline("snapshot", "restore", file, *options, *arguments)  # makes what is missing above the directory
    layout.save(None)


async def content(client: AsyncClient) -> dict[bytes, KeyValue]:
    return {item.key: item async for item in client.scan("")}


async def check_alike(cluster: AsyncLocalCluster) -> None:
    """HashKV of all nodes at one revision, once each has it."""
    revision = 0
    for endpoint in cluster.endpoints:
        async with AsyncClient([endpoint], timeout=20) as client:
            revision = max(revision, (await client.range("none")).revision)  # linearizable: it has caught up
    async with AsyncClient(cluster.endpoints, timeout=20) as client:
        hashes = await client.maintenance.hash_kv(revision)
    assert len(hashes) == len(cluster.endpoints)
    assert len({(each.hash, each.compact_revision) for each in hashes}) == 1


async def check_goes_on(cluster: AsyncLocalCluster, client: AsyncClient) -> None:
    """A node that was away gets a snapshot; all of them start again on what they have."""
    leader = await cluster.wait_leader()
    late = next(name for name in cluster.names if name != leader)
    await cluster.kill(late)
    for number in range(100):
        await client.put(f"more/{number % 7}", str(number))
    await cluster.restart(late)
    await check_alike(cluster)
    before = await content(client)
    await cluster.kill("all")
    await cluster.restart("all")
    assert await content(client) == before
    await check_alike(cluster)
