"""`raftkv get` when the node that it reaches first cannot answer.

The nodes are real, and proxies stand in front of them. `AnswerLost` passes the request on, and then closes the
connection or stays silent. `Overheard` only notes the request. Both set the event `happened`. A `Gate` forwards nothing
until that event, which forces the command to try the bad endpoint first.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Iterator

import pytest

from raftkv import AsyncClient, Client
from raftkv.local import LocalCluster
from tests.support.commands import ask_raftkv, run_raftkv
from tests.support.ports import own_port
from tests.support.proxies import AnswerLost, Gate, Overheard, proxied_cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300), pytest.mark.failover]

# The timeout ends before gRPC's keepalive would close a silent connection.
GET = ("get", "wanted", "--timeout", "15s")
FOUND = (0, "wanted\nfound\n", "")


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with LocalCluster(1) as cluster:
        with Client(cluster.endpoints, timeout=60) as client:
            client.put("wanted", "found")
        yield cluster.endpoints[0]


def test_get_passes_over_a_dead_node_and_a_frozen_one(endpoint: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoints = f"127.0.0.1:{own_port()},127.0.0.1:{frozen.getsockname()[1]},{endpoint}"
        # This runs in a new process, which has not loaded grpc yet.
        done = run_raftkv(*GET, "--endpoints", endpoints)
    assert (done.returncode, done.stdout, done.stderr) == FOUND


@pytest.mark.parametrize("closed", [False, True], ids=["freezes", "dies"])
def test_get_leaves_a_node_that_fails_before_the_others_have_connected(endpoint: str, closed: bool) -> None:
    with AnswerLost(endpoint, b"wanted", closed=closed) as first, Gate(endpoint, first.happened) as second:
        assert ask_raftkv(f"{first.endpoint},{second.endpoint}", *GET) == FOUND


def test_get_of_a_range_leaves_a_node_that_freezes_before_the_others_have_connected(endpoint: str) -> None:
    with AnswerLost(endpoint, b"wanted", closed=False) as first, Gate(endpoint, first.happened) as second:
        assert ask_raftkv(f"{first.endpoint},{second.endpoint}", *GET, "--prefix") == FOUND


@pytest.mark.skipif(sys.platform != "linux", reason="who dials is found in /proc")
async def test_get_leaves_a_node_without_a_leader() -> None:
    """The first node is cut off from its peers, so it takes the request and cannot serve it."""
    async with proxied_cluster("raftkv", 3) as (cluster, proxies):
        async with AsyncClient(cluster.endpoints, timeout=60) as client:
            await client.put("wanted", "found")
        proxies.cut(cluster.names[0])
        lonely, one, other = cluster.endpoints
        with (
            Overheard(lonely, b"wanted") as first,
            Gate(one, first.happened) as second,
            Gate(other, first.happened) as third,
        ):
            endpoints = f"{first.endpoint},{second.endpoint},{third.endpoint}"
            done = await asyncio.to_thread(run_raftkv, *GET, "--endpoints", endpoints)
        assert (done.returncode, done.stdout, done.stderr) == FOUND
