"""A node without data finds its way into a running cluster: after a removal, a lost disk, or past separate CAs.

The nodes are real processes, and every start of a founder has the original --initial-cluster unless it has --join.
`nodes.refusal(name, *flags)` starts a node, asserts that it exits with code 1, and returns its log.
"""

from __future__ import annotations

import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftkv
from raftkv.local.certificates import Authority
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, facts, wait_replaceable, wait_voters
from tests.support.waiting import until

pytestmark = pytest.mark.integration

EXISTING = "--initial-cluster-state=existing"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    """Three founders, n1 to n3, that all vote and hold k=v."""
    with Nodes(tmp_path, 3) as nodes:
        nodes.start("n1")
        nodes.start("n2")
        # A founder that starts late needs no --initial-cluster-state=new.
        nodes.start("n3", EXISTING)
        with raftkv.Client(nodes.endpoints, timeout=30) as client:
            client.put("k", "v")
        wait_healthy(nodes, "n3")
        # The member list shows the new voters in the joint configuration, which still needs the first voter's disk.
        until(lambda: has_left_joint_configuration(nodes, "n3"))
        yield nodes


def has_left_joint_configuration(nodes: Nodes, name: str) -> bool:
    """Return whether the last configuration in the node's log is not joint and has no learners."""
    changes = facts(nodes, name, "conf_changed")
    return bool(changes) and "outgoing=() learners=()" in changes[-1]["detail"]


def wait_healthy(nodes: Nodes, name: str, count: int = 3, **settings: object) -> None:
    """Wait until `name` has the data, and knows `count` members that all vote."""
    with raftkv.Client(nodes.client[name], timeout=30, **settings) as client:
        assert client.get("k").text == "v"
        wait_voters(client, count)


def empty(nodes: Nodes, name: str) -> None:
    """Kill a node, and delete its data and its log file."""
    nodes.kill(name)
    shutil.rmtree(nodes.directory / name)
    (nodes.directory / f"{name}.log").unlink()


def run(nodes: Nodes, command: str) -> None:
    """Run a whole `raftkv` command line against n2, and assert that it succeeds."""
    code, _, error = ask_raftkv(nodes.client["n2"], *shlex.split(command)[1:])
    assert code == 0, error


def advice(text: str) -> str:
    """Return the first `raftkv` command that a message has between backticks."""
    return re.search(r"`(raftkv [^`]+)`", text)[1]


def test_a_removed_first_member_returns_with_rejoin(nodes: Nodes) -> None:
    """With --rejoin, the emptied n3 adds itself again. As that new member, it survives a restart and a lost disk."""
    for flags in ((), (EXISTING,)):
        run(nodes, "raftkv member remove n3")
        empty(nodes, "n3")
        nodes.start("n3", "--rejoin", *flags)
        wait_healthy(nodes, "n3")
    nodes.stop("n3")
    # The data now has another member ID than the one that follows from --initial-cluster.
    nodes.start("n3", "--rejoin")
    wait_healthy(nodes, "n3")
    empty(nodes, "n3")
    nodes.start("n3", "--rejoin")
    wait_healthy(nodes, "n3")


def test_a_removed_first_member_returns_when_an_operator_adds_it(nodes: Nodes) -> None:
    """The emptied n3 exits and names the command that adds it. After that command, it joins."""
    run(nodes, "raftkv member remove n3")
    empty(nodes, "n3")
    run(nodes, advice(nodes.refusal("n3", EXISTING).splitlines()[-1]))
    nodes.start("n3")
    wait_healthy(nodes, "n3")

    # With authentication on, --rejoin is not enough, and the command needs root.
    with raftkv.Client(nodes.client["n2"], timeout=30) as client:
        client.cluster.remove("n3")
        client.auth.add_user("root", "secret")
        client.auth.grant_role("root", "root")
        client.auth.enable()
    empty(nodes, "n3")
    run(nodes, advice(nodes.refusal("n3", "--rejoin").splitlines()[-1]).replace("--user root", "--user root:secret"))
    nodes.start("n3", "--rejoin")
    wait_healthy(nodes, "n3", user="root", password="secret")


def test_emptied_first_members_that_know_of_their_cluster_form_no_other(nodes: Nodes) -> None:
    """With --initial-cluster-state=existing, emptied founders return to their cluster or wait for it."""
    # With --rejoin, n1 returns by itself.
    empty(nodes, "n1")
    nodes.start("n1", EXISTING, "--rejoin")
    wait_healthy(nodes, "n1")
    # Without --rejoin, n2 needs the command that its log names. The others must have met its new directory first.
    empty(nodes, "n2")
    nodes.start("n2", EXISTING)
    nodes.wait_logged("n2", "store_not_on_record")
    wait_replaceable(nodes, "n2")
    run(nodes, advice(nodes.log("n2").rpartition('"store_not_on_record"')[2]))
    wait_healthy(nodes, "n2")

    # Two emptied founders are a majority, but they create no Raft log while n3 is down.
    nodes.kill("n3")
    for name in ("n1", "n2"):
        empty(nodes, name)
        nodes.start(name, EXISTING, "--rejoin")
    for name in ("n1", "n2"):
        nodes.wait_logged(name, "waiting_for_cluster")
        assert not (nodes.directory / name / "log").exists()


@pytest.mark.parametrize("trusts_servers", [False, True], ids=["we reject theirs", "they reject ours"])
def test_a_node_joins_although_clients_have_their_own_authority(tmp_path: Path, trusts_servers: bool) -> None:
    """Servers, clients and peers have separate CAs, so a joining node cannot use a member's client port.

    Either it distrusts the server's certificate, or the server distrusts the node's. In both cases the node advises the
    peer address, and that works.
    """
    server, user, peer = (Authority(tmp_path / name).issue(name) for name in ("server", "user", "peer"))
    flags = [f"--cert-file={server.cert}", f"--key-file={server.key}", f"--peer-trusted-ca-file={peer.ca}"]
    flags += [f"--peer-cert-file={peer.cert}", f"--peer-key-file={peer.key}"]
    tls = raftkv.TLS(ca=server.ca, cert=user.cert, key=user.key)
    with Nodes(tmp_path, 1) as nodes, raftkv.Client(nodes.endpoints, tls=tls, timeout=30) as client:
        nodes.start("n1", *flags, f"--trusted-ca-file={user.ca}")
        client.put("k", "v")
        trusted = server.ca if trusts_servers else user.ca
        said = nodes.refusal("n2", *flags, f"--trusted-ca-file={trusted}", f"--join={nodes.client['n1']}")
        assert re.search("--trusted-ca-file.*give --join a member's peer address", said.splitlines()[-1])
        nodes.start("n2", *flags, f"--trusted-ca-file={user.ca}", f"--join={nodes.peer['n1']}")
        wait_healthy(nodes, "n2", count=2, tls=tls)
