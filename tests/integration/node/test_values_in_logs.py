"""What callers store never comes into a real node's log, whichever way it is written and whatever fails meanwhile.

The nodes log at the level debug, and the keys and values contain a random marker.
"""

from __future__ import annotations

import contextlib
import os
import resource
import secrets
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import grpc
import pytest

import raftkv
from raftkv import Key, Put
from raftkv._pb import kv_pb2, lock_pb2
from raftkv.local import LocalCluster
from tests.support.waiting import until
from tests.unit.storage.stores import flip

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

Factory = Callable[..., LocalCluster]


@contextlib.contextmanager
def no_more_files(pids: list[int]) -> Iterator[None]:
    """Make every attempt of these processes to open a file or a socket fail during the block."""
    before = {pid: resource.prlimit(pid, resource.RLIMIT_NOFILE) for pid in pids}
    for pid, (_, hard) in before.items():
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        for pid, limits in before.items():
            # A node may have exited because of the limit.
            with contextlib.suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


def write_all_ways(cluster: LocalCluster, marker: str, number: int) -> None:
    """Send the marker in keys, values and lock names, through the SDK, plain gRPC and etcdctl. Any call may fail."""
    value = f"{marker} {number} ".encode() * 2_000
    trouble = (raftkv.RaftkvError, grpc.RpcError)

    def by_the_sdk(_: int) -> None:
        with raftkv.Client(cluster.endpoints, timeout=1) as client:
            with contextlib.suppress(*trouble):
                client.put(f"{marker}/{number}", value)
            with contextlib.suppress(*trouble), client.lock(f"{marker}-lock", owner=marker, timeout=2) as lock:
                client.txn(guards=[lock.guard()]).then(Put(f"{marker}/guarded", value)).commit()
            with contextlib.suppress(*trouble):
                client.txn().when(Key(marker).value == marker).otherwise(Put("k", value)).commit()

    def by_grpc(name: str) -> None:
        with grpc.insecure_channel(cluster.endpoint(name)) as channel:
            for method, request in (
                ("etcdserverpb.KV/Put", kv_pb2.PutRequest(key=marker.encode(), value=value)),
                # A put without a key is refused.
                ("etcdserverpb.KV/Put", kv_pb2.PutRequest(value=value)),
                # There is no such lease.
                ("v3lockpb.Lock/Lock", lock_pb2.LockRequest(name=marker.encode(), lease=4711)),
            ):
                call = channel.unary_unary(f"/{method}", request_serializer=type(request).SerializeToString)
                with contextlib.suppress(*trouble):
                    call(request, timeout=1)
            # These bytes are not a valid request.
            with contextlib.suppress(*trouble):
                channel.unary_unary("/etcdserverpb.KV/Put")(value, timeout=1)

    # The threads let the calls that get no answer wait together.
    with ThreadPoolExecutor(6) as threads:
        list(chain(threads.map(by_the_sdk, range(3)), threads.map(by_grpc, cluster.names)))
    if os.environ.get("RAFTKV_TEST_SYSTEM") and (etcdctl := shutil.which("etcdctl")):
        environment = {**os.environ, "ETCDCTL_API": "3"}
        command = [etcdctl, "--command-timeout=2s", "--endpoints", ",".join(cluster.endpoints), "put", marker]
        subprocess.run([*command, marker], env=environment, capture_output=True, check=False, timeout=60)


@pytest.mark.skipif(sys.platform != "linux", reason="prlimit is of Linux")
def test_a_marker_that_was_written_is_in_no_log(raftkv_cluster_factory: Factory) -> None:
    """The marker is written to a healthy cluster, just after the leader's death, and while no node can open a file."""
    cluster = raftkv_cluster_factory(nodes=3, arguments=("--log-level", "debug"))
    marker = f"secret{secrets.token_hex(8)}"
    leader = cluster.wait_leader()
    write_all_ways(cluster, marker, 1)
    cluster.kill(leader)
    write_all_ways(cluster, marker, 2)
    cluster.restart(leader)
    pids = [row.pid for row in cluster.status() if row.pid is not None]
    with no_more_files(pids):
        write_all_ways(cluster, marker, 3)
    for name in cluster.names:
        if not cluster.process(name).alive:
            cluster.restart(name, wait=False)
    cluster.wait_healthy()
    with raftkv.Client(cluster.endpoints, timeout=20) as client:
        # At least this write certainly reaches the nodes.
        client.put(marker, marker)
        assert client.get(marker) is not None
    for name in cluster.names:
        log = cluster.log(name).read_text()
        assert '"event":"became_leader"' in log or '"event":"node_started"' in log
        assert marker not in log


@pytest.mark.full
def test_the_last_words_about_a_damaged_table_quote_no_key(raftkv_cluster_factory: Factory) -> None:
    """A bit flips in a table whose keys have the marker. The log has the marker neither as text nor in hex."""
    cluster = raftkv_cluster_factory(nodes=1, arguments=("--log-level", "debug"))
    marker = f"secret{secrets.token_hex(8)}"
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        for number in range(300):
            client.put(f"{marker}/{number}", marker)
        client.maintenance.defragment()
    cluster.stop("n1")
    flip(max(cluster.directory.glob("n1/data/state-*/*.ldb"), key=lambda path: path.stat().st_size), 200)
    cluster.restart("n1", wait=False)
    with raftkv.Client(cluster.endpoints, timeout=10) as client, contextlib.suppress(raftkv.RaftkvError):
        client.put(f"{marker}/0", marker)
    until(lambda: "member replace n1" in cluster.log("n1").read_text())
    log = cluster.log("n1").read_text()
    assert marker not in log
    assert marker.encode().hex() not in log
