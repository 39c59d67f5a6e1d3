"""`raftkv recover` begins a new cluster with the data of a node that has survived the loss of a majority.

No revision, fencing token or session of the old cluster may be taken for a new one (invariants L1, L7, W3 and X3). So a
recovery raises the revision by at least `BUMP`, which is 1,000,000,000, and compacts the history.

All nodes are real processes. `offline` runs a command that must succeed, and returns its output. `content` reads all
keys. `Talk` is a raw session stream, whose `put` takes a key, a session and a sequence number. `check_alike` asserts
that all nodes have the same hash. `check_goes_on` asserts that the data survives the restart of a lagging follower and
then of all nodes. `nodes.refusal` returns the log of a start that must fail.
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


class LostCluster:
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


async def lose_a_majority(directory: Path) -> LostCluster:
    """Run a cluster with writes, a held lock and a session. Then kill it, and delete all disks but the leader's."""
    async with (
        AsyncLocalCluster(3, directory=directory) as cluster,
        AsyncClient(cluster.endpoints, timeout=30) as client,
    ):
        # The leader has every acknowledged write.
        old = LostCluster(cluster.layout, await cluster.wait_leader())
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


async def check_nothing_comes_twice(client: AsyncClient, endpoint: str, old: LostCluster) -> None:
    """Assert that the new cluster has the old data, and that its revisions, sessions and tokens are all new."""
    found = await content(client)
    assert found == old.content
    # The old holder still has the lock, and may write.
    revision = (await client.put("x", "", guards=[old.lock])).revision
    assert revision > old.revision + BUMP
    # A watch cannot resume at a revision of the old cluster.
    with pytest.raises(Compacted):
        async with client.watch("k/", prefix=True, start_revision=old.revision) as resumed:
            await asyncio.wait_for(anext(resumed), 60)
    # The old session is unknown, and a new one gets another ID.
    talk = Talk(endpoint)
    refused = await talk.put("once", old.session, 2)
    assert refused.error.reason == "SESSION_EXPIRED"
    assert refused.error.executed == "no"
    assert await talk.open() != old.session
    await talk.close()
    # The next holder gets a higher token, and the old token is refused.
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
        # The last line of the output is the command that starts the node.
        nodes.start_as_told("new", shlex.split(told.splitlines()[-1]))
        async with AsyncClient([endpoint], timeout=30) as client:
            (member,) = await client.cluster.members()
            assert member.name == old.survivor
            await check_nothing_comes_twice(client, endpoint, old)
        nodes.stop("new")


@pytest.mark.timeout(300)
async def test_three_nodes_begin_with_what_one_has(tmp_path: Path) -> None:
    """Three nodes are recovered from the same directory, at the old addresses, and form a working cluster."""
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
    """The test follows each row of docs/operate/recovery.md, and the messages of `recover` and the node, literally."""
    with Nodes(tmp_path, 3) as nodes:
        n1 = tmp_path / "n1"
        n2 = tmp_path / "n2"
        old = tmp_path / "old"

        def write(name: str = "n1") -> int:
            """Assert that the node has the acknowledged value, write it again, and return the revision."""
            with Client(nodes.client[name], timeout=60) as client:
                assert client.get("k").text == "acknowledged"
                return client.put("k", "acknowledged").revision

        def recover(*words: object) -> str:
            _, out, error = ask_raftkv(nodes.spare, "recover", *words)
            return out + error

        def run_as_printed(told: str) -> int:
            """Start n1 with the command that `recover` has printed, write, and delete n1 again. Return the revision."""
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
            # After this write, the node has applied every change of the members.
            write(name)
        for name in nodes.names:
            nodes.kill(name)

        # A majority of the directories is left, so their nodes can start as they are.
        assert "you can simply restart the nodes" in recover(n1, n2, "--data-dir", tmp_path / "unused")
        nodes.start("n1")
        nodes.start("n2")
        last = write()
        nodes.kill("n1")
        nodes.kill("n2")

        # Two directories are left, but one is a copy and does not count. The recovered node refuses its old settings,
        # and names the flag that it needs.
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

        # A damaged directory must be named alone and salvaged. This second recovery goes beyond the first.
        (copy / "log" / "CURRENT").write_text("damaged")
        assert "recover from it alone" in recover(old, copy, "--data-dir", n1)
        assert "use --salvage" in recover(copy, "--data-dir", n1)
        again = ("--data-dir", n1)
        assert "--name: is required" in recover(copy, *again, "--salvage")
        second = run_as_printed(recover(copy, *again, "--salvage", "--name", "n1"))
        assert second > first

        # The sound directory is recovered without the damaged one, and with a token that keeps the old nodes out.
        assert run_as_printed(recover(old, *again, "--initial-cluster-token", "another one")) > second


def test_an_alarm_comes_back_with_a_backup_and_is_cleared_as_documented(tmp_path: Path) -> None:
    with Nodes(tmp_path, 1) as nodes, Client(nodes.endpoints, timeout=60) as client:
        endpoint = nodes.client["n1"]
        backup = str(tmp_path / "backup")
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
