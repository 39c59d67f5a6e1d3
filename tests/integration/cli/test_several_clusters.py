"""Nodes that were started without --initial-cluster are separate clusters, and the commands say so."""

import pytest

from raftkv.local import LocalCluster
from tests.support.commands import ask_raftkv, run_raftkv

pytestmark = pytest.mark.integration

WARNING = "Warning: the endpoints belong to different clusters"


@pytest.fixture(scope="module")
def endpoints():
    """The addresses of two real nodes, each of which is a cluster of its own."""
    with LocalCluster(1) as first, LocalCluster(1) as second:
        yield [*first.endpoints, *second.endpoints]


@pytest.mark.parametrize("words", ["status", "status -o json", "health", "endpoint health -o table", "hash"])
def test_a_command_that_asks_each_endpoint_warns_once(endpoints, words):
    code, out, error = ask_raftkv(",".join(endpoints), *words.split())
    (line,) = [line for line in error.splitlines() if WARNING in line]
    assert all(text in line for text in ("--initial-cluster", *endpoints))
    assert code == 0
    assert WARNING not in out
    # Two addresses of one node give no warning.
    same_node = f"{endpoints[0]},{endpoints[0].replace('127.0.0.1', 'localhost')}"
    assert WARNING not in ask_raftkv(same_node, *words.split())[2]


def test_a_command_whose_client_finds_another_cluster_warns_once(endpoints, tmp_path):
    """The lock's command runs until the warning is in the file of stderr, so the client has time to meet both nodes."""
    with (tmp_path / "stderr").open("w+") as stderr:
        wait = ("sh", "-c", 'until grep -q Warning "$0"; do sleep 0.05; done', stderr.name)
        run_raftkv("--endpoints", ",".join(endpoints), "--timeout=30s", "lock", "a", "--", *wait, stderr=stderr, code=0)
    (line,) = (tmp_path / "stderr").read_text().splitlines()
    assert line.startswith(WARNING)
