"""Members come, go and are replaced while the cluster serves."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from raftkv.local.ports import reserve_free

pytestmark = pytest.mark.integration


def until(holds: Callable[[], object], what: str, seconds: float = 30.0) -> None:
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end, f"not within {seconds} s: {what}"
        time.sleep(0.02)


def command(tool: list[str], endpoint: str, *words: str) -> tuple[int, str, str]:
    mine = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "ETCDCTL_"))}
    environment = {**mine, "ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": endpoint, "ETCDCTL_DIAL_TIMEOUT": "30s"}
    done = subprocess.run([*tool, *words], capture_output=True, text=True, timeout=60, check=False, env=environment)
    return done.returncode, done.stdout, done.stderr


def ours(endpoint: str, *words: str) -> tuple[int, str, str]:
    return command([sys.executable, "-m", "raftkv"], endpoint, *words)


@contextlib.contextmanager
def node(name: str, directory: Path, peer: int, client: int, join: str) -> Iterator[None]:
    """A node beside those of the cluster, which asks that one to take it in."""
    flags = {"name": name, "data-dir": str(directory / name), "join": join}
    flags |= {"listen-peer": f"127.0.0.1:{peer}", "listen-client": f"127.0.0.1:{client}"}
    with (directory / f"{name}.log").open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "raftkv", "node", *(f"--{flag}={value}" for flag, value in flags.items())],
            stdout=log,
            stderr=log,
        )
        try:
            yield
        finally:
            process.terminate()
            process.wait(30)


def votes(client: raftkv.Client, name: str) -> bool:
    return any(member.name == name and not member.is_learner for member in client.cluster.members())


@pytest.mark.system
@pytest.mark.timeout(300)
def test_etcdctl_changes_the_members(tmp_path: Path) -> None:
    with LocalCluster(5) as cluster, raftkv.Client(cluster.endpoints, timeout=30) as client:
        reserved = reserve_free(2)
        peer, port = reserved.ports
        leader = cluster.wait_leader()
        endpoint = cluster.endpoint(next(name for name in cluster.names if name != leader))

        def ctl(*words: str) -> tuple[int, str, str]:
            return command(["etcdctl"], endpoint, "member", *words)

        url = f"--peer-urls=http://127.0.0.1:{peer}"
        code, out, _ = ctl("add", "n6", url, "--learner")
        assert code == 0, out
        found = re.match(r"Member +([0-9a-f]+) added to cluster", out)
        assert found is not None, out
        added = found[1]
        assert "Peer URLs already exists" in ctl("add", "n7", url)[2]
        assert "too many learner members" in ctl("add", "n7", "--peer-urls=http://127.0.0.1:1", "--learner")[2]
        assert "in sync with leader" in ctl("promote", added)[2]
        reserved.release()
        with node("n6", tmp_path, peer, port, endpoint):
            until(lambda: ctl("promote", added)[0] == 0, "n6 is promoted")
            assert votes(client, "n6")
            until(lambda: f"127.0.0.1:{port}" in ctl("list")[1], "n6 has said where it listens")
            assert ctl("update", added, f"--peer-urls=http://localhost:{peer}")[0] == 0
            assert f"http://localhost:{peer}" in ctl("list")[1]
            leading = next(member.id for member in client.cluster.members() if member.name == leader)
            code, out, error = ctl("remove", f"{leading:x}")
            assert code == 0, error
            client.put("after", "the leader has left")
            assert len(ctl("list")[1].splitlines()) == 5
            assert "member not found" in ctl("remove", f"{leading:x}")[2]


@pytest.mark.timeout(200)
def test_a_member_with_an_emptied_directory_is_replaced() -> None:
    with LocalCluster(3) as cluster, raftkv.Client(cluster.endpoints, timeout=30) as client:
        client.put("k", "v")
        lost = next(name for name in cluster.names if name != cluster.wait_leader())
        endpoint = cluster.endpoint(cluster.wait_leader())
        until(lambda: votes(client, lost), "everybody votes")
        code, _, error = ours(endpoint, "member", "replace", lost)
        assert (code, "still uses the store on record" in error) == (1, True), error
        cluster.stop(lost)
        shutil.rmtree(cluster.log(lost).parent / "data")
        cluster.restart(lost, wait=False)
        until(lambda: "store not on record" in ours(endpoint, "member", "list")[1], "the list names it")
        code, out, error = ours(endpoint, "member", "replace", lost)
        assert code == 0, error
        assert "taken in again" in out
        until(lambda: votes(client, lost), "it votes again")
        assert not any(member.standing for member in client.cluster.members())
        with raftkv.Client(cluster.endpoint(lost), timeout=30) as one:
            item = one.get("k")
            assert item is not None
            assert item.value == b"v"


@pytest.mark.timeout(200)
def test_a_running_node_says_that_it_was_removed() -> None:
    with LocalCluster(3) as cluster, raftkv.Client(cluster.endpoints, timeout=30) as client:
        leader = cluster.wait_leader()
        removed = next(name for name in cluster.names if name != leader)
        until(lambda: all(votes(client, name) for name in cluster.names), "everybody votes")
        client.cluster.remove(removed)
        with raftkv.Client(cluster.endpoint(removed), timeout=30) as one:

            def is_told() -> bool:
                status = one.cluster.status()[0].status
                return status is not None and "raftkv: not a member" in status.errors

            until(is_told, "the node reports its removal")


@pytest.mark.timeout(200)
def test_what_would_leave_no_majority_is_refused_with_the_reason() -> None:
    with LocalCluster(3) as cluster, LocalCluster(1) as other, raftkv.Client(cluster.endpoints, timeout=30) as client:
        foreign = f"127.0.0.1:{other.layout.nodes[0].peer_port}"
        with raftkv.Client(other.endpoints, timeout=30) as its:
            its.put("formed", "yes")
        with pytest.raises(raftkv.InvalidRequest, match="belongs to another cluster"):
            client.cluster.add(foreign, name="n4")
        leader = cluster.wait_leader()
        until(lambda: all(votes(client, name) for name in cluster.names), "everybody votes")
        down, healthy = (name for name in cluster.names if name != leader)
        cluster.stop(down)

        before = client.cluster.members()
        time.sleep(1)  # two election time-outs: after one, the leader counts the node as silent
        code, _, error = ours(cluster.endpoint(leader), "member", "remove", healthy)
        assert (code, f"no majority would answer: {down}" in error) == (1, True), error
        assert client.cluster.members() == before
        client.cluster.remove(down)
        assert {member.name for member in client.cluster.members()} == {leader, healthy}
        cluster.restart(down, wait=False)
        client.put("the removed node", "is back, and changes nothing")
        assert len(client.cluster.members()) == 2


@pytest.mark.timeout(200)
def test_the_command_that_is_printed_starts_the_new_member(tmp_path: Path) -> None:
    with LocalCluster(3) as cluster, raftkv.Client(cluster.endpoints, timeout=30) as client:
        reserved = reserve_free(2)
        peer, port = reserved.ports
        endpoint = cluster.endpoint("n1")
        assert ours(endpoint, "member", "add", "n4", "--peer", "127.0.0.1")[0] == 2
        code, out, error = ours(endpoint, "member", "add", "n4", "--peer", f"127.0.0.1:{peer}")
        assert code == 0, error
        words = next(line.split() for line in out.splitlines() if line.startswith("  raftkv node"))
        told = {"DIR": str(tmp_path / "n4"), "HOST:PORT": f"127.0.0.1:{port}"}
        assert "joining" in ours(endpoint, "member", "list", "-o", "table")[1]
        reserved.release()
        with (tmp_path / "log").open("wb") as log:
            new = [sys.executable, "-m", "raftkv", *(told.get(word, word) for word in words[1:])]
            process = subprocess.Popen(new, stdout=log, stderr=log)
        try:
            until(lambda: votes(client, "n4"), "n4 votes")
            with pytest.raises(raftkv.InvalidRequest, match="can only promote a learner member"):
                client.cluster.promote("n4")
            with pytest.raises(raftkv.InvalidRequest, match="Peer URLs already exists"):
                client.cluster.update("n1", f"127.0.0.1:{peer}")
            assert [member.name for member in client.cluster.remove("n4") if member.name == "n4"] == []
        finally:
            process.terminate()
            process.wait(30)
