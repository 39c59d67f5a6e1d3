"""The remedies of `raftkv doctor` that need real data directories, or that change the members, followed as printed.

The nodes are real processes with the data directories `tmp_path/NAME`. `operator.find(name)` waits until doctor reports
that finding. `operator.run(start, **placeholders)` runs the command of its remedy that begins with `raftkv START`, with
the placeholders filled in. `operator.is_told(text)` asserts that the remedy has the text, and
`operator.sees_it_clear()` waits until doctor finds no problem.
"""

from __future__ import annotations

import shlex
import shutil

import pytest

import raftkv
from tests.support.nodes import Nodes, wait_voters
from tests.support.operated import forget_key
from tests.support.remedies import Operator

pytestmark = [pytest.mark.integration, pytest.mark.full]


def start_all(nodes, *flags):
    """Start the cluster, and write a key that every member has applied."""
    for name in nodes.names:
        nodes.start(name, *flags)
    with raftkv.Client(nodes.endpoints, timeout=60) as client:
        wait_voters(client, len(nodes.names))
        client.put("kept", "1")
    for name in nodes.names:
        assert read(nodes, name, "kept") == "1"


def read(nodes, name, key):
    with raftkv.Client(nodes.client[name], timeout=60, discover="none") as client:
        item = client.get(key)
    return item and item.text


def recover_from(survivor, nodes, operator):
    """Kill all nodes, run the remedy's `recover` on one directory, start that node as told, and wait for its health."""
    for name in list(nodes.processes):
        nodes.kill(name)
    report = operator.run("recover", OLD_DIR=nodes.directory / survivor, NEW_DIR=nodes.directory / "new")
    (command,) = [line for line in report.splitlines() if line.lstrip().startswith("raftkv node")]
    nodes.start_as_told(survivor, [*shlex.split(command), f"--listen-client={nodes.client[survivor]}"])
    operator.endpoints = [nodes.client[survivor]]
    operator.sees_it_clear()


@pytest.mark.parametrize("finding", ["quorum_lost", "election_withheld"])
def test_the_data_of_the_majority_is_lost(tmp_path, finding):
    """Three of five disks are lost. n4 has both writes and n5 only the first, and a recovery from n4 keeps both.

    Doctor reports two findings in this state, and the remedy of each must work.
    """
    with Nodes(tmp_path, 5) as nodes:
        start_all(nodes)
        nodes.kill("n5")
        with raftkv.Client(nodes.endpoints[:4], timeout=60) as client:
            # As the leader, n4 would bring n5 up to date before it steps down.
            client.cluster.move_leader("n1")
            client.put("later", "2")
        assert read(nodes, "n4", "later") == "2"
        for name in ("n1", "n2", "n3"):
            nodes.processes[name].kill()
        for name in ("n1", "n2", "n3"):
            nodes.kill(name)
            shutil.rmtree(tmp_path / name)
        nodes.start("n5")
        operator = Operator(nodes.endpoints[3:])
        operator.find(finding)
        recover_from("n4", nodes, operator)
        assert read(nodes, "n4", "kept") == "1"
        assert read(nodes, "n4", "later") == "2"


def test_the_last_two_replicas_disagree(tmp_path):
    """A key vanishes from n2's state while n3 is down, so no majority can say which replica is right.

    The operator recovers from n1.
    """
    with Nodes(tmp_path, 3) as nodes:
        start_all(nodes)
        with raftkv.Client(nodes.endpoints, timeout=60) as client:
            client.put("odd", "1")
            assert read(nodes, "n2", "odd") == "1"
            nodes.stop("n2")
            forget_key(tmp_path / "n2", b"odd")
            # n3 must be gone before n2 finds its damage, or a sound majority would repair n2.
            nodes.kill("n3")
            nodes.start("n2")
            # The deletion has an effect on n1, but none on n2.
            client.delete("odd")
        nodes.stop("n2")
        # A member that comes back is compared at once.
        nodes.start("n2")
        operator = Operator(nodes.endpoints[:2])
        operator.find("replicas_disagree")
        recover_from("n1", nodes, operator)
        assert read(nodes, "n1", "kept") == "1"
        assert read(nodes, "n1", "odd") is None


def test_one_voter_grows_to_three(tmp_path):
    with Nodes(tmp_path, 1, joining=2) as nodes:
        start_all(nodes)
        operator = Operator(nodes.endpoints)
        for finding, name in (("single_voter", "n2"), ("even_voters", "n3")):
            operator.find(finding)
            told = operator.run("member add", NAME=name, **{"HOST:PORT": nodes.peer[name]})
            # `member add` prints the command that starts the new node, with two placeholders.
            (words,) = [line.split() for line in told.splitlines() if line.startswith("  raftkv node")]
            own = {"DIR": str(tmp_path / name), "HOST:PORT": nodes.client[name]}
            nodes.start_as_told(name, [own.get(word, word) for word in words])
        operator.sees_it_clear()
        assert read(nodes, "n3", "kept") == "1"


def test_four_voters_shrink_to_three_and_get_the_same_limit(tmp_path):
    with Nodes(tmp_path, 4) as nodes:
        start_all(nodes)
        operator = Operator(nodes.endpoints[:3])
        operator.find("even_voters")
        operator.run("member remove", NAME="n4")
        operator.sees_it_clear()
        nodes.stop("n1")
        nodes.start("n1", "--max-txn-ops=64")
        operator.find("settings_differ")
        operator.is_told("with the same --max-txn-ops")
        for name in ("n2", "n3"):
            nodes.stop(name)
            nodes.start(name, "--max-txn-ops=64")
            assert read(nodes, name, "kept") == "1"
        operator.sees_it_clear()
