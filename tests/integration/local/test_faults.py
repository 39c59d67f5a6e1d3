"""Each fault of a local cluster does to real nodes what it says, and `heal` ends it."""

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
    before = set(psutil.Process().children())
    with LocalCluster(3) as cluster:
        yield cluster
    assert set(psutil.Process().children()) <= before


@pytest.fixture
def cluster(shared: LocalCluster) -> Iterator[LocalCluster]:
    yield shared
    shared.heal()
    shared.wait_healthy()


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.endpoints, timeout=30) as client:
        yield client


def applied(cluster: LocalCluster, name: str) -> int:
    return next(row.applied or 0 for row in cluster.status(timeout_s=10) if row.name == name)


def logged(cluster: LocalCluster, event: str) -> int:
    return sum(cluster.log(name).read_text().count(f'"{event}"') for name in cluster.names)


def test_a_partition_outlasts_a_restart_until_it_is_healed(cluster: LocalCluster, client: Client) -> None:
    (alone,) = cluster.inject("partition", "leader").nodes
    cluster.wait_leader(other_than=alone, timeout_s=30)
    client.put("partition", "new")
    cluster.restart(alone)
    with pytest.raises(LocalClusterError, match="has faults"):
        cluster.upgrade()
    with Client([cluster.endpoint(alone)], timeout=30) as near:
        with pytest.raises(RaftkvError):
            near.get("partition", timeout=1)
        assert [fault.kind for fault in cluster.heal()] == ["partition"]
        assert near.get("partition") is not None


def test_a_cut_goes_one_way(cluster: LocalCluster, client: Client) -> None:
    leader = cluster.wait_leader()
    other = next(name for name in cluster.names if name != leader)
    before = applied(cluster, other)
    cluster.inject("cut", f"{other}:all")
    client.put("cut", "1")
    # A new leader sends no entries to a node that has never answered it.
    until(lambda: applied(cluster, other) > before or cluster.leader() != leader)
    with Client([cluster.endpoint(other)]) as near, pytest.raises(RaftkvError):
        near.get("cut", timeout=0.5)


def test_the_proof_of_a_leaders_death_passes_the_proxies(cluster: LocalCluster) -> None:
    cluster.heal(cluster.inject("delay", "all", "1ms").id)
    before = logged(cluster, "leader_suspected")

    def kill_is_noticed() -> bool:  # on a busy machine, the election timeout may come first
        (dead,) = cluster.kill("leader")
        cluster.wait_leader(other_than=dead, timeout_s=30)
        cluster.restart(dead)
        return logged(cluster, "leader_suspected") > before

    until(kill_is_noticed)


@pytest.mark.parametrize(("kind", "amount"), [("delay", "40ms"), ("slow-disk", "80ms")])
def test_every_write_waits(cluster: LocalCluster, client: Client, kind: str, amount: str) -> None:
    cluster.inject(kind, "all", amount)
    for _ in range(3):
        began = time.monotonic()
        client.put("slow", "")
        assert time.monotonic() - began > 0.07


def test_a_full_disk_refuses_writes_until_it_is_healed(cluster: LocalCluster, client: Client) -> None:
    cluster.inject("full-disk", "all")
    until(lambda: logged(cluster, "disk_nearly_full") == 3)
    with pytest.raises(RaftkvError, match="space"):
        client.put("full", "")
    cluster.heal()
    cluster.wait_healthy()
    client.put("full", "")


def test_ballast_is_resident(cluster: LocalCluster) -> None:
    resident = psutil.Process(cluster.process("n1").pid).memory_info
    before = resident().rss
    cluster.inject("memory", "n1", "64M")
    assert resident().rss > before + (48 << 20)
    cluster.heal()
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
    with LocalCluster(3) as cluster, Client(cluster.endpoints, timeout=30) as client:
        client.auth.add_user("root", "secret")
        client.auth.grant_role("root", "root")
        client.auth.enable()
        cluster.inject("full-disk", "leader")
        with pytest.raises(LocalClusterError, match=r"healed, but .* `raftkv alarm disarm --endpoints "):
            cluster.heal()
        before = {row.pid for row in cluster.status()}
        cluster.upgrade()
        assert not before & {row.pid for row in cluster.status()}
