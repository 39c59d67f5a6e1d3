"""Without --allow-writes, the page writes to the local cluster, and to nothing else that answers at its addresses.

The cluster and the dashboard are real processes. A plain listening socket stands for an SSH tunnel to another cluster.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.local.control import ask_cluster
from tests.browser.browsers import serving
from tests.integration.dashboard.api import Api
from tests.support.commands import Terminal

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """Runs commands with its own cluster directory, in which a local cluster of one node, n1, is running."""
    with Terminal(tmp_path / "cluster") as made:
        made.run("cluster", "up", "--detach", "--nodes", 1, "--base-port", 0)
        yield made


def port_of(terminal: Terminal) -> int:
    return int(ask_cluster(terminal.directory, "overview")["nodes"][0]["client"].rpartition(":")[2])


def put(api: Api, key: bytes) -> int:
    """Create a key through the dashboard, and return the HTTP status. 403 means that the dashboard refuses to write."""
    return int(api.post("put", key=key, value=b"", revision=0)["status"])


def test_a_tunnel_that_takes_over_the_port_is_not_written_to(terminal: Terminal) -> None:
    port = port_of(terminal)
    with serving(terminal, "dashboard", "--no-open") as url:
        api = Api(url)
        assert api.get("hello")["mayWrite"]
        assert put(api, b"a") == 200
        terminal.run("cluster", "kill", "n1")
        with socket.create_server(("127.0.0.1", port)):
            assert put(api, b"b") == 403
        terminal.run("cluster", "restart", "n1")
        assert put(api, b"c") == 200
        terminal.run("cluster", "down")
        assert put(api, b"d") == 403


def test_localhost_may_be_a_tunnel_on_ipv6(terminal: Terminal) -> None:
    """Writes to `localhost` are refused once something else listens on the node's port at ::1.

    `ssh -L` listens there alone if the port is in use at 127.0.0.1.
    """
    port = port_of(terminal)
    with serving(terminal, "dashboard", "--no-open", "--endpoints", f"localhost:{port}") as url:
        api = Api(url)
        assert put(api, b"a") == 200
        try:
            tunnel = socket.create_server(("::1", port), family=socket.AF_INET6)
        except OSError:
            pytest.skip("this machine has no IPv6 loopback address")
        with tunnel:
            assert put(api, b"b") == 403
