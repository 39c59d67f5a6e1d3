"""`raftkv cluster up --tls`: the lines that it prints are all that a client needs, and the cluster stays manageable."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from raftkv import TLS, Client, RaftkvError
from tests.support.commands import Terminal

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.mark.failover
def test_a_cluster_with_mutual_tls(tmp_path: Path) -> None:
    """`terminal` runs real commands, and asserts that each succeeds. It gets the `export` lines that `up` prints."""
    with Terminal(tmp_path / "a cluster") as terminal:
        lines = terminal.run("cluster", "up", "-n", "3", "--base-port", "0", "--detach", "--tls").splitlines()
        variables = terminal.environment
        variables.update(shlex.split(line)[1].split("=", 1) for line in lines if line.startswith("export "))
        # A client that trusts the CA but has no certificate is refused.
        anonymous = TLS(ca=variables["RAFTKV_CACERT"])
        with Client(variables["RAFTKV_ENDPOINTS"], tls=anonymous, timeout=1) as client, pytest.raises(RaftkvError):
            client.get("k")
        # A partition puts proxies between the nodes, which must pass TLS on.
        terminal.call("cluster", "partition", "leader")
        terminal.run("put", "k", "through-the-proxies")
        terminal.call("cluster", "heal")
        terminal.run("cluster", "upgrade")
        assert "through-the-proxies" in terminal.call("get", "k")
        members = terminal.call("member", "list")
        assert "https://" in members
        assert "http://" not in members
        terminal.run("cluster", "down", "--remove")
    assert not terminal.directory.exists()
