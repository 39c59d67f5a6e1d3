"""A backup has every write that was acknowledged before it began, whichever nodes are down or cut off.

`ask_raftkv(endpoints, ...)` runs a command in this process, and returns its exit code, stdout and stderr.
"""

import json
import subprocess

import grpc
import pytest

import raftkv
from raftkv._pb.maintenance_pb2 import SnapshotRequest
from raftkv.local import LocalCluster
from tests.support.commands import RAFTKV, ask_raftkv
from tests.support.nodes import Nodes, metric, wait_voters

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

LAST_BACKUP = "raftkv_last_backup_timestamp_seconds"


@pytest.fixture(scope="module")
def cut_off():
    """Three nodes with the keys "before" and "after". n1 is cut off from the others, and has only the first key."""
    with LocalCluster(3) as cluster:
        with raftkv.Client(cluster.endpoints[:1], timeout=60, discover="none") as client:
            client.put("before", "the partition")
            assert client.get("before")
        cluster.inject("partition", "n1")
        with raftkv.Client(cluster.endpoints[1:], timeout=60, discover="none") as client:
            client.put("after", "the partition")
        yield cluster


def count_keys(backup):
    return json.loads(subprocess.check_output([*RAFTKV, "snapshot", "status", backup, "-o", "json"]))["totalKey"]


def save(endpoints, *words):
    return ask_raftkv(",".join(endpoints), "snapshot", "save", *words)


def test_a_node_that_is_cut_off_is_passed_over_and_records_no_backup(cut_off, tmp_path):
    code, _, error = save(cut_off.endpoints, tmp_path / "backup", "--timeout", "2s")
    assert code == 0, error
    assert count_keys(tmp_path / "backup") == 2
    assert metric(cut_off.endpoints[0], LAST_BACKUP) == 0
    assert any(metric(endpoint, LAST_BACKUP) for endpoint in cut_off.endpoints[1:])


@pytest.mark.full
def test_a_series_passes_over_that_node_too(cut_off, tmp_path):
    code, _, error = save(cut_off.endpoints, tmp_path, "--keep", 1, "--min-free", 1)
    assert code == 0, error
    assert [count_keys(backup) for backup in tmp_path.iterdir()] == [2]


def test_a_single_node_without_a_quorum_needs_allow_stale(cut_off, tmp_path):
    code, _, error = save(cut_off.endpoints[:1], tmp_path / "backup", "--timeout", "500ms")
    assert code == 1
    assert "--allow-stale" in error
    assert list(tmp_path.iterdir()) == []
    code, _, error = save(cut_off.endpoints[:1], tmp_path, "--keep", 1, "--allow-stale")
    assert code == 2
    assert "--allow-stale cannot be used with --keep" in error
    assert save(cut_off.endpoints[:1], tmp_path / "backup", "--allow-stale", "--no-confirm", "--timeout", "1m")[0] == 0
    assert count_keys(tmp_path / "backup") == 1


def test_the_sdk_refuses_a_stale_backup_of_the_node_that_it_is_told_to_ask(cut_off, tmp_path):
    with raftkv.Client(cut_off.endpoints, timeout=60) as client:
        with pytest.raises(raftkv.Unavailable, match="allow_stale=True"):
            client.maintenance.save_snapshot(tmp_path / "stale", endpoint=cut_off.endpoints[0], timeout=1)
        client.maintenance.save_snapshot(tmp_path / "backup")
    assert [count_keys(backup) for backup in tmp_path.iterdir()] == [2]


def test_the_node_itself_checks_its_quorum_if_the_request_says_so(cut_off):
    """Behind a proxy, the client's own check may have reached another node. etcd's clients do not ask for a check."""
    with grpc.insecure_channel(cut_off.endpoints[0]) as channel:
        snapshot = channel.unary_stream("/etcdserverpb.Maintenance/Snapshot", SnapshotRequest.SerializeToString)
        assert list(snapshot(SnapshotRequest(will_confirm=True), timeout=60))
        with pytest.raises(grpc.RpcError):
            next(snapshot(SnapshotRequest(will_confirm=True, linearizable=True), timeout=1))


def test_a_pipe_passes_over_a_node_that_is_down_and_only_its_sender_is_confirmed(tmp_path):
    """n1 is down during the save, and is back for the confirmation."""
    with Nodes(tmp_path, 3) as nodes, raftkv.Client(nodes.endpoints, timeout=60) as client:
        endpoints = ",".join(nodes.endpoints)
        for name in nodes.names:
            nodes.start(name)
        wait_voters(client, 3)
        nodes.stop("n1")
        client.put("key", "value")
        command = [*RAFTKV, "snapshot", "save", "-", "--no-confirm", "--endpoints", endpoints, "--timeout", "1m"]
        (tmp_path / "backup").write_bytes(subprocess.check_output(command))
        assert count_keys(tmp_path / "backup") == 1
        with nodes.running("n1"):
            assert ask_raftkv(endpoints, "snapshot", "confirm", "--timeout", "1m")[0] == 0
            assert [bool(metric(endpoint, LAST_BACKUP)) for endpoint in nodes.endpoints] == [False, True, False]
            code, _, error = ask_raftkv(endpoints, "snapshot", "confirm", "--timeout", "1m")
            assert code == 1
            assert "no endpoint reports a backup that awaits its confirmation" in error


@pytest.mark.parametrize("alarm", ["NOSPACE", "CORRUPT"])
def test_an_alarm_prevents_no_backup(tmp_path, alarm):
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1") as client:
        client.put("key", "value")
        client.maintenance.arm(raftkv.Alarm(0, alarm))
        code, _, error = save(nodes.endpoints, tmp_path / "backup", "--timeout", "1m")
        assert code == 0, error
        assert client.maintenance.save_snapshot(tmp_path / "of the sdk").size_bytes
