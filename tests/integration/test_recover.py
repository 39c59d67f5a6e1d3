"""Two of three nodes are lost for good with their disks; the cluster begins anew with what the third has.

L1, L7, W3 and X3 over it: nothing that the old cluster gave out is taken for something new.
"""

from __future__ import annotations

import asyncio
import shlex
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from raftkv.client import AsyncClient, Compacted, Guard, KeyValue, LockLost
from raftkv.local import AsyncLocalCluster
from raftkv.local.layout import Layout
from tests.integration.nodes import PATIENT
from tests.integration.test_exactly_once import Talk, revision_of
from tests.integration.test_restore import BUMP, check_alike, check_goes_on, content, raftkv

pytestmark = [pytest.mark.integration, pytest.mark.slow]


class Old:
    """A cluster that has ended: what it had, and what it had given out."""

    def __init__(self, layout: Layout, survivor: str) -> None:
        self.layout = layout
        self.survivor = survivor
        self.content: dict[bytes, KeyValue] = {}
        self.lock = Guard(b"", 0)
        self.session = 0
        self.revision = 0

    @property
    def directory(self) -> Path:
        return self.layout.data(self.survivor)


async def lose_a_majority(directory: Path) -> Old:
    """Writes, a lock and a session; then all nodes die, and the disks of all but the leader are gone."""
    async with (
        AsyncLocalCluster(3, directory=directory, arguments=PATIENT) as cluster,
        AsyncClient(cluster.endpoints, timeout=30) as client,
    ):
        old = Old(cluster.layout, await cluster.wait_leader())  # it has every write that was answered
        await asyncio.gather(*(client.put(f"k/{number % 70}", str(number)) for number in range(300)))
        lock = await client.lock("job", ttl=60).acquire()
        old.lock = Guard(lock.key, lock.fence)
        talk = Talk(cluster.endpoint(old.survivor))
        old.session = await talk.open()
        assert revision_of(await talk.put("once", old.session, 1))
        old.revision = (await client.put("last", "", guards=[old.lock])).revision
        old.content = await content(client)
        assert await cluster.wait_leader() == old.survivor
        await cluster.kill("all")
        await talk.close()
    for name in old.layout.names:
        if name != old.survivor:
            shutil.rmtree(old.layout.data(name))
    return old


async def check_nothing_comes_twice(client: AsyncClient, endpoint: str, old: Old) -> None:
    found = await content(client)
    assert found == old.content
    # The lock is held by its token, and the holder may write.
    revision = (await client.put("x", "", guards=[old.lock])).revision
    assert revision > old.revision + BUMP
    with pytest.raises(Compacted):
        async with client.watch("k/", prefix=True, start_revision=old.revision) as resumed:
            await asyncio.wait_for(anext(resumed), 60)
    talk = Talk(endpoint)
    refused = await talk.put("once", old.session, 2)
    assert (refused.error.reason, refused.error.executed) == ("SESSION_EXPIRED", "no")
    assert await talk.open() > old.session
    await talk.close()
    await client.revoke_lease(old.content[bytes(old.lock.key)].lease)
    async with client.lock("job", ttl=10, timeout=60) as again:
        assert again.fence > old.revision + BUMP > old.lock.token
        with pytest.raises(LockLost):
            await client.put("x", "", guards=[old.lock])


@asynccontextmanager
async def running(command: str) -> AsyncIterator[None]:
    """A node, started with just what `recover` said."""
    program, *arguments = shlex.split(command)
    assert program == "raftkv"
    node = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "raftkv", *arguments), stderr=asyncio.subprocess.DEVNULL
    )
    try:
        yield
    finally:
        node.terminate()
        assert await node.wait() == 0


@pytest.mark.timeout(200)
async def test_one_node_that_is_left_begins_a_new_cluster(tmp_path: Path) -> None:
    old = await lose_a_majority(tmp_path / "old")
    told = await raftkv("recover", old.directory, "--data-dir", tmp_path / "new")
    (node,) = (node for node in old.layout.nodes if node.name == old.survivor)
    endpoint = old.layout.client(node)
    async with running(told.splitlines()[-1]), AsyncClient([endpoint], timeout=30) as client:
        (member,) = await client.cluster.members()
        assert member.name == old.survivor
        await check_nothing_comes_twice(client, endpoint, old)


@pytest.mark.timeout(300)
async def test_three_nodes_begin_with_what_one_has(tmp_path: Path) -> None:
    """Each from the same directory, at the old addresses; they are alike, and go on as any cluster."""
    old = await lose_a_majority(tmp_path / "old")
    layout = Layout(tmp_path / "new", old.layout.host, old.layout.nodes)
    members = ",".join(f"{node.name}={layout.peer(node)}" for node in layout.nodes)
    for name in layout.names:
        options = ("--name", name, "--data-dir", layout.data(name), "--initial-cluster", members)
        told = await raftkv("recover", old.directory, *options)
        assert "find the new cluster automatically" in told
    layout.save(None)
    async with (
        AsyncLocalCluster(
            directory=layout.directory, arguments=("--snapshot-entries", "20", "--snapshot-catchup-entries", "5")
        ) as cluster,
        AsyncClient(cluster.endpoints, timeout=30) as client,
    ):
        await check_nothing_comes_twice(client, cluster.endpoints[0], old)
        await check_alike(cluster)
        await check_goes_on(cluster, client)
