"""How a node finds its cluster: taken in, added before, moved to another address, or told the wrong thing at first."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from tests.support.ports import own_port

pytestmark = pytest.mark.integration

Factory = Callable[..., LocalCluster]
NODE = (sys.executable, "-m", "raftkv", "node")


class Spare:
    """Ports and a directory for one more node, and its command."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.client, self.peer = (f"127.0.0.1:{own_port()}" for _ in range(2))

    def command(self, name: str, *arguments: str) -> list[str]:
        listen = ("--listen-client", self.client, "--listen-peer", self.peer)
        return [*NODE, "--name", name, "--data-dir", str(self.directory / name), *listen, *arguments]

    @contextlib.contextmanager
    def running(self, name: str, *arguments: str) -> Iterator[raftkv.Client]:
        with (self.directory / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(self.command(name, *arguments), stdout=log, stderr=log)
        try:
            with raftkv.Client(self.client, timeout=30) as client:
                end = time.monotonic() + 30
                while client.cluster.status()[0].status is None:  # answered without a leader, too
                    assert time.monotonic() < end, f"{name} does not serve"
                    time.sleep(0.02)
                yield client
        finally:
            process.terminate()
            assert process.wait(20) == 0

    def refusal(self, name: str, *arguments: str) -> str:
        done = subprocess.run(self.command(name, *arguments), capture_output=True, text=True, timeout=30, check=False)
        assert done.returncode == 1, done.stdout + done.stderr
        return done.stderr.strip()


@pytest.fixture
def spare(tmp_path: Path) -> Spare:
    return Spare(tmp_path)


def peers_of(cluster: LocalCluster) -> dict[str, str]:
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        return {member.name: member.peer_urls[0].removeprefix("http://") for member in client.cluster.members()}


def listed(members: dict[str, str]) -> str:
    return ",".join(f"{name}={address}" for name, address in members.items())


def test_what_keeps_a_node_out_is_said_at_once(raftkv_cluster_factory: Factory, spare: Spare) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    members = peers_of(cluster)
    assert "already has a member n2" in spare.refusal("n2", "--join", cluster.endpoints[0])
    assert "already has a member n2" in spare.refusal("n2", "--join", members["n1"])
    everybody = listed({**members, "n4": spare.peer})
    existing = ("--initial-cluster", everybody, "--initial-cluster-state", "existing")
    assert f"run `raftkv member add n4 --peer {spare.peer}` first" in spare.refusal("n4", *existing)
    assert peers_of(cluster) == members


def test_a_node_that_waits_for_its_cluster_stops_when_told(spare: Spare) -> None:
    command = spare.command("n6", "--join", spare.client)  # nobody is there
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        lines = iter(process.stderr.readline, "")
        waits = any("waiting_for_cluster" in line for line in lines)
        process.terminate()
        assert (waits, process.wait(20)) == (True, 0)


def test_a_member_that_was_added_before_finds_its_cluster(raftkv_cluster_factory: Factory, spare: Spare) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    everybody = listed({**peers_of(cluster), "n4": spare.peer})
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("k", "v")
        client.cluster.add(f"http://{spare.peer}")
    with spare.running("n4", "--initial-cluster", everybody, "--initial-cluster-state", "existing") as fourth:
        item = fourth.get("k")
        assert item is not None
        until_all_vote(fourth, 4)


def test_the_first_node_of_a_cluster_that_has_grown_does_not_begin_another(tmp_path: Path) -> None:
    """It starts with an empty disk and the command that once formed the cluster, which named nobody else."""
    spares = []
    for name in ("n1", "n2", "n3"):
        (tmp_path / name).mkdir()
        spares.append(Spare(tmp_path / name))
    first, second, third = spares
    with contextlib.ExitStack() as others:
        with first.running("n1") as client:
            client.put("k", "v")
            for name, spare in (("n2", second), ("n3", third)):
                others.enter_context(spare.running(name, "--join", first.client))
            until_all_vote(client, 3)
        shutil.rmtree(first.directory / "n1")
        with first.running("n1") as client:
            item = client.get("k")
            assert item is not None
            assert item.text == "v"
            client.cluster.replace("n1")
            until_all_vote(client, 3)


def until_all_vote(client: raftkv.Client, count: int) -> None:
    end = time.monotonic() + 30
    while True:
        members = client.cluster.members()
        if len(members) == count and not any(member.is_learner or member.standing for member in members):
            return
        assert time.monotonic() < end, members
        time.sleep(0.02)


def test_a_wrong_initial_cluster_is_corrected_by_starting_again(spare: Spare, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    other = Spare(tmp_path / "other")
    right = listed({"n1": spare.peer, "n2": other.peer})
    wrong = listed({"n1": spare.peer, "n2": "127.0.0.1:1"})
    with spare.running("n1", "--initial-cluster", wrong) as alone, pytest.raises(raftkv.Unavailable):
        alone.get("k", timeout=1)
    with spare.running("n1", "--initial-cluster", right) as client, other.running("n2", "--initial-cluster", right):
        client.put("k", "v")
    assert b"store_begun_anew" in (tmp_path / "n1.log").read_bytes()
