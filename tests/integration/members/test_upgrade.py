"""Nodes of the last release and of this version in one cluster, under load: on the way up and on the way back.

The nodes are real processes. `last_release.command` runs the code of that release, and `NODE_COMMAND` runs today's.

`Callers` writes, reads, counts, watches and holds a lock during its block. When the block ends, it asserts that no call
has failed, that every write was applied exactly once, that the watch has missed nothing, and that the lock was held
throughout.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client
from raftkv.local import AsyncLocalCluster, LocalCluster, LocalClusterError, UpgradeFailed, UpgradeStep
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.callers import Callers
from tests.support.nodes import Nodes, http
from tests.support.released import Release, unpack_once
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.failover]

WRITES_BETWEEN = 30
"""The number of writes that must succeed between two restarts."""

# Long timeouts keep a busy machine from changing the leader. They are flags, since they must reach an old release.
PATIENT = ("--heartbeat-ms=400", "--election-ms=2000")


async def switch(cluster: AsyncLocalCluster, callers: Callers, names: Sequence[str], command: Sequence[str]) -> None:
    """Restart these nodes with another command, one after the other, each under load."""
    for name in names:
        assert await cluster.restart(name, command=command) == [name]
        await callers.load.wait_writes(WRITES_BETWEEN, timeout_s=30)


async def leader_last(cluster: AsyncLocalCluster) -> list[str]:
    """Return the names of the followers, and then that of the leader."""
    leader = await cluster.wait_leader()
    return [*(name for name in cluster.names if name != leader), leader]


async def test_callers_notice_nothing_while_all_nodes_are_upgraded(last_release: Release) -> None:
    async with (
        AsyncLocalCluster(3, command=last_release.command) as cluster,
        AsyncClient(cluster.endpoints, timeout=30.0) as client,
        Callers(client, writers=2, readers=1) as callers,
    ):
        await callers.load.wait_writes(WRITES_BETWEEN, timeout_s=30)
        await switch(cluster, callers, await leader_last(cluster), NODE_COMMAND)


async def test_callers_notice_nothing_on_the_way_back(last_release: Release) -> None:
    """While one node is old, no new feature is enabled. So the others can go back, even after a new node has led."""
    async with (
        AsyncLocalCluster(3, command=last_release.command) as cluster,
        AsyncClient(cluster.endpoints, timeout=30.0) as client,
        Callers(client, writers=2, readers=1) as callers,
    ):
        *others, old = await leader_last(cluster)
        await switch(cluster, callers, others, NODE_COMMAND)
        # The only old node hands over to a new one, and follows it for a while.
        await cluster.restart(old)
        assert await cluster.wait_leader() != old
        await callers.load.wait_writes(WRITES_BETWEEN, timeout_s=30)
        back = [name for name in await leader_last(cluster) if name != old]
        await switch(cluster, callers, back, last_release.command)


def hashes_at(cluster: LocalCluster, revision: int) -> set[int]:
    """Return the distinct hashes that the nodes have for their data up to a revision."""
    hashes = set()
    for endpoint in cluster.endpoints:
        with Client([endpoint], timeout=30) as client:
            # The node answers once it has applied all earlier writes.
            client.get("k/0")
            hashes.update(each.hash for each in client.maintenance.hash_kv(revision))
    return hashes


def test_the_data_of_old_nodes_opens_in_new_ones(last_release: Release, tmp_path: Path) -> None:
    with (
        LocalCluster(3, directory=tmp_path / "c", command=last_release.command) as cluster,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        written = {f"k/{number}": client.put(f"k/{number}", f"{number}").revision for number in range(200)}
        client.put("leased", "1", lease=client.grant_lease(3600).id)
        client.delete("k/7")
        compacted = client.put("k/8", "again").revision
        client.compact(compacted)
        revision_of_deleted_put = written.pop("k/7")
        written["k/8"] = compacted
        hashes = hashes_at(cluster, compacted)
        # The new code has to replay this node's log.
        cluster.kill("n2")
        last = client.put("last", "1").revision
    with LocalCluster(directory=tmp_path / "c") as cluster, Client(cluster.endpoints, timeout=30) as client:
        assert {item.key.decode(): item.mod_revision for item in client.range("k/", prefix=True)} == written
        assert hashes_at(cluster, compacted) == hashes
        assert len(hashes) == 1
        leased = client.get("leased")
        assert leased is not None
        assert leased.lease != 0
        assert client.get("k/7") is None
        assert revision_of_deleted_put < last < client.put("next", "1").revision


@pytest.mark.parametrize("version", ["0.10.0", pytest.param("0.1.0", marks=pytest.mark.full)])
def test_nodes_before_0_11_are_refused_until_all_are_stopped_and_upgraded(version, tmp_path, tmp_path_factory):
    """Both sides log how to upgrade. The old majority keeps serving, and its writes survive the upgrade."""
    with Nodes(tmp_path, 3) as nodes:
        nodes.command = unpack_once(version, tmp_path_factory).command
        for name in nodes.names:
            nodes.start(name)
        with Client(nodes.endpoints, timeout=60) as client:
            client.put("k", "before")
        nodes.stop("n1")
        nodes.command = NODE_COMMAND
        nodes.start("n1")
        for name in ("n1", "n2"):
            until(lambda name=name: "upgrade every node to 0.11.0 first, or stop all nodes" in nodes.log(name))
        with Client(nodes.endpoints[1:], timeout=60) as client:
            client.put("k", "beside the refusal")
        assert http(nodes.client["n1"], "/health")[0] == 503

        for name in nodes.names:
            nodes.stop(name)
        for name in nodes.names:
            nodes.start(name)
        with Client(nodes.client["n1"], timeout=60) as client:
            assert client.get("k").value == b"beside the refusal"


async def test_an_upgrade_takes_followers_first_and_hands_over(last_release: Release) -> None:
    steps: list[UpgradeStep] = []
    async with (
        AsyncLocalCluster(3, command=last_release.command, arguments=PATIENT) as cluster,
        AsyncClient(cluster.endpoints, timeout=30.0) as client,
        Callers(client, writers=2, readers=1),
    ):
        leader = await cluster.wait_leader()
        await cluster.upgrade(report=steps.append)
        assert [(step.event, step.node) for step in steps] == [
            *(("upgraded", name) for name in cluster.names if name != leader),
            ("handed_over", leader),
            ("upgraded", leader),
        ]
        assert {cluster.process(name).command[: len(NODE_COMMAND)] for name in cluster.names} == {NODE_COMMAND}


# These commands stand for bad versions. One is missing, one ends at once, and one runs but never serves.
MISSING = ("/nowhere/python", "-m", "raftkv", "node")
ENDS = (sys.executable, "-c", "raise SystemExit('this version is broken')")
SILENT = (sys.executable, "-c", "import time; time.sleep(600)")


@pytest.mark.parametrize(
    ("command", "reason"),
    [(MISSING, "No such file"), (ENDS, "this version is broken"), (SILENT, "not healthy .* after 3 s")],
    ids=["missing", "ends", "silent"],
)
async def test_the_nodes_go_back_when_one_does_not_serve(command: Sequence[str], reason: str) -> None:
    """The upgrade gives up on the first follower after at most 3 s, and all nodes run the previous command again."""
    async with (
        AsyncLocalCluster(3) as cluster,
        AsyncClient(cluster.endpoints, timeout=30.0) as client,
        Callers(client, writers=2, readers=1),
    ):
        with pytest.raises(UpgradeFailed, match=reason) as failure:
            await cluster.upgrade(command, gate_s=3.0)
        assert failure.value.node != await cluster.leader()
        assert "all nodes are running the previous version and serving requests" in str(failure.value)
        assert all(cluster.process(name).alive for name in cluster.names)
        await cluster.wait_healthy()
        assert {cluster.process(name).command[: len(NODE_COMMAND)] for name in cluster.names} == {NODE_COMMAND}


async def test_nodes_that_were_upgraded_go_back_too(last_release: Release, tmp_path: Path) -> None:
    """The second node fails, so the first, which served, returns as well."""
    once = tmp_path / "once"
    # `mkdir` succeeds only once, so the first node starts normally and the second exits with code 3.
    script = f'mkdir {once} || exec {sys.executable} -c "raise SystemExit(3)"; exec "$@"'
    command = ("sh", "-c", script, "sh", *NODE_COMMAND)
    steps: list[UpgradeStep] = []
    async with (
        AsyncLocalCluster(3, command=last_release.command) as cluster,
        AsyncClient(cluster.endpoints, timeout=30.0) as client,
        Callers(client, writers=2, readers=1),
    ):
        with pytest.raises(UpgradeFailed, match="exited with code 3"):
            await cluster.upgrade(command, report=steps.append)
        assert [step.event for step in steps] == ["upgraded", "failed", "returned", "returned"]
        assert [step.node for step in steps[2:]] == [steps[1].node, steps[0].node]
        assert all(cluster.process(name).alive for name in cluster.names)
        await cluster.wait_healthy()


def test_a_cluster_that_lacks_a_node_is_left_alone(raftkv_cluster: LocalCluster) -> None:
    cluster = raftkv_cluster
    cluster.kill("n2")
    pids = {name: cluster.process(name).pid for name in cluster.names}
    with pytest.raises(LocalClusterError, match="n2 is exited: an upgrade needs every node"):
        cluster.upgrade()
    assert {name: cluster.process(name).pid for name in cluster.names} == pids
