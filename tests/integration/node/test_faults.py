"""What a real node does when its disk, its ports or its peers are not what they should be.

`raftkv_cluster` is three nodes that the tests share, and `raftkv_fresh_cluster` and `raftkv_cluster_factory` start new
ones. With the flags `OFTEN`, a node compacts its Raft log after every 20 entries. A node exits with code 70 if its
storage fails, and with code 1 if it refuses to start.
"""

from __future__ import annotations

import os
import resource
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

import raftkv
from raftkv._pb import kv_pb2, raft_pb2
from raftkv.local import LocalCluster, NotReady
from tests.support.nodes import OFTEN, Nodes, facts
from tests.support.waiting import until

pytestmark = pytest.mark.integration

Factory = Callable[..., LocalCluster]


def events(cluster: LocalCluster, name: str) -> list[str]:
    return [each["event"] for each in facts(cluster, name)]


def pid_of(cluster: LocalCluster, name: str) -> int:
    return cluster.process(name).pid


def term_of(cluster: LocalCluster, name: str) -> int:
    term = next(row.term for row in cluster.status(timeout_s=20) if row.name == name)
    assert term is not None
    return term


def peer_address(cluster: LocalCluster, name: str) -> str:
    return cluster.layout.peer(cluster.layout.nodes[cluster.names.index(name)])


def test_a_wait_that_times_out_says_what_the_nodes_report(raftkv_cluster_factory: Factory) -> None:
    cluster = raftkv_cluster_factory(nodes=2)
    cluster.kill("n2")
    until(lambda: cluster.status()[0].role == "no leader", "n1 has lost the quorum")
    with pytest.raises(NotReady, match="last seen: n1 no leader, n2 exited; n1 reports etcdserver: no leader"):
        cluster.wait_healthy(timeout_s=0.1)


def test_a_follower_whose_entries_are_gone_gets_a_snapshot(raftkv_cluster_factory: Factory) -> None:
    """The others compact their logs while a follower is down. It installs a snapshot, which survives a restart."""
    cluster = raftkv_cluster_factory(nodes=3, arguments=OFTEN)
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("before", "1")
        leader = cluster.wait_leader()
        late = next(name for name in cluster.names if name != leader)
        cluster.kill(late)
        for number in range(120):
            client.put(f"k{number % 50}", f"value {number}" * 50)
        # A restart empties the caches of recent entries, from which the follower could still catch up.
        for name in cluster.names:
            if name != late:
                cluster.restart(name)
        cluster.wait_leader()
        client.put("after", "2")
        cluster.restart(late)
        until(lambda: "snapshot_installed" in events(cluster, late), "the snapshot is installed")
        client.delete("before")
        cluster.wait_healthy()
        # A new client has no connection that is still backing off.
        with raftkv.Client(cluster.endpoints, timeout=10) as fresh:
            until(
                lambda: len({each.hash for each in fresh.maintenance.hash_kv()}) == 1,
                "all nodes have the same content",
            )
        # What was installed is what a restart finds.
        cluster.kill(late)
        cluster.restart(late)
        cluster.wait_healthy()
        with raftkv.Client([cluster.endpoint(late)], timeout=10) as alone:
            assert alone.get("after").text == "2"  # type: ignore[union-attr]
            assert alone.get("before") is None
            assert alone.range("k", prefix=True, count_only=True).count == 50


@pytest.mark.skipif(sys.platform != "linux", reason="prlimit is of Linux")
def test_a_failed_write_ends_the_node_with_its_own_code_and_loses_nothing(raftkv_cluster_factory: Factory) -> None:
    """A follower may not make its files longer. It exits, and has every write after a restart (invariant Z1)."""
    cluster = raftkv_cluster_factory(nodes=3)
    leader = cluster.wait_leader()
    victim = next(name for name in cluster.names if name != leader)
    # The client avoids the victim, because a caller whose node dies cannot know what became of its write.
    with raftkv.Client([cluster.endpoint(name) for name in cluster.names if name != victim], timeout=20) as client:
        client.put("k", "1")
        # The limit leaves room for the last line of the node's log, but not for the second record of its watermark.
        resource.prlimit(pid_of(cluster, victim), resource.RLIMIT_FSIZE, (4096, 4096))
        written = {}
        for number in range(20):
            client.put(f"w{number}", str(number))
            written[f"w{number}"] = str(number)

        def has_ended():
            # Keep writing, because a slow follower may have stored all of those writes within the limit, in one batch.
            client.put("k", "1")
            return not cluster.process(victim).alive

        until(has_ended, "the node whose disk fails has ended")
        assert cluster.process(victim).exit_code == 70
        last = [line for line in cluster.log(victim).read_text().splitlines() if line.startswith("raftkv: fatal:")]
        assert len(last) == 1
        assert "failed" in last[0]
        # The new process has no such limit.
        cluster.restart(victim)
        cluster.wait_healthy()
        with raftkv.Client([cluster.endpoint(victim)], timeout=10) as alone:
            assert {item.key.decode(): item.text for item in alone.range("w", prefix=True)} == written


