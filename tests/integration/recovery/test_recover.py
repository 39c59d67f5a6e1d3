"""Two of three nodes are lost for good with their disks; the cluster begins anew with what the third has.

L1, L7, W3 and X3 over it: nothing that the old cluster gave out is taken for something new.
"""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
from pathlib import Path

import pytest

from raftkv.client import AsyncClient, Client, Compacted, Guard, KeyValue, LockLost
from raftkv.local import AsyncLocalCluster
from raftkv.local.layout import Layout
from tests.support.backups import BUMP, check_alike, check_goes_on, content, offline
from tests.support.commands import ask_raftkv
from tests.support.nodes import OFTEN, Nodes, http
from tests.support.sessions import Talk, revision_of
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow]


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
        AsyncLocalCluster(3, directory=directory) as cluster,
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


@pytest.mark.timeout(200)
async def test_one_node_that_is_left_begins_a_new_cluster(tmp_path: Path) -> None:
    old = await lose_a_majority(tmp_path / "old")
    told = offline("recover", old.directory, "--data-dir", tmp_path / "new")
    (node,) = (node for node in old.layout.nodes if node.name == old.survivor)
    endpoint = old.layout.client(node)
    with Nodes(tmp_path, 0) as nodes:
        nodes.start_as_told("new", shlex.split(told.splitlines()[-1]))
        async with AsyncClient([endpoint], timeout=30) as client:
            (member,) = await client.cluster.members()
            assert member.name == old.survivor
            await check_nothing_comes_twice(client, endpoint, old)
        nodes.stop("new")


@pytest.mark.timeout(300)
async def test_three_nodes_begin_with_what_one_has(tmp_path: Path) -> None:
    """Each from the same directory, at the old addresses; they are alike, and go on as any cluster."""
    old = await lose_a_majority(tmp_path / "old")
    layout = Layout(tmp_path / "new", old.layout.host, old.layout.nodes)
    members = ",".join(f"{node.name}={layout.peer(node)}" for node in layout.nodes)
    for name in layout.names:
        options = ("--name", name, "--data-dir", layout.data(name), "--initial-cluster", members)
        told = offline("recover", old.directory, *options)
        assert "find the new cluster automatically" in told
    layout.save(None)
    async with (
        AsyncLocalCluster(directory=layout.directory, arguments=OFTEN) as cluster,
        AsyncClient(cluster.endpoints, timeout=30) as client,
    ):
        await check_nothing_comes_twice(client, cluster.endpoints[0], old)
        await check_alike(cluster)
        await check_goes_on(cluster, client)


@pytest.mark.timeout(300)
def test_each_way_out_ends_with_a_cluster_that_serves(tmp_path: Path) -> None:
    """The rows of docs/operate/recovery.md, and what `recover` and the node say, each followed to the letter."""
    with Nodes(tmp_path, 3) as nodes:
        n1, n2, old = tmp_path / "n1", tmp_path / "n2", tmp_path / "old"

        def write(name: str = "n1") -> int:
            with Client(nodes.client[name], timeout=60) as client:
                assert client.get("k").text == "acknowledged"
                return client.put("k", "acknowledged").revision

        def recover(*words: object) -> str:
            _, out, error = ask_raftkv(nodes.spare, "recover", *words)
            return out + error

        def run_as_printed(told: str) -> int:
            nodes.start("n1", *shlex.split(told.splitlines()[-1])[2:])
            revision = write()
            nodes.stop("n1")
            shutil.rmtree(n1)
            return revision

        for name in nodes.names:
            nodes.start(name)
        with Client(nodes.endpoints, timeout=60) as client:
            client.put("k", "acknowledged")
            until(lambda: not any(member.is_learner for member in client.cluster.members()), "all vote")
        for name in ("n1", "n2"):
            write(name)  # it has applied every change of the members
        for name in nodes.names:
            nodes.kill(name)

        # A majority of the directories: start their nodes as they are.
        assert "you can simply restart the nodes" in recover(n1, n2, "--data-dir", tmp_path / "unused")
        nodes.start("n1")
        nodes.start("n2")
        last = write()
        nodes.kill("n1")
        nodes.kill("n2")

        # Several, but no majority, because one is a copy. The node is started with its old settings at first.
        n1.rename(old)
        copy = shutil.copytree(n2, tmp_path / "copy")
        told = recover(old, copy, "--data-dir", n1, "--name", "n1")
        assert f"{copy} does not count towards a majority" in told
        (flag,) = re.findall(r"keep the directory, and start the node with `(.*)`", nodes.refusal("n1"))
        nodes.start("n1", *flag.split())
        first = write()
        assert first > last + BUMP
        nodes.stop("n1")
        shutil.rmtree(n1)

        # A damaged directory is named alone and salvaged. This is a second recovery, so the numbers go further.
        (copy / "log" / "CURRENT").write_text("damaged")
        assert "recover from it alone" in recover(old, copy, "--data-dir", n1)
        assert "use --salvage" in recover(copy, "--data-dir", n1)
        again = ("--data-dir", n1, "--bump-revision", 2 * BUMP)
        assert "--name: is required" in recover(copy, *again, "--salvage")
        assert run_as_printed(recover(copy, *again, "--salvage", "--name", "n1")) > first + BUMP // 2

        # Then from the others without it, and with a token that keeps the old nodes out.
        assert run_as_printed(recover(old, *again, "--initial-cluster-token", "another one")) > first + BUMP // 2


def test_an_alarm_comes_back_with_a_backup_and_is_cleared_as_documented(tmp_path: Path) -> None:
    with Nodes(tmp_path, 1) as nodes, Client(nodes.endpoints, timeout=60) as client:
        endpoint, backup = nodes.client["n1"], str(tmp_path / "backup")
        nodes.start("n1")
        client.put("k", "v")
        http(endpoint, "/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": 1})
        assert ask_raftkv(endpoint, "snapshot", "save", backup)[0] == 0
        nodes.kill("n1")
        shutil.rmtree(tmp_path / "n1")
        options = ("--name", "n1", "--data-dir", str(tmp_path / "n1"), "--initial-cluster", f"n1={nodes.peer['n1']}")
        assert ask_raftkv(endpoint, "snapshot", "restore", backup, *options, "--bump-revision", str(2 * BUMP))[0] == 0
        nodes.start("n1")
        assert client.maintenance.alarms()
        assert "NOSPACE" in ask_raftkv(endpoint, "alarm", "disarm")[1]
        with Client(endpoint, timeout=60) as new:
            assert new.put("k", "w").revision > 2 * BUMP
