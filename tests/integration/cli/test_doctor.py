"""`raftkv doctor` and the health commands, on real nodes in real trouble.

`running_cluster` starts three nodes, n1 to n3, unless it is given another size. `cluster.local.inject` gives nodes a
fault, which lasts until `heal`. `ask_raftkv` runs a command in this process, and returns its exit code, stdout and
stderr. `terminal.run` runs one as a process, with a cluster directory of its own, and returns its stdout.
`last_release.command` runs a node of the last release.
"""

from __future__ import annotations

import contextlib
import json
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, RaftkvError
from raftkv.local.supervisor import NODE_COMMAND
from raftkv.recipes.blocking import Queue
from tests.support.clusters import running_cluster
from tests.support.commands import Terminal, ask_raftkv, run_raftkv
from tests.support.nodes import Nodes, http
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.released import Release, unpack_once
from tests.support.users import PASSWORD, add_user, cluster_with_auth
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]
ETCD = pytest.param("etcd", marks=[pytest.mark.full, pytest.mark.system])


def finds(endpoint: str, *names: str, among: bool = False, words: tuple[str, ...] = ()) -> dict[str, Any]:
    """Wait until doctor has just these findings, or with `among` at least these, and return them by name.

    Without names, this waits for a healthy cluster. `words` are further options. One look may meet an election.
    """
    found: dict[str, Any] = {}

    def look() -> bool:
        code, out, _ = ask_raftkv(endpoint, "doctor", "-o", "json", "--timeout", "3s", *words)
        report = json.loads(out)
        # The exit code is 1 exactly if the report is unhealthy, and that is so exactly if a finding is more than a
        # note.
        assert code == (not report["healthy"]) == any(each["severity"] != "note" for each in report["findings"])
        found.clear()
        found.update({each["name"]: each for each in report["findings"]})
        return set(names) <= set(found) if among else set(names) == set(found)

    try:
        until(look)
    except AssertionError as error:
        raise AssertionError(f"expected {names}, found {found}") from error
    return found


def fill(endpoint: str) -> None:
    """Write new keys until the cluster raises NOSPACE."""
    with Client(endpoint, timeout=30) as client:
        for number in range(200):
            with contextlib.suppress(RaftkvError):
                client.put(f"big/{number}", b"x" * 200_000)
            if client.maintenance.alarms():
                return
    pytest.fail("no alarm")


def test_a_healthy_cluster_then_a_stopped_member_then_no_quorum(tmp_path: Path) -> None:
    with running_cluster("raftkv", tmp_path) as cluster:
        first = cluster.endpoints[0]
        finds(first)
        shown = until(lambda: (done := ask_raftkv(first, "doctor"))[0] == 0 and done[1])
        assert [line.split()[0] for line in shown.splitlines()[:4]] == ["NAME", "n1", "n2", "n3"]
        assert shown.endswith("No problems found.\n")

        cluster.local.kill("n3")
        finding = finds(first, "member_unreachable", among=True)["member_unreachable"]
        assert finding["members"] == ["n3"]
        assert "`raftkv member remove n3`" in finding["remedy"]

        cluster.local.kill("n2")
        found = finds(first, "quorum_lost", "member_unreachable", "no_leader", among=True)
        assert "Only 1 of 3 voters" in found["quorum_lost"]["summary"]
        assert found["no_leader"]["members"] == ["n1"]

        cluster.local.kill("n1")
        finds(first, "endpoint_unreachable")


@pytest.mark.parametrize("kind", ["raftkv", ETCD])
def test_every_health_command_names_nospace(kind: str, tmp_path: Path) -> None:
    with running_cluster(kind, tmp_path, 1, arguments=("--quota-backend-bytes", str(2 << 20))) as cluster:
        (endpoint,) = cluster.endpoints
        until(lambda: ask_raftkv(endpoint, "doctor")[0] == 0)
        assert "is healthy" in ask_raftkv(endpoint, "endpoint", "health")[1]
        fill(endpoint)
        assert finds(endpoint, "nospace", among=True)["nospace"]["severity"] == "critical"
        assert ask_raftkv(endpoint, "endpoint", "health") == (
            1,
            "",
            f"{endpoint} is unhealthy: Active Alarm(s): NOSPACE\n",
        )
        (entry,) = json.loads(ask_raftkv(endpoint, "health", "-o", "json")[1])
        assert entry["health"] is False
        assert entry["alarms"] == ["NOSPACE"]
        assert http(endpoint, "/health")[0] == 503
        assert "NOSPACE" in ask_raftkv(endpoint, "endpoint", "status")[1]


@pytest.mark.full
def test_a_cluster_full_of_queue_items_gets_the_command_that_shows_them(tmp_path: Path) -> None:
    with running_cluster("raftkv", tmp_path, 1, arguments=("--quota-backend-bytes", str(2 << 20))) as cluster:
        (endpoint,) = cluster.endpoints
        with Client(endpoint, timeout=30) as client, contextlib.suppress(RaftkvError):
            for _ in range(200):
                Queue(client, "mails").put(bytes(100_000))
        command = f"`raftkv queues --endpoints {endpoint}`"
        until(lambda: command in str(finds(endpoint, "nospace", among=True, words=("--endpoints", endpoint))))


