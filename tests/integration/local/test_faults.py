"""Each fault of a local cluster does to real nodes what it says, and `heal` ends it.

`inject(kind, target, amount)` starts a fault. Network faults make the nodes' traffic pass through proxies. `terminal`
runs real `raftkv` commands with a cluster directory of its own.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator

import psutil
import pytest

from raftkv import Client, RaftkvError
from raftkv.local import LocalCluster, LocalClusterError
from tests.support.commands import Terminal
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.failover]


@pytest.fixture(scope="module")
def shared() -> Iterator[LocalCluster]:
    """One cluster for all tests of this file. At its end, it must have left no child process."""
    before = set(psutil.Process().children())
    with LocalCluster(3) as cluster:
        yield cluster
    assert set(psutil.Process().children()) <= before


@pytest.fixture
def three_real_nodes(shared: LocalCluster) -> Iterator[LocalCluster]:
    """The shared cluster, which is healed after the test."""
    yield shared
    shared.heal()
    shared.wait_healthy()


@pytest.fixture
def client(three_real_nodes: LocalCluster) -> Iterator[Client]:
    with Client(three_real_nodes.endpoints, timeout=30) as client:
        yield client


def applied(three_real_nodes: LocalCluster, name: str) -> int:
    """Return the node's applied index."""
    return next(row.applied or 0 for row in three_real_nodes.status(timeout_s=10) if row.name == name)


def logged(three_real_nodes: LocalCluster, event: str) -> int:
    """Return how often the logs of all nodes have this event."""
    return sum(three_real_nodes.log(name).read_text().count(f'"{event}"') for name in three_real_nodes.names)


def test_a_partition_outlasts_a_restart_until_it_is_healed(three_real_nodes: LocalCluster, client: Client) -> None:
    """The isolated leader cannot serve a read even after its restart, and the fault also forbids an upgrade."""
    (alone,) = three_real_nodes.inject("partition", "leader").nodes
    three_real_nodes.wait_leader(other_than=alone, timeout_s=30)
    client.put("partition", "new")
    three_real_nodes.restart(alone)
    with pytest.raises(LocalClusterError, match="has faults"):
        three_real_nodes.upgrade()
    with Client([three_real_nodes.endpoint(alone)], timeout=30) as near:
        with pytest.raises(RaftkvError):
            near.get("partition", timeout=1)
        assert [fault.kind for fault in three_real_nodes.heal()] == ["partition"]
        assert near.get("partition") is not None


def test_a_cut_goes_one_way(three_real_nodes: LocalCluster, client: Client) -> None:
    """Nothing that a follower sends arrives. It still receives entries, but cannot ask the leader for a read."""
    # The first network fault makes new connections, through proxies. A leader sends entries over a new connection only
    # after the follower has answered there.
    three_real_nodes.heal(three_real_nodes.inject("delay", "all", "1ms").id)
    leader = three_real_nodes.wait_leader()
    other = next(name for name in three_real_nodes.names if name != leader)
    client.put("cut", "0")
    before = applied(three_real_nodes, leader)
    until(lambda: applied(three_real_nodes, other) >= before)
    three_real_nodes.inject("cut", f"{other}:all")
    client.put("cut", "1")
    # A new leader sends no entries to a node that has never answered it.
    until(lambda: applied(three_real_nodes, other) > before or three_real_nodes.leader() != leader)
    with Client([three_real_nodes.endpoint(other)]) as near, pytest.raises(RaftkvError):
        near.get("cut", timeout=0.5)


def test_the_proof_of_a_leaders_death_passes_the_proxies(three_real_nodes: LocalCluster) -> None:
    """Followers suspect a killed leader at once because its port refuses connections, even through a proxy."""
    # The proxies stay in place after the first network fault.
    three_real_nodes.heal(three_real_nodes.inject("delay", "all", "1ms").id)
    before = logged(three_real_nodes, "leader_suspected")

    def kill_is_noticed() -> bool:
        """On a busy machine, the election timeout may come first, so the kill is repeated if necessary."""
        (dead,) = three_real_nodes.kill("leader")
        three_real_nodes.wait_leader(other_than=dead, timeout_s=30)
        three_real_nodes.restart(dead)
        return logged(three_real_nodes, "leader_suspected") > before

    until(kill_is_noticed)


@pytest.mark.parametrize(("kind", "amount"), [("delay", "40ms"), ("slow-disk", "80ms")])
def test_every_write_waits(three_real_nodes: LocalCluster, client: Client, kind: str, amount: str) -> None:
    """A write needs a round trip of two times 40 ms, or a sync of 80 ms.

    The bound of 70 ms allows for coarse timers.
    """
    three_real_nodes.inject(kind, "all", amount)
    for _ in range(3):
        began = time.monotonic()
        client.put("slow", "")
        assert time.monotonic() - began > 0.07


def test_a_full_disk_refuses_writes_until_it_is_healed(three_real_nodes: LocalCluster, client: Client) -> None:
    three_real_nodes.inject("full-disk", "all")
    until(lambda: logged(three_real_nodes, "disk_nearly_full") == 3)
    with pytest.raises(RaftkvError, match="space"):
        client.put("full", "")
    three_real_nodes.heal()
    three_real_nodes.wait_healthy()
    client.put("full", "")


def test_ballast_is_resident(three_real_nodes: LocalCluster) -> None:
    """The fault adds about 64 MiB to the node's resident memory, and healing frees it. The bounds allow for noise."""
    resident = psutil.Process(three_real_nodes.process("n1").pid).memory_info
    before = resident().rss
    three_real_nodes.inject("memory", "n1", "64M")
    assert resident().rss > before + (48 << 20)
    three_real_nodes.heal()
    assert resident().rss < before + (32 << 20)


def test_the_commands_work_on_a_plain_cluster(terminal: Terminal) -> None:
    terminal.run("cluster", "up", "-n", "3", "--base-port", "0", "--detach")
    assert "fault 1: nothing passes between n1 and n2,n3" in terminal.run("cluster", "partition", "n1/n2,n3")
    until(lambda: terminal.rows()[0]["role"] == "no leader")
    assert "is 3600 s behind" in terminal.call("cluster", "clock", "n2", "-1h")
    assert "delay: 'soon' is not a time from 1ms to 60s" in terminal.call("cluster", "delay", "n1", "soon", code=1)
    assert "has faults" in terminal.run("cluster", "upgrade", code=1)
    assert "healed fault 1" in terminal.call("cluster", "heal", "1")
    assert "fault 2: the clock" in terminal.call("cluster", "status")
    assert [fault["id"] for fault in json.loads(terminal.call("cluster", "faults", "-o", "json"))] == [2]


@pytest.mark.slow
def test_a_cluster_with_authentication_stays_manageable() -> None:
    """The supervisor has no password.

    It cannot clear the alarm of a full disk and says so, but it can still upgrade.
    """
    with LocalCluster(3) as protected, Client(protected.endpoints, timeout=30) as client:
        client.auth.add_user("root", "secret")
        client.auth.grant_role("root", "root")
        client.auth.enable()
        protected.inject("full-disk", "leader")
        with pytest.raises(LocalClusterError, match=r"healed, but .* `raftkv alarm disarm --endpoints "):
            protected.heal()
        before = {row.pid for row in protected.status()}
        protected.upgrade()
        # The upgrade has replaced every process.
        assert not before & {row.pid for row in protected.status()}