@pytest.mark.skipif(sys.platform != "linux", reason="prlimit is of Linux")
def test_a_node_ends_although_it_cannot_say_why(raftkv_cluster_factory: Factory) -> None:
    """The node can write to no file, not even to its log."""
    cluster = raftkv_cluster_factory(nodes=3)
    leader = cluster.wait_leader()
    victim = next(name for name in cluster.names if name != leader)
    with raftkv.Client([cluster.endpoint(name) for name in cluster.names if name != victim], timeout=20) as client:
        resource.prlimit(pid_of(cluster, victim), resource.RLIMIT_FSIZE, (0, 0))
        client.put("k", "1")
        until(lambda: not cluster.process(victim).alive, "the node whose disk fails has ended")
    assert cluster.process(victim).exit_code == 70


def test_bytes_that_are_no_http2_harm_neither_port(raftkv_cluster: LocalCluster) -> None:
    name = raftkv_cluster.names[0]
    pid = pid_of(raftkv_cluster, name)
    for address in (raftkv_cluster.endpoint(name), peer_address(raftkv_cluster, name)):
        host, _, port = address.rpartition(":")
        for garbage in (
            b"GET / HTTP/1.1\r\n\r\n",
            os.urandom(4096),
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\xff" * 512,
            b"",
        ):
            with socket.create_connection((host, int(port)), timeout=5) as connection:
                connection.sendall(garbage)
    with raftkv.Client([raftkv_cluster.endpoint(name)], timeout=10) as client:
        client.put("still", "here")
    assert pid_of(raftkv_cluster, name) == pid


def test_a_peer_of_another_cluster_and_a_crafted_one_change_nothing(raftkv_cluster: LocalCluster) -> None:
    """A vote request with a huge term is refused on the peer port, and the node keeps its term and its process.

    The three senders have no identity, the ID of another cluster, and the ID of an unknown member.
    """
    name = raftkv_cluster.names[0]
    before = term_of(raftkv_cluster, name)
    pid = pid_of(raftkv_cluster, name)
    with raftkv.Client(raftkv_cluster.endpoints, timeout=10) as client:
        ids = {each.name: each.id for each in client.cluster.members()}
    me = ids.pop(name)
    other = next(iter(ids.values()))
    with grpc.insecure_channel(raftkv_cluster.endpoint(name)) as channel:
        ask = channel.unary_unary(
            "/etcdserverpb.KV/Range",
            request_serializer=kv_pb2.RangeRequest.SerializeToString,
            response_deserializer=kv_pb2.RangeResponse.FromString,
        )
        cluster_id = ask(kv_pb2.RangeRequest(key=b"k"), timeout=10).header.cluster_id
    batch = raft_pb2.PeerBatch()
    batch.messages.add().vote.term = 1 << 40
    with grpc.insecure_channel(peer_address(raftkv_cluster, name)) as channel:
        stream = channel.stream_unary(
            "/raftkv.v1.Peer/Stream",
            request_serializer=raft_pb2.PeerBatch.SerializeToString,
            response_deserializer=raft_pb2.PeerClosed.FromString,
        )
        for metadata, code in (
            ((), grpc.StatusCode.INVALID_ARGUMENT),
            (
                (
                    ("raftkv-cluster", f"{cluster_id ^ 1:x}"),
                    ("raftkv-from", f"{other:x}"),
                    ("raftkv-to", f"{me:x}"),
                ),
                grpc.StatusCode.FAILED_PRECONDITION,
            ),
            (
                (
                    ("raftkv-cluster", f"{cluster_id:x}"),
                    ("raftkv-from", "1234"),
                    ("raftkv-to", f"{me:x}"),
                ),
                grpc.StatusCode.FAILED_PRECONDITION,
            ),
        ):
            with pytest.raises(grpc.RpcError) as caught:
                stream(iter([batch]), metadata=metadata, timeout=10)
            assert caught.value.code() is code
    # A busy machine may have had a few elections meanwhile, but the term must be far below the crafted one.
    assert before <= term_of(raftkv_cluster, name) < before + 100
    assert pid_of(raftkv_cluster, name) == pid


