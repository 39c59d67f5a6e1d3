"""How a real node finds its cluster, and what it says if it cannot join or was given the wrong settings.

`nodes.refusal(name, *flags)` starts a node, asserts that it exits with code 1, and returns its log. `nodes.running`
runs a node during a block and yields a client of it. `nodes.stop` sends SIGTERM and asserts the exit code 0. Nothing
listens at `nodes.spare`. `raftkv_cluster` and `site` are each three healthy nodes, n1 to n3. `facts` returns a node's
log lines of one event. With `--rejoin`, an empty node asks to be added if it is not a member.

`Operator(endpoints)` runs `raftkv doctor`. `examine` returns its findings, `find(name)` waits for one, and
`sees_it_clear` waits until there is no problem.
"""

from __future__ import annotations

import itertools
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import raftkv
from raftkv.local import LocalCluster
from tests.support.nodes import Nodes, facts, wait_voters
from tests.support.operated import OperatedNodes
from tests.support.remedies import Operator
from tests.support.waiting import until

pytestmark = pytest.mark.integration

Factory = Callable[..., LocalCluster]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    """n1 to n4, which get no flags about their cluster but those of the test."""
    with Nodes(tmp_path, 0, joining=4) as nodes:
        yield nodes


def peers_of(cluster: LocalCluster) -> dict[str, str]:
    """Return the peer address of each member."""
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        return {member.name: member.peer_urls[0].removeprefix("http://") for member in client.cluster.members()}


def listed(members: dict[str, str]) -> str:
    """Format members as the value of --initial-cluster."""
    return ",".join(f"{name}={address}" for name, address in members.items())


def test_what_keeps_a_node_out_is_said_at_once(raftkv_cluster: LocalCluster, nodes: Nodes) -> None:
    """A node exits with the reason if its name is taken, or if it expects a membership that nobody has added.

    --join accepts a member's client address as well as its peer address.
    """
    cluster = raftkv_cluster
    members = peers_of(cluster)
    assert "already has a member n2" in nodes.refusal("n2", "--join", cluster.endpoints[0])
    assert "already has a member n2" in nodes.refusal("n2", "--join", members["n1"])
    everybody = listed({**members, "n4": nodes.peer["n4"]})
    existing = ("--initial-cluster", everybody, "--initial-cluster-state", "existing")
    assert f"run `raftkv member add n4 --peer {nodes.peer['n4']}` first" in nodes.refusal("n4", *existing)
    assert peers_of(cluster) == members


def test_a_node_that_waits_for_its_cluster_stops_when_told(nodes: Nodes) -> None:
    # The node never gets an answer from this address.
    nodes.start("n1", "--join", nodes.spare)
    nodes.wait_logged("n1", "waiting_for_cluster")
    nodes.stop("n1")


def test_a_first_start_with_existing_names_the_setting_in_the_log_and_in_doctor(tmp_path: Path) -> None:
    """All three empty nodes wait for an existing cluster. Following the advice makes them form one."""
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name, "--initial-cluster-state=existing", "--rejoin")
        hint = until(lambda: facts(nodes, "n1", "waiting_for_cluster"))[0]["hint"]
        operator = Operator(nodes.endpoints)
        remedy = operator.find("endpoint_unreachable")["remedy"]
        for advice in (hint, remedy):
            assert "start all nodes once with --initial-cluster-state new" in advice
            assert "FIRST_START=new" in advice
            assert "Never do that if the cluster has existed before" in advice

        for name in nodes.names:
            nodes.kill(name)
            nodes.start(name, "--initial-cluster-state=new", "--rejoin")
        operator.sees_it_clear()


def test_nobody_advises_a_first_start_once_a_member_of_the_cluster_has_answered(site: OperatedNodes) -> None:
    """n3 has lost its disk while n2 is down, so n1 has the only running copy of the data, and no quorum."""
    site.down("n2", "n3")
    shutil.rmtree(site.directory / "n3")
    (site.directory / "n3.log").unlink()
    site.start("n3", "--initial-cluster-state=existing")

    def log_since_the_answer() -> str:
        """Return n3's log from n1's answer on. Earlier attempts, which n1 was too slow for, may give the hint."""
        lines = site.log("n3").splitlines()
        # Like every error that a member returns here, the answer begins with "etcdserver:".
        return "\n".join(itertools.dropwhile(lambda line: '"reason":"etcdserver:' not in line, lines))

    # n3 asks n1 first, and then n2. So the wait ends after a failed attempt at n2, which could have given the hint.
    until(lambda: site.peer["n2"] in log_since_the_answer())
    assert "--initial-cluster-state new" not in log_since_the_answer()
    assert "--initial-cluster-state new" not in str(Operator(site.endpoints).examine())
    assert "--initial-cluster-state new" not in str(Operator([site.peer["n1"]]).examine())


def test_a_member_that_was_added_before_finds_its_cluster(raftkv_cluster_factory: Factory, nodes: Nodes) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    everybody = listed({**peers_of(cluster), "n4": nodes.peer["n4"]})
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("k", "v")
        client.cluster.add(f"http://{nodes.peer['n4']}")
    with nodes.running("n4", "--initial-cluster", everybody, "--initial-cluster-state", "existing") as fourth:
        item = fourth.get("k")
        assert item is not None
        wait_voters(fourth, 4)


def test_the_first_node_of_a_cluster_that_has_grown_does_not_begin_another(nodes: Nodes) -> None:
    """n1 starts with an empty disk and the command that once formed the cluster, which names no other member.

    The other members still connect to its peer address. It must return to their cluster, as its read of the old key
    shows.
    """
    with nodes.running("n1") as client:
        client.put("k", "v")
        for count, name in enumerate(("n2", "n3"), 2):
            nodes.start(name, "--join", nodes.client["n1"])
            wait_voters(client, count)
    shutil.rmtree(nodes.directory / "n1")
    with nodes.running("n1") as client:
        assert client.get("k").text == "v"
        # The empty data directory has no vote until the cluster accepts it in place of the old one.
        client.cluster.replace("n1")
        wait_voters(client, 3)
    for name in ("n2", "n3"):
        nodes.stop(name)


def test_a_wrong_initial_cluster_is_corrected_by_starting_again(nodes: Nodes) -> None:
    """With a wrong address for n2, n1 forms no cluster. It then accepts the right list, and begins its data anew."""
    right = listed({"n1": nodes.peer["n1"], "n2": nodes.peer["n2"]})
    wrong = listed({"n1": nodes.peer["n1"], "n2": "127.0.0.1:1"})
    with nodes.running("n1", "--initial-cluster", wrong) as alone, pytest.raises(raftkv.Unavailable):
        alone.get("k", timeout=1)
    with nodes.running("n1", "--initial-cluster", right) as client, nodes.running("n2", "--initial-cluster", right):
        client.put("k", "v")
    assert "store_begun_anew" in nodes.log("n1")
