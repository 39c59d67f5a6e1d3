"""A bit flips in a table of a node's state. Sound peers repair the node, and without them it serves what is intact.

The nodes are real processes. The key `config` has 20 versions, and by default the damage is in version number 10,
`OLD`, which only a read of the history meets. The scrub, which reads all of a node's data, runs after each start. A
node that is repaired logs `replica_set_aside` and then installs a snapshot.

`facts(nodes, name, event)` returns a node's log lines of one event. `http` returns a status and a text, and the status
is 0 if no answer came. `operator.find(name)` waits until `raftkv doctor` reports that finding.
"""

from __future__ import annotations

import base64
from itertools import islice

import pytest

import raftkv
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, facts, http, metric, wait_voters
from tests.support.remedies import Operator
from tests.support.tables import flip_bit
from tests.support.waiting import until

pytestmark = pytest.mark.integration

# Each value fills a block of a table, so a flipped bit spoils only that value.
VALUES = [b"<value %d>" % number + b"x" * 9000 for number in range(20)]
OLD = VALUES[10]


def client_of(nodes, name, timeout=60):
    return raftkv.Client(nodes.client[name], discover="none", timeout=timeout)


def start_with_history(nodes):
    """Start the nodes, write `VALUES` to the key `config`, and return their revisions.

    On return, the first scrub is over, and a defragmentation has moved the values into tables on every node.
    """
    for name in nodes.names:
        nodes.start(name)
    with raftkv.Client(nodes.endpoints, timeout=60) as client:
        wait_voters(client, len(nodes.names))
        revisions = [client.put("config", value).revision for value in VALUES]
    for name in nodes.names:
        nodes.wait_logged(name, "scrub_finished")
        with client_of(nodes, name) as client:
            client.get("config")
        assert ask_raftkv(nodes.client[name], "defrag")[0] == 0
    return revisions


def damage(nodes, name, value=OLD):
    """Flip one bit of `value` in the tables of the node's state. A running node sees the change too."""
    (state,) = (nodes.directory / name).glob("state-*")
    flip_bit(state, value)


def assert_repaired(nodes, name, revisions):
    """Assert that only this node has replaced its data, that it has the whole history, and that all nodes run."""
    nodes.wait_logged(name, "snapshot_installed")
    with client_of(nodes, name) as client:
        assert [client.get("config", revision=revision).value for revision in revisions] == VALUES
    assert [each for each in nodes.names if facts(nodes, each, "replica_set_aside")] == [name]
    assert all(process.poll() is None for process in nodes.processes.values())


def encoded(key):
    return base64.b64encode(key).decode()


def assert_refused(nodes, name, method, **request):
    status, text = http(nodes.client[name], f"/v3/{method}", request)
    assert status == 503, text
    assert "damaged on this node" in text, text


def assert_serves_the_rest(nodes, name, revisions):
    """Assert that the node refuses to read the damaged version, but serves other reads and writes."""
    with client_of(nodes, name) as client:
        client.get("config")
        assert_refused(nodes, name, "kv/range", key=encoded(b"config"), revision=revisions[10])
        assert client.get("config", revision=revisions[3]).value == VALUES[3]
        client.put("other", name)
        assert client.get("other").value == name.encode()


