"""A program without endpoints finds another server at the default address, while the local cluster runs elsewhere.

The processes are real, and run in a network namespace in which port 2379 is free. A single node stands in for etcd.
"""

import re
import sys

import pytest

from tests.integration.node.network import Network

pytestmark = [pytest.mark.system, pytest.mark.integration, pytest.mark.timeout(180)]

PROGRAM = """
import sys, raftkv
for transport in ("auto", "grpcio"):
    with raftkv.Client(transport=transport) as client:
        client.put("color", sys.argv[1])
"""


@pytest.fixture
def network(tmp_path):
    """A network with another server on port 2379, and with a local cluster on other ports."""
    with Network(tmp_path) as network:
        network.start(("raftkv", "node", "--name=other", f"--data-dir={tmp_path}/other"), {}, tmp_path / "other.log")
        network.run("raftkv", "put", "color", "none", "--endpoints=127.0.0.1:2379", "--timeout=50s").check_returncode()
        network.run("raftkv", "cluster", "up", "-n1", "--detach", "--base-port=0").check_returncode()
        yield network
        network.run("raftkv", "cluster", "down").check_returncode()


def test_the_error_says_how_to_choose_either_server(network):
    """The program fails before it writes, with two `export` commands. Each selects a server silently."""

    def run_program(color, first=":"):
        return network.run("sh", "-c", f'{first}; exec "$@"', "sh", sys.executable, "-W", "error", "-c", PROGRAM, color)

    def color_at(*flags):
        """Read the key with the command line, which uses the local cluster unless the flags name another server."""
        return network.run("raftkv", "get", "color", "--raw", *flags).stdout

    unaware = run_program("red")

    assert unaware.returncode == 1
    assert "ConfigError" in unaware.stderr
    assert color_at("--endpoints=127.0.0.1:2379") == "none"

    choose_local, choose_other = re.findall(r"`(export [^`]+)`", unaware.stderr)
    with_local = run_program("green", first=choose_local)
    with_other = run_program("blue", first=choose_other)

    assert with_local.stderr == ""
    assert with_other.stderr == ""
    assert color_at() == "green"
    assert color_at("--endpoints=127.0.0.1:2379") == "blue"


def test_a_forked_child_refuses_too(network):
    """The client is created before the fork, and first used in the child."""
    program = "import os, raftkv; client = raftkv.Client(); os.wait() if os.fork() else client.put('color', 'red')"

    assert "ConfigError" in network.run(sys.executable, "-c", program).stderr
