"""A real node at the limits of its machine: open files, closed streams, and who may read its data."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

import raftkv
from raftkv.local import LocalCluster
from tests.support.commands import NODE
from tests.support.nodes import Nodes

pytestmark = pytest.mark.integration


def under(script: str) -> tuple[str, ...]:
    """Return the command of a node that a shell starts after it has run `script`."""
    return ("bash", "-c", f'{script}; exec "$@"', "bash", *NODE)


def test_more_clients_than_files_leave_the_node_at_work() -> None:
    """With 256 descriptors, the node allows 64 connections, and 500 idle ones arrive.

    The connected client and a health check are still served. A new client is served only after the others have left.
    """
    with LocalCluster(1, command=under("ulimit -n 256")) as cluster, contextlib.ExitStack() as stack:
        (address,) = cluster.endpoints
        place = tuple(address.rsplit(":", 1))
        with raftkv.Client(address, timeout=30) as client:
            client.put("a", "1")
            for _ in range(500):
                stack.enter_context(socket.create_connection(place, 30))
            client.put("a", "2")
            with grpc.insecure_channel(address) as channel:
                told = HealthStub(channel).Check(HealthCheckRequest(), timeout=60, wait_for_ready=True)
                assert told.status == HealthCheckResponse.SERVING
            with raftkv.Client(address, timeout=1) as late, pytest.raises(raftkv.RaftkvError):
                late.get("a")
            stack.close()
            with raftkv.Client(address, timeout=60) as later:
                found = later.get("a")
                assert found is not None
                assert found.value == b"2"
        log = cluster.log("n1").read_text()
        assert '"limit":256,"connections_max":64' in log
        assert "refusing connections" in log


def test_data_is_its_owners_alone_whatever_the_umask(tmp_path: Path) -> None:
    with LocalCluster(1, directory=tmp_path / "c", command=under("umask 0")) as cluster:
        with raftkv.Client(cluster.endpoints, timeout=30) as client:
            client.put("a", "1")
        # A running node would rename files during the check.
        cluster.kill("n1")
        data = [tmp_path / "c", *(tmp_path / "c" / "n1").rglob("*")]
        assert len(data) > 10
        assert [path for path in data if path.stat().st_mode & 0o077] == []


@pytest.mark.parametrize("closed", ["<&-", "<&- >&- 2>&-"])
def test_a_node_lives_and_ends_without_streams(tmp_path: Path, closed: str) -> None:
    with LocalCluster(1, directory=tmp_path, command=under(f"exec {closed}")) as cluster:
        with raftkv.Client(cluster.endpoints, timeout=30) as client:
            client.put("a", "1")
        cluster.stop("n1")
        assert next(row.exit_code for row in cluster.status()) == 0


def test_a_node_listens_on_several_addresses(tmp_path: Path) -> None:
    with Nodes(tmp_path, 0) as nodes:
        addresses = (nodes.client["n1"], nodes.spare)
        listen = ("--listen-client-urls", ",".join(f"http://{each}" for each in addresses))
        listen += ("--listen-peer-urls", f"http://{nodes.peer['n1']}")
        nodes.start_as_told("n1", ["raftkv", "node", "--name", "n1", "--data-dir", tmp_path / "n1", *listen])
        for address in addresses:
            with raftkv.Client(address, timeout=30) as client:
                client.put("a", "1")
        nodes.stop("n1")
