"""A node without data finds its way into a running cluster: after a removal, a lost disk, or past separate CAs."""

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
    with Nodes(tmp_path, 3) as nodes:
        nodes.start("n1")
        nodes.start("n2")
        nodes.start("n3", EXISTING)  # a first member that comes late needs no `new`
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
    nodes.kill(name)
    shutil.rmtree(nodes.directory / name)
    (nodes.directory / f"{name}.log").unlink()


def run(nodes: Nodes, command: str) -> None:
    code, _, error = ask_raftkv(nodes.client["n2"], *shlex.split(command)[1:])
    assert code == 0, error


def advice(text: str) -> str:
    return re.search(r"`(raftkv [^`]+)`", text)[1]


def test_a_removed_first_member_returns_with_rejoin(nodes: Nodes) -> None:
    for flags in ((), (EXISTING,)):
        run(nodes, "raftkv member remove n3")
        empty(nodes, "n3")
        nodes.start("n3", "--rejoin", *flags)
        wait_healthy(nodes, "n3")
    nodes.stop("n3")
    nodes.start("n3", "--rejoin")  # its data now has another id than the flags give it
    wait_healthy(nodes, "n3")
    empty(nodes, "n3")
    nodes.start("n3", "--rejoin")
    wait_healthy(nodes, "n3")


def test_a_removed_first_member_returns_when_an_operator_adds_it(nodes: Nodes) -> None:
    run(nodes, "raftkv member remove n3")
    empty(nodes, "n3")
    run(nodes, advice(nodes.refusal("n3", EXISTING).splitlines()[-1]))
    nodes.start("n3")
    wait_healthy(nodes, "n3")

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
    empty(nodes, "n1")
    nodes.start("n1", EXISTING, "--rejoin")
    wait_healthy(nodes, "n1")
    empty(nodes, "n2")
    nodes.start("n2", EXISTING)
    nodes.wait_logged("n2", "store_not_on_record")
    wait_replaceable(nodes, "n2")
    run(nodes, advice(nodes.log("n2").rpartition('"store_not_on_record"')[2]))
    wait_healthy(nodes, "n2")

    nodes.kill("n3")
    for name in ("n1", "n2"):
        empty(nodes, name)
        nodes.start(name, EXISTING, "--rejoin")
    for name in ("n1", "n2"):
        nodes.wait_logged(name, "waiting_for_cluster")
        assert not (nodes.directory / name / "log").exists()


@pytest.mark.parametrize("trusts_servers", [False, True], ids=["we reject theirs", "they reject ours"])
def test_a_node_joins_although_clients_have_their_own_authority(tmp_path: Path, trusts_servers: bool) -> None:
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
