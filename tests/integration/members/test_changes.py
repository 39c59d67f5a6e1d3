"""Members are added, removed and replaced while a cluster of three real nodes, n1 to n3, serves.

`Nodes` only supplies the addresses and the process of a further node, n4. `ask_raftkv(endpoint, ...)` runs a command,
and returns its exit code, stdout and stderr. `votes(client, name)` says whether a member is a voter, and
`wait_voters(client, count)` waits until the cluster has that many members and all of them vote.
"""

from __future__ import annotations

import re
import shutil
import time
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from tests.support.clusters import Etcdctl
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, votes, wait_voters
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.mark.system
@pytest.mark.timeout(300)
def test_etcdctl_changes_the_members(tmp_path: Path) -> None:
    """etcdctl adds a learner, promotes it, updates its address and removes the leader, all through a follower.

    Wrong requests fail with etcd's messages.
    """
    with (
        LocalCluster(3) as cluster,
        Nodes(tmp_path, 3) as nodes,
        raftkv.Client(cluster.endpoints, timeout=30) as client,
    ):
        wait_voters(client, 3)
        leader = cluster.wait_leader()
        endpoint = cluster.endpoint(next(name for name in cluster.names if name != leader))

        def ctl(*words: str) -> tuple[int, str, str]:
            """Run `etcdctl member WORDS`, and return its exit code, stdout and stderr."""
            done = Etcdctl((endpoint,)).run("member", *words)
            return done.returncode, done.stdout, done.stderr

        url = f"--peer-urls=http://{nodes.peer['n4']}"
        code, out, _ = ctl("add", "n4", url, "--learner")
        assert code == 0, out
        found = re.match(r"Member +([0-9a-f]+) added to cluster", out)
        assert found is not None, out
        added = found[1]
        # The same address is refused, and so are a second learner and the promotion of one that has not started.
        assert "Peer URLs already exists" in ctl("add", "n5", url)[2]
        assert "too many learner members" in ctl("add", "n5", "--peer-urls=http://127.0.0.1:1", "--learner")[2]
        assert "in sync with leader" in ctl("promote", added)[2]
        with nodes.running("n4", "--join", endpoint):
            until(lambda: ctl("promote", added)[0] == 0, "n4 is promoted")
            assert votes(client, "n4")
            until(lambda: nodes.client["n4"] in ctl("list")[1], "n4 has said where it listens")
            by_name = "http://" + nodes.peer["n4"].replace("127.0.0.1", "localhost")
            assert ctl("update", added, f"--peer-urls={by_name}")[0] == 0
            assert by_name in ctl("list")[1]
            leading = next(member.id for member in client.cluster.members() if member.name == leader)
            code, out, error = ctl("remove", f"{leading:x}")
            assert code == 0, error
            client.put("after", "the leader has left")
            assert len(ctl("list")[1].splitlines()) == 3
            assert "member not found" in ctl("remove", f"{leading:x}")[2]


@pytest.mark.timeout(200)
def test_a_member_with_an_emptied_directory_is_replaced() -> None:
    """`member replace` refuses a healthy member. After that member has lost its data, the command readmits it."""
    with LocalCluster(3) as cluster, raftkv.Client(cluster.endpoints, timeout=30) as client:
        client.put("k", "v")
        leader = cluster.wait_leader()
        lost = next(name for name in cluster.names if name != leader)
        endpoint = cluster.endpoint(leader)
        until(lambda: votes(client, lost), "everybody votes")
        code, _, error = ask_raftkv(endpoint, "member", "replace", lost)
        assert code == 1, error
        assert "already votes with its current data directory" in error, error
        cluster.stop(lost)
        shutil.rmtree(cluster.layout.data(lost))
        cluster.restart(lost, wait=False)
        until(lambda: "store not on record" in ask_raftkv(endpoint, "member", "list")[1], "the list names it")
        code, out, error = ask_raftkv(endpoint, "member", "replace", lost)
        assert code == 0, error
        assert "readmitted to cluster" in out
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
        wait_voters(client, 3)
        client.cluster.remove(removed)
        with raftkv.Client(cluster.endpoint(removed), timeout=30) as one:

            def is_told() -> bool:
                status = one.cluster.status()[0].status
                return status is not None and "raftkv: not a member" in status.errors

            until(is_told, "the node reports its removal")


@pytest.mark.timeout(200)
def test_what_would_leave_no_majority_is_refused_with_the_reason() -> None:
    """The cluster refuses to add a node of another cluster, and to remove a healthy member while another is down.

    The member that is down can be removed.
    """
    with LocalCluster(3) as cluster, LocalCluster(1) as other, raftkv.Client(cluster.endpoints, timeout=30) as client:
        foreign = f"127.0.0.1:{other.layout.nodes[0].peer_port}"
        with raftkv.Client(other.endpoints, timeout=30) as its:
            its.put("formed", "yes")
        with pytest.raises(raftkv.InvalidRequest, match="belongs to another cluster"):
            client.cluster.add(foreign, name="n4")
        leader = cluster.wait_leader()
        wait_voters(client, 3)
        down, healthy = (name for name in cluster.names if name != leader)
        cluster.stop(down)

        before = client.cluster.members()
        # The pause is two election timeouts. After one, the leader counts the node as silent.
        time.sleep(1)
        code, _, error = ask_raftkv(cluster.endpoint(leader), "member", "remove", healthy)
        assert code == 1, error
        assert f"no majority would answer: {down}" in error, error
        assert client.cluster.members() == before
        client.cluster.remove(down)
        assert {member.name for member in client.cluster.members()} == {leader, healthy}
        cluster.restart(down, wait=False)
        client.put("the removed node", "is back, and changes nothing")
        assert len(client.cluster.members()) == 2


@pytest.mark.timeout(200)
def test_the_command_that_is_printed_starts_the_new_member(tmp_path: Path) -> None:
    with (
        LocalCluster(3) as cluster,
        Nodes(tmp_path, 3) as nodes,
        raftkv.Client(cluster.endpoints, timeout=30) as client,
    ):
        endpoint = cluster.endpoint("n1")
        peer = nodes.peer["n4"]
        # An address without a port is a usage error.
        assert ask_raftkv(endpoint, "member", "add", "n4", "--peer", "127.0.0.1")[0] == 2
        code, out, error = ask_raftkv(endpoint, "member", "add", "n4", "--peer", peer)
        assert code == 0, error
        # The printed command has two placeholders, which the operator fills in.
        words = next(line.split() for line in out.splitlines() if line.startswith("  raftkv node"))
        told = {"DIR": str(tmp_path / "n4"), "HOST:PORT": nodes.client["n4"]}
        assert "joining" in ask_raftkv(endpoint, "member", "list", "-o", "table")[1]
        nodes.start_as_told("n4", [told.get(word, word) for word in words])
        until(lambda: votes(client, "n4"), "n4 votes")
        with pytest.raises(raftkv.InvalidRequest, match="can only promote a learner member"):
            client.cluster.promote("n4")
        with pytest.raises(raftkv.InvalidRequest, match="Peer URLs already exists"):
            client.cluster.update("n1", peer)
        remaining = client.cluster.remove("n4")
        assert "n4" not in [member.name for member in remaining]