@pytest.mark.full
def test_a_local_cluster_on_a_terminal(terminal: Terminal) -> None:
    terminal.run("cluster", "up", "--detach", "--nodes", "3", "--base-port", "0", "--tls")
    until(lambda: "No problems" in terminal.run("doctor"))
    terminal.run("cluster", "full-disk", "all")
    until(lambda: "space exceeded" in run_raftkv("put", "k", "v", env=terminal.environment).stderr)
    until(lambda: "alarm NOSPACE" in terminal.run("cluster", "status"))
    shown = run_on_terminal("doctor", code=1, RAFTKV_CLUSTER_DIR=str(terminal.directory), COLUMNS="80")
    assert "CRITICAL  nospace" in shown
    assert "`raftkv alarm disarm`" in shown


@pytest.mark.full
def test_a_wrong_clock_and_a_slow_disk(tmp_path: Path) -> None:
    """Doctor reports a clock that is a minute ahead, and a disk with at least ten syncs of more than 0.1 s."""
    with running_cluster("raftkv", tmp_path) as cluster:
        first = cluster.endpoints[0]
        cluster.local.inject("clock", "n2", "+1m")
        finding = finds(first, "clock_offset")["clock_offset"]
        assert finding["members"] == ["n2"]
        assert "ahead of" in finding["summary"]
        cluster.local.heal()
        finds(first)

        cluster.local.inject("slow-disk", "all", "140ms")
        with Client(cluster.endpoints, timeout=30) as client:
            for _ in range(15):
                client.put("k", "v")
        finds(first, "slow_disk", among=True)


@pytest.mark.full
def test_two_voters_with_different_limits_and_an_endpoint_of_another_cluster(tmp_path: Path) -> None:
    with Nodes(tmp_path, 2) as nodes, running_cluster("raftkv", tmp_path / "other", 1) as other:
        nodes.start("n1", "--max-txn-ops=64")
        nodes.start("n2")
        found = finds(nodes.client["n1"], "even_voters", "settings_differ")
        assert found["settings_differ"]["summary"] == "--max-txn-ops differs: 64 on n1; 128 on n2."
        found = finds(f"{nodes.client['n1']},{other.endpoints[0]}", "other_cluster", among=True)
        assert found["other_cluster"]["members"] == list(other.endpoints)


@pytest.mark.full
def test_an_unfinished_upgrade(tmp_path: Path, last_release: Release) -> None:
    with running_cluster("raftkv", tmp_path, command=last_release.command) as cluster:
        cluster.local.restart("n1", command=NODE_COMMAND)
        assert finds(cluster.endpoints[0], "mixed_versions", among=True)


@pytest.mark.full
@pytest.mark.parametrize("version", ["0.3.0", "0.10.0"])
def test_an_upgrade_from_a_release_that_is_too_old(tmp_path: Path, tmp_path_factory, version: str) -> None:
    """Doctor names the cause, instead of advising to check the network, to remove a member or to set a clock."""
    with running_cluster("raftkv", tmp_path, command=unpack_once(version, tmp_path_factory).command) as cluster:
        for name in ("n1", "n2"):
            cluster.local.restart(name, command=NODE_COMMAND, wait=False)
            found = finds(cluster.endpoints[2], "incompatible_versions", among=True)
            assert "upgrade every node to 0.11.0 first" in found["incompatible_versions"]["remedy"]
            assert not found.keys() & {"no_leader", "member_unreachable", "mixed_versions", "clock_offset"}


@pytest.mark.full
def test_the_way_through_the_oldest_accepted_release_is_an_ordinary_upgrade(tmp_path: Path, tmp_path_factory) -> None:
    """Older clusters are told to upgrade through 0.11.0, which accepts their nodes."""
    with running_cluster("raftkv", tmp_path, command=unpack_once("0.10.0", tmp_path_factory).command) as cluster:
        cluster.local.restart("n1", command=unpack_once("0.11.0", tmp_path_factory).command)
        assert "incompatible_versions" not in finds(cluster.endpoints[0], "mixed_versions", among=True)


@pytest.mark.full
def test_only_root_sees_everything_even_without_a_quorum(tmp_path: Path) -> None:
    """Without root's login, doctor notes what it could not check. With it, doctor checks everything.

    Both still hold after the quorum is lost, and the loss is found with or without a login.
    """
    with cluster_with_auth("raftkv", tmp_path, 3) as cluster:
        first = cluster.endpoints[0]
        root = ("--user", f"root:{PASSWORD}")
        add_user(cluster, "web", "web/")
        for words in ((), ("--user", f"web:{PASSWORD}")):
            assert "root's credentials" in finds(first, "not_checked", words=words)["not_checked"]["summary"]
        finds(first, words=root)
        finds(first, "needs_root", among=True, words=("--user", "root:wrong"))
        cluster.local.kill("n2,n3")
        outage = ("quorum_lost", "member_unreachable", "no_leader")

        def unchecked(words: tuple[str, ...]) -> str:
            """Wait until doctor finds the outage. Return what it says that it has not checked, or ""."""
            return finds(first, *outage, among=True, words=words).get("not_checked", {}).get("summary", "")

        until(lambda: "root's credentials" in unchecked(()), "the note that root's login is missing")
        until(lambda: not unchecked(root), "a complete check for root")
