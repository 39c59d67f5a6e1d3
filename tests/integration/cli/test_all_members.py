"""`health`, `status`, `hash` and `defrag` with --cluster pass only for what they have checked.

`Nodes(path, N)` reserves addresses for a cluster of N real nodes and for one that joins, and starts only those that the
test names. `ask_raftkv` runs a command in this process, and returns its exit code, stdout and stderr.
"""

from __future__ import annotations

import json
import shutil

import pytest

import raftkv
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, wait_replaceable, wait_voters
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


def health(endpoint):
    return ask_raftkv(endpoint, "health", "--cluster", "--timeout", "1m")


def count_healthy(endpoint):
    """Return how many members `health --cluster` calls healthy, or 0 if the command fails."""
    code, out, _ = health(endpoint)
    return out.count("is healthy") if code == 0 else 0


def test_a_command_that_can_ask_no_member_fails(tmp_path):
    """Only one node of three has ever run. Without a quorum, no member has published its client address."""
    with Nodes(tmp_path, 3) as nodes, nodes.running("n1"):
        for command in ("health", "status", "hash", "defrag"):
            code, out, error = ask_raftkv(nodes.client["n1"], command, "--cluster", "--timeout", "1s")
            assert code == 1
            assert out == ""
            assert "no member was asked" in error


def test_health_waits_for_the_first_election_of_a_new_cluster(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", "--election-ms=2000")
        assert count_healthy(nodes.client["n1"]) == 1


def test_health_fails_until_every_member_has_run(tmp_path):
    """n2 is added without --learner, so it is meant to vote. The command waits for it once it is started."""
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1") as client:
        first = nodes.client["n1"]
        client.put("key", "value")
        assert ask_raftkv(first, "member", "add", "n2", "--peer-urls", nodes.peer["n2"], "--timeout", "1m")[0] == 0
        code, _, error = ask_raftkv(first, "health", "--cluster", "--timeout", "1s")
        assert code == 1
        assert "n2 is unhealthy: it has published no client address in 1 s" in error
        nodes.start("n2", "--join", first)
        _, out, error = health(first)
        assert nodes.client["n2"] in out + error
        until(lambda: count_healthy(first) == 2)


@pytest.mark.full
def test_health_fails_while_a_member_of_the_bootstrap_has_never_run(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        nodes.start("n2")
        with nodes.running("n1") as client:
            client.put("key", "value")
            code, out, _ = ask_raftkv(nodes.client["n1"], "health", "--cluster", "--timeout", "2s", "-o", "json")
    assert code == 1
    # As in etcd, a founding member has no name until it has run.
    assert json.loads(out)[-1]["endpoint"].startswith("member ")
    assert "has published no client address" in json.loads(out)[-1]["error"]


@pytest.mark.full
def test_a_learner_passes_and_is_named_while_it_has_no_address(tmp_path):
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1") as client:
        first = nodes.client["n1"]
        client.put("key", "value")
        code, _, _ = ask_raftkv(first, "member", "add", "n2", "--learner", "--peer-urls", nodes.peer["n2"])
        assert code == 0
        for command in ("health", "status", "hash", "defrag"):
            code, out, error = ask_raftkv(first, command, "--cluster", "--timeout", "1m")
            assert code == 0
            assert out.count(first) == 1
            assert error == "Warning: n2 was not asked, because it has no client address yet\n"
        nodes.start("n2", "--join", first)
        until(lambda: count_healthy(first) == 2)
        assert [each.is_learner for each in client.cluster.members() if each.name == "n2"] == [True]


@pytest.mark.parametrize("remedy", ["replace", pytest.param("the old disk", marks=pytest.mark.full)])
def test_health_of_all_members_fails_while_one_has_no_vote(tmp_path, remedy):
    """n3 returns with an empty disk. It serves, but may not vote until it is replaced or gets its old disk back."""
    with Nodes(tmp_path, 3) as nodes, raftkv.Client(nodes.endpoints[:2], timeout=30) as client:
        first, _, third = nodes.endpoints
        for name in nodes.names:
            nodes.start(name)
        until(lambda: count_healthy(first) == 3)
        wait_voters(client, 3)
        nodes.stop("n3")
        (tmp_path / "n3").rename(tmp_path / "old disk")
        nodes.start("n3")
        # Wait until the others have noticed that n3 has a new disk.
        wait_replaceable(nodes, "n3")
        until(lambda: ask_raftkv(third, "health")[0] == 0)
        for endpoint in (first, third):
            code, out, error = health(endpoint)
            assert code == 1
            assert out.count("is healthy") == 2
            assert error.startswith(f"{third} is unhealthy: it has no vote")
            assert "`raftkv member replace n3`" in error

        if remedy == "replace":
            code, _, _ = ask_raftkv(first, "member", "replace", "n3", "--timeout", "1m")
            assert code == 0
        else:
            nodes.stop("n3")
            shutil.rmtree(tmp_path / "n3")
            (tmp_path / "old disk").rename(tmp_path / "n3")
            nodes.start("n3")
        until(lambda: count_healthy(first) == 3)


@pytest.mark.parametrize("words", ["status", "endpoint status"])
def test_status_as_json_has_the_version_of_raftkv(raftkv_cluster, words):
    """The field "version" has the version of etcd's API, so raftkv's own version needs another field."""
    _, out, _ = ask_raftkv(raftkv_cluster.endpoints[0], *words.split(), "-o", "json", "--timeout", "1m")
    (entry,) = json.loads(out)
    assert entry["Status"]["raftkv_version"] == raftkv.__version__
    assert entry["Status"]["version"] == "3.6.0"
