"""A directory of an earlier release holds a key that had been deleted. It is found, and nothing spreads it.

The nodes are real processes. The scrub, which checks all of a node's data after each start, finds the key.
`facts(nodes, name, event)` returns a node's log lines of one event. `operator.find(name)` waits for a finding of
`raftkv doctor`, `operator.run(start)` runs the command of its remedy, and `operator.sees_it_clear(*remaining)` waits
until doctor finds no other problem.
"""

from __future__ import annotations

import json
from contextlib import closing

import pytest

import raftkv
from raftkv.storage.state_store import StateStore
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, facts, metric, wait_voters
from tests.support.remedies import Operator
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def bring_back(nodes, name):
    """Write `kept` and `gone`, and delete `gone`. Then undo that deletion on one node, as a bug of LevelDB does.

    The state lists each live key under "c" + key, so the function saves that entry and later writes it back.
    """

    def edit(change):
        """Let the node catch up, stop it, apply `change` to its state, and start it again."""
        with raftkv.Client(nodes.client[name], discover="none", timeout=60) as client:
            client.get("gone")
        nodes.stop(name)
        (path,) = (nodes.directory / name).glob("state-*")
        with closing(StateStore.open(path, create=False)) as state:
            result = change(state)
        nodes.start(name)
        return result

    with raftkv.Client(nodes.endpoints, timeout=60) as client:
        client.put("kept", "1")
        client.put("gone", "old")
        key_meta = edit(lambda state: state.get(b"cgone"))
        client.delete("gone")
    edit(lambda state: state.write([(b"cgone", key_meta)], ()))


def scrub_results(endpoint):
    """Return the result of each member's last scrub, as doctor shows it."""
    return [each["result"] for each in json.loads(ask_raftkv(endpoint, "doctor", "-o", "json")[1])["last_scrub"]]


def test_a_sound_majority_repairs_the_node_and_doctor_shows_the_passes(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        for name in nodes.names:
            nodes.start(name)
        with raftkv.Client(nodes.endpoints, timeout=60) as client:
            wait_voters(client, 3)
        bring_back(nodes, "n3")
        nodes.wait_logged("n3", "replica_set_aside")
        until(lambda: scrub_results(nodes.client["n1"]) == ["agrees"] * 3)
        until(lambda: b"the same data on n1, n2, n3" in ask_raftkv(nodes.client["n1"], "doctor")[1].encode())
        assert metric(nodes.client["n3"], "raftkv_last_scrub_timestamp_seconds") > 0
        assert "come back" in facts(nodes, "n3", "replica_damaged")[0]["reason"]
        # The log names no key.
        assert "gone" not in str(facts(nodes, "n3", "replica_damaged"))
        with raftkv.Client(nodes.client["n3"], discover="none", timeout=60) as client:
            assert [item.key for item in client.range("", prefix=True)] == [b"kept"]
        assert not facts(nodes, "n1", "replica_differs") + facts(nodes, "n2", "replica_differs")


def test_a_single_node_gives_no_backup_and_is_mended_as_doctor_says(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1")
        bring_back(nodes, "n1")
        operator = Operator(nodes.endpoints)
        operator.find("replica_damaged")
        assert scrub_results(nodes.client["n1"]) == ["damaged"]
        code, _, error = operator.ask("snapshot", "save", str(tmp_path / "backup"))
        assert code != 0
        assert "damaged" in error
        assert (tmp_path / "backup").exists() is False
        nodes.stop("n1")
        report = operator.run("recover", OLD_DIR=str(tmp_path / "n1"), NEW_DIR=str(tmp_path / "new"))
        assert "key dropped, because it was deleted or has no value: gone\n" in report
        # The last line of the report is the command that starts the recovered node.
        nodes.start_as_told("n1", report.splitlines()[-1].split())
        until(lambda: scrub_results(nodes.client["n1"]) == ["sound"])
        with raftkv.Client(nodes.endpoints, timeout=60) as client:
            assert [item.key for item in client.range("", prefix=True)] == [b"kept"]
        operator.sees_it_clear("single_voter")