def test_an_oversize_request_is_refused_and_the_node_goes_on(raftkv_cluster: LocalCluster) -> None:
    """The limit of a request is 1.5 MiB. A somewhat larger one gets etcd's error, and a far larger one gRPC's."""
    endpoint = raftkv_cluster.endpoint(raftkv_cluster.names[0])
    with grpc.insecure_channel(endpoint, options=[("grpc.max_send_message_length", -1)]) as channel:
        put = channel.unary_unary("/etcdserverpb.KV/Put", request_serializer=kv_pb2.PutRequest.SerializeToString)
        for size, code, text in (
            (1_600_000, grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: request is too large"),
            (8 << 20, grpc.StatusCode.RESOURCE_EXHAUSTED, "larger than max"),
        ):
            with pytest.raises(grpc.RpcError) as caught:
                put(kv_pb2.PutRequest(key=b"big", value=b"x" * size), timeout=10)
            assert caught.value.code() is code
            assert text in caught.value.details()
        put(kv_pb2.PutRequest(key=b"big", value=b"x" * 1_500_000), timeout=10)


def refusal(folder: Path, *flags: str) -> str:
    """Start a node with these flags, assert that it exits with code 1 and without a traceback, and return its log."""
    with Nodes(folder, 0) as nodes:
        said = nodes.refusal("n1", *flags)
    assert "Traceback" not in said
    return said


def test_a_second_process_on_a_data_directory_is_refused(raftkv_cluster: LocalCluster, tmp_path: Path) -> None:
    name = raftkv_cluster.names[0]
    data = raftkv_cluster.directory / name / "data"
    said = refusal(tmp_path, f"--name={name}", f"--data-dir={data}")
    assert "open in another process" in said
    assert str(data) in said
    raftkv_cluster.wait_healthy()


def test_a_foreign_and_a_damaged_data_directory_are_refused(raftkv_fresh_cluster: LocalCluster, tmp_path: Path) -> None:
    cluster = raftkv_fresh_cluster
    with raftkv.Client(cluster.endpoints, timeout=10) as client:
        for number in range(30):
            client.put(f"k{number}", "x" * 1000)
    name = cluster.names[0]
    data = cluster.directory / name / "data"
    cluster.kill(name)

    # The node refuses to run under another name, and says whose data it is.
    assert f"belongs to node {name!r}" in refusal(tmp_path, "--name=somebody", f"--data-dir={data}")

    # After a bit of its Raft log has flipped, it names the damaged database and the remedy.
    log = max((data / "log").glob("*.l*"), key=lambda path: path.stat().st_size)
    content = bytearray(log.read_bytes())
    content[len(content) // 2] ^= 0x10
    log.write_bytes(content)
    with pytest.raises(raftkv.local.LocalClusterError):
        cluster.restart(name, timeout_s=60)
    lines = cluster.log(name).read_text()
    assert "Traceback" not in lines
    assert str(data / "log") in lines
    assert "`raftkv member replace n" in lines
    assert cluster.process(name).exit_code == 1


@pytest.mark.failover
def test_a_frozen_leader_is_replaced_and_follows_when_it_wakes(raftkv_cluster: LocalCluster) -> None:
    cluster = raftkv_cluster
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("frozen", "before")
        (frozen,) = cluster.pause("leader")
        # This linearizable read returns when there is a new leader.
        client.get("frozen")
        client.put("frozen", "while it was frozen")
        assert cluster.wait_leader() != frozen
        cluster.resume(frozen)
        with raftkv.Client([cluster.endpoint(frozen)], timeout=20) as old:
            assert old.get("frozen").text == "while it was frozen"  # type: ignore[union-attr]
        cluster.wait_healthy()


def test_a_node_that_is_told_to_stop_hands_leadership_over_first(raftkv_cluster_factory: Factory) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        client.put("k", "1")
        leader = cluster.wait_leader()
        before = {name: len(facts(cluster, name)) for name in cluster.names}
        os.kill(pid_of(cluster, leader), signal.SIGTERM)
        client.put("k", "2")
        until(lambda: not cluster.process(leader).alive, "the node has stopped")
        assert cluster.process(leader).exit_code == 0
        assert {"node_stopping", "transfer_started", "node_stopped"} <= set(events(cluster, leader))

        def campaigns() -> list[str]:
            since = [each for name in cluster.names if name != leader for each in facts(cluster, name)[before[name] :]]
            return [each["detail"] for each in since if each["event"] == "campaign"]

        # The successor campaigns because it was told to, and not because it missed the leader.
        until(lambda: "transfer" in campaigns(), "a campaign for the transfer")


@pytest.mark.failover
def test_a_minority_refuses_what_it_cannot_know_and_drops_the_late(raftkv_cluster: LocalCluster) -> None:
    """A lone survivor serves only stale reads. A write that timed out there is not applied when the others return."""
    cluster = raftkv_cluster
    names = cluster.names
    with raftkv.Client(cluster.endpoints, timeout=10) as client:
        client.put("minority", "before")
    survivor = names[0]
    with raftkv.Client([cluster.endpoint(survivor)], timeout=10) as alone:
        # After this linearizable read, the survivor has applied the put.
        assert alone.get("minority") is not None
    for name in names[1:]:
        cluster.kill(name)
    # A survivor that still leads would append the write, and the others might commit it later.
    until(lambda: "no leader" in {row.role for row in cluster.status()}, "the survivor has missed the others")
    with raftkv.Client([cluster.endpoint(survivor)], timeout=1.5) as alone:
        with pytest.raises(raftkv.Unavailable):
            alone.get("minority")
        with pytest.raises((raftkv.Unavailable, raftkv.OutcomeUnknown)):
            alone.put("minority", "too late")
        stale = alone.with_options(consistency="serializable", timeout=20)
        assert stale.get("minority").text == "before"  # type: ignore[union-attr]
    for name in names[1:]:
        cluster.restart(name, wait=False)
    cluster.wait_healthy()
    with raftkv.Client(cluster.endpoints, timeout=10) as client:
        # Without a leader the write was never proposed, and its deadline passed before there was one.
        assert client.get("minority").text == "before"  # type: ignore[union-attr]
