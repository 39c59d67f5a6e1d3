"""Nodes that were started without --initial-cluster are separate clusters, and the commands say so."""

import pytest

from raftkv.local import LocalCluster
from tests.browser.browsers import serving
from tests.integration.dashboard.api import Api
from tests.support.commands import Terminal, ask_raftkv, run_raftkv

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


@pytest.mark.parametrize("words", ["put k v", "get k", "lock a -- true", "watch k", "lease grant 60"])
def test_a_command_that_needs_one_cluster_fails(endpoints, words):
    done = run_raftkv("--endpoints", ",".join(endpoints), "--timeout=30s", *words.split())
    assert done.returncode != 0
    assert all(text in done.stderr for text in ("belong to different clusters", *endpoints))


def test_a_backup_comes_from_the_cluster_with_most_endpoints_or_from_none(endpoints, tmp_path):
    """The command tries its endpoints in their order. The second node is given with one address, and then with two."""
    words = ("--timeout=30s", "snapshot", "save", str(tmp_path / "backup"))
    refused = run_raftkv("--endpoints", ",".join(endpoints), *words)
    assert "belong to different clusters" in refused.stderr
    assert not list(tmp_path.iterdir())

    run_raftkv("--endpoints", endpoints[1], "--timeout=30s", "put", "only-in-the-second", "", code=0)
    majority = [*endpoints, endpoints[1].replace("127.0.0.1", "localhost")]
    run_raftkv("--endpoints", ",".join(majority), *words, code=0)
    assert b"only-in-the-second" in (tmp_path / "backup").read_bytes()


@pytest.mark.parametrize("words", ["status --cluster", "health --cluster"])
def test_a_command_that_lists_the_members_to_ask_still_works(endpoints, words):
    assert ask_raftkv(",".join(endpoints), *words.split())[0] == 0


def test_the_doctor_reports_the_other_cluster(endpoints):
    assert "other_cluster" in ask_raftkv(",".join(endpoints), "doctor", "-o", "json")[1]


@pytest.mark.full
def test_the_dashboard_still_starts(endpoints, tmp_path):
    words = ("dashboard", "--no-open", "--endpoints", ",".join(endpoints))
    with Terminal(tmp_path / "cluster") as terminal, serving(terminal, *words) as url:
        assert not Api(url).get("hello")["mayWrite"]


def test_a_command_whose_client_finds_another_cluster_warns_once(endpoints, tmp_path):
    """The first node has two addresses, and so the majority. The command runs until the warning is in the file."""
    endpoints = [*endpoints, endpoints[0].replace("127.0.0.1", "localhost")]
    with (tmp_path / "stderr").open("w+") as stderr:
        wait = ("sh", "-c", 'until grep -q Warning "$0"; do sleep 0.05; done', stderr.name)
        run_raftkv("--endpoints", ",".join(endpoints), "--timeout=30s", "lock", "a", "--", *wait, stderr=stderr, code=0)
    (line,) = (tmp_path / "stderr").read_text().splitlines()
    assert line.startswith(WARNING)
