"""Restores a cluster of real node processes from a backup, and checks that the restored cluster works."""

from __future__ import annotations

from pathlib import Path

from raftkv.client import AsyncClient, KeyValue
from raftkv.local import AsyncLocalCluster
from raftkv.local.layout import Layout
from tests.support.commands import call_raftkv

BUMP = 1_000_000_000
"""The amount by which a restore raises the revision by default."""


def offline(*words: object) -> str:
    """Run a command that works on files and must succeed. Return its stdout."""
    code, out, error = call_raftkv(*words)
    assert code == 0, error
    return out.decode()


def restore(file: Path, layout: Layout, *arguments: object) -> None:
    """Create the data directory of each node in `layout` from the backup `file`. The caller starts the cluster."""
    members = ",".join(f"{node.name}={layout.peer(node)}" for node in layout.nodes)
    for name in layout.names:
        options = ("--name", name, "--data-dir", layout.data(name), "--initial-cluster", members)
        # The command also creates the missing parents of the data directory.
        offline("snapshot", "restore", file, *options, *arguments)
    layout.save(None)


async def content(client: AsyncClient) -> dict[bytes, KeyValue]:
    """Return every key of the cluster with its item."""
    return {item.key: item async for item in client.scan("")}


async def check_alike(cluster: AsyncLocalCluster) -> None:
    """Assert that all nodes have the same HashKV at the latest revision."""
    revision = 0
    for endpoint in cluster.endpoints:
        async with AsyncClient([endpoint], timeout=20) as client:
            # The read is linearizable, so it returns only when this node has caught up.
            revision = max(revision, (await client.range("none")).revision)
    async with AsyncClient(cluster.endpoints, timeout=20) as client:
        hashes = await client.maintenance.hash_kv(revision)
    assert len(hashes) == len(cluster.endpoints)
    assert len({(each.hash, each.compact_revision) for each in hashes}) == 1


async def check_goes_on(cluster: AsyncLocalCluster, client: AsyncClient) -> None:
    """Assert that a node catches up after missing 100 writes, and that all data survives a restart of all nodes.

    With small snapshot settings, the node that was away needs a snapshot to catch up.
    """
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