def test_a_watch_meets_damage_on_the_leader_and_misses_nothing(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        revisions = start_with_history(nodes)
        leader = until(lambda: [n for n in nodes.names if metric(nodes.client[n], "etcd_server_is_leader")])[0]
        damage(nodes, leader)
        with client_of(nodes, leader) as client, client.watch("config", start_revision=revisions[0]) as watch:
            assert [event.value for event in islice(watch, len(VALUES))] == VALUES
        assert_repaired(nodes, leader, revisions)


@pytest.mark.full
def test_the_scrub_finds_damage_and_the_repair_waits_for_an_absent_peer(tmp_path):
    """While n2 is down, the majority needs n3. So n3 keeps its damaged data and votes, until n2 is back."""
    with Nodes(tmp_path, 3) as nodes:
        revisions = start_with_history(nodes)
        nodes.stop("n2")
        nodes.stop("n3")
        damage(nodes, "n3")
        nodes.start("n3")
        nodes.wait_logged("n3", "replica_differs")
        with client_of(nodes, "n1") as client:
            client.put("other", "n3 still votes")
        assert not facts(nodes, "n3", "replica_set_aside")
        nodes.start("n2")
        assert_repaired(nodes, "n3", revisions)


@pytest.mark.full
def test_nodes_that_are_all_damaged_keep_their_data_and_serve(tmp_path):
    """n1 has lost version 10, and n2 has lost version 15."""
    with Nodes(tmp_path, 2) as nodes:
        revisions = start_with_history(nodes)
        for name, value in zip(nodes.names, (OLD, VALUES[15]), strict=True):
            nodes.stop(name)
            damage(nodes, name, value)
        for name in nodes.names:
            nodes.start(name)
        for name in nodes.names:
            nodes.wait_logged(name, "replica_damaged")
        assert_serves_the_rest(nodes, "n1", revisions)
        with client_of(nodes, "n2") as client:
            assert client.get("config", revision=revisions[10]).value == OLD
        # Each version is intact on one node, so a client of both can read them all.
        with raftkv.Client(nodes.endpoints, timeout=20) as client:
            assert [client.get("config", revision=revision).value for revision in revisions] == VALUES


def test_a_single_node_survives_every_reader_and_raises_the_alert(tmp_path):
    """A backup, a hash, a defragmentation and a read each fail on the damage, and a compaction passes over it.

    The node keeps running, doctor reports the damage, and the log has it only once.
    """
    with Nodes(tmp_path, 1) as nodes:
        revisions = start_with_history(nodes)
        damage(nodes, "n1")
        operator = Operator(nodes.endpoints)
        code, _, error = operator.ask("snapshot", "save", str(tmp_path / "backup"))
        assert code != 0
        assert "damaged" in error
        assert (tmp_path / "backup").exists() is False
        assert_refused(nodes, "n1", "maintenance/hashkv")
        assert_refused(nodes, "n1", "maintenance/defragment")
        operator.find("replica_damaged")
        assert_serves_the_rest(nodes, "n1", revisions)
        with client_of(nodes, "n1") as client:
            client.compact(revisions[-1], physical=True)
            client.put("config", "new")
        # The log is complete once the node has stopped.
        nodes.stop("n1")
        assert len(facts(nodes, "n1", "replica_damaged")) == 1


@pytest.mark.full
def test_a_command_that_needs_the_damaged_record_stops_the_node(tmp_path):
    """A committed transaction compares the damaged value. The node cannot apply it, and exits without an answer."""
    with Nodes(tmp_path, 1) as nodes:
        start_with_history(nodes)
        with client_of(nodes, "n1") as client:
            client.put("compared", value := b"<compared>" * 900)
            client.maintenance.defragment()
        damage(nodes, "n1", value)
        key = encoded(b"compared")
        txn = {"compare": [{"key": key, "target": "VALUE", "value": key}], "failure": [{"request_put": {"key": key}}]}
        assert http(nodes.client["n1"], "/v3/kv/txn", txn)[0] == 0
        # 70 is the exit code of a fatal storage error.
        assert nodes.processes["n1"].wait(60) == 70


@pytest.mark.full
def test_a_snapshot_meets_the_damage_first_and_does_not_spread_it(tmp_path):
    """n2 joins, and n1 finds the damage while it makes the snapshot for n2. n1 serves on, and n2 installs nothing."""
    with Nodes(tmp_path, 1) as nodes:
        revisions = start_with_history(nodes)
        damage(nodes, "n1")
        nodes.start("n2", "--join", nodes.peer["n1"])
        nodes.wait_logged("n1", "snapshot_failed")
        assert_serves_the_rest(nodes, "n1", revisions)
        assert not facts(nodes, "n2", "snapshot_installed")


@pytest.mark.full
@pytest.mark.parametrize("number", [2000, 22000], ids=["at the start", "in the background"])
def test_loading_the_index_meets_the_damage(tmp_path, number):
    """The damage is in one of 23,000 live keys. The node starts and serves single keys, but refuses to count them.

    A node loads the first part of its key index during the start, and the rest in the background. `number` chooses the
    damaged key, which alone ends with "-mark".
    """
    with Nodes(tmp_path, 1) as nodes:
        with nodes.running("n1") as client:
            client.put("first", "")
            for first in range(0, 23000, 125):
                keys = (b"key/%05d%s" % (each, b"-mark" * (each == number)) for each in range(first, first + 125))
                puts = [{"request_put": {"key": encoded(key)}} for key in keys]
                assert http(nodes.client["n1"], "/v3/kv/txn", {"success": puts})[0] == 200
            client.maintenance.defragment()
        # The first occurrence of the key in a table is in the list of live keys, which comes before the records.
        damage(nodes, "n1", b"-mark")
        with nodes.running("n1") as client:
            nodes.wait_logged("n1", "replica_damaged")
            assert client.get("key/10000") is not None
            assert_refused(nodes, "n1", "kv/range", key=encoded(b"key/"), range_end=encoded(b"key0"), count_only=True)
            client.put("first", "again")
