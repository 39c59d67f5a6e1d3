"""`raftkv chaos run` with real nodes: a correct cluster passes, and each checker finds what it is for.

A run lets clients work while it injects the faults of a scenario, and then checks the clients' history. It exits with 1
if a checker finds a violation. It starts its own cluster, unless it gets --dir or --endpoints. In a fault, `first` is
the second at which it begins, and `lasts` is its duration in seconds.
"""

from __future__ import annotations

import itertools
import json
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client
from raftkv.local import LocalCluster
from raftkv.local.control import ask_cluster, fetch_status
from raftkv.testing.checkers import CHECKERS, History, check
from tests.support.commands import RAFTKV, run_raftkv

pytestmark = [
    pytest.mark.full,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.failover,
]


def scenario(folder: Path, duration_s: float, *faults: str) -> list[str]:
    """Write a scenario with these faults, and return the command that runs it. Its report is report.html."""
    tables = ", ".join(f"{{{each}}}" for each in faults)
    file = folder / "mine.toml"
    file.write_text(f'description = "<b>mine"\nnodes = 3\nclients = 6\nduration = {duration_s}\nfault = [{tables}]')
    return ["chaos", "run", str(file), "--seed", "1", "--timeout", "30", "--report", str(folder / "report.html")]


def checks(ended: subprocess.CompletedProcess[str], code: int) -> dict[str, Any]:
    """Assert the exit code of a run with `-o json`, and return the result of each checker by its name."""
    assert ended.returncode == code, ended.stdout + ended.stderr
    return dict(json.loads(ended.stdout)["checks"])


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The directory of a running local cluster of three nodes, which several tests share."""
    directory = tmp_path_factory.mktemp("cluster")
    run_raftkv("cluster", "up", "-n", 3, "--base-port", 0, "--detach", "--dir", directory).check_returncode()
    yield directory
    run_raftkv("cluster", "down", "--dir", directory)


def test_a_correct_cluster_passes(tmp_path: Path) -> None:
    words = scenario(
        tmp_path,
        8,
        'do = "reset", target = "clients", amount = "1%", first = 1, lasts = 1',
        'do = "partition", target = "minority", first = 2, lasts = 1.5',
        'do = "kill", target = "leader", first = 4, lasts = 0.2',
        'do = "power-cut", target = "all", first = 6, lasts = 0.2',
    )
    ended = run_raftkv(*words, "--history", tmp_path / "history")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    page = (tmp_path / "report.html").read_text()
    # The terminal and the HTML report both tell of the faults, the figures and the verdict.
    for text in ("nothing passes between", "killed n", "cut the power", "gaps without", "per second", "No violation"):
        assert text in ended.stdout
        assert text in page
    # The scenario's description is escaped.
    assert "&lt;b&gt;mine" in page
    assert "holds     identical replicas     3 members" in ended.stdout
    assert "<b>identical replicas</b><small>3 members" in page
    # The saved history passes again, and gives every checker something to check.
    again = checks(run_raftkv("chaos", "check", tmp_path / "history", "-o", "json"), 0)
    assert all(again[name]["checked"] for name in CHECKERS)


def test_a_node_that_does_not_sync_is_found(tmp_path: Path) -> None:
    """A power cut makes mutant nodes lose acknowledged writes. The failed run keeps its logs and its history."""
    mutant = shlex.join([sys.executable, "-m", "tests.integration.local.node_without_sync"])
    words = scenario(tmp_path, 3, 'do = "power-cut", target = "all", first = 1.5, lasts = 0.1')
    found = checks(run_raftkv(*words, "--command", mutant, "-o", "json"), 1)
    assert found["linearizable keys"]["violations"]
    assert (tmp_path / "report-1" / "n1.log").exists()
    assert run_raftkv("chaos", "check", tmp_path / "report-1" / "history.jsonl").returncode == 1


def test_mistakes_of_clients_are_found(tmp_path: Path, directory: Path) -> None:
    """The clients make four deliberate mistakes on a correct cluster, and each is found by its own checker."""
    words = scenario(
        tmp_path,
        9,
        'do = "partition", target = "follower", first = 2, lasts = 4',
        'do = "reset", target = "clients", amount = "5%", first = 6, lasts = 3',
    )
    mistakes = [f"--mistake={each}" for each in ("unguarded-lock", "stale-reads", "blind-retry", "late-watch")]
    found = checks(run_raftkv(*words, *mistakes, "--dir", directory, "-o", "json"), 1)
    # The first four checkers find the stale reads, the blind retry, the unguarded lock and the late watch, in that
    # order.
    for name, text in zip(CHECKERS[:4], ("stale", "twice", "former holder", "missed"), strict=True):
        assert text in str(found[name]["examples"]), name


def test_a_lease_that_a_fast_clock_ends_early_is_found() -> None:
    """The node's clock runs ten times too fast, so the watch sees the key deleted long before the lease's 15 s end."""
    history = History()
    with LocalCluster(1) as cluster, Client(cluster.endpoints, timeout=30) as client:
        with client.lease(15, keep_alive=False) as lease, client.watch("k", start_revision=1) as watch:
            history.alive(lease)
            with history.call("put", "k", "v", lease=lease.id) as call:
                call.answer(client.put("k", "v", lease=lease.id))
            cluster.inject("clock", "n1", "10x")
            record = history.watch("k", 1)
            for event in itertools.islice(watch, 2):
                record(event)
            cluster.heal()
        assert check(history).violated == ("no lease ended early",)


def test_a_hook_causes_the_faults_of_a_users_cluster(tmp_path: Path, directory: Path) -> None:
    """With --endpoints, raftkv cannot inject faults itself.

    It needs a hook, which it calls to begin and end each one.
    """
    endpoints = ",".join(row.client for row in fetch_status(directory))
    words = [*scenario(tmp_path, 1, 'do = "delay", target = "n2", first = 0'), "--endpoints", endpoints]
    refused = run_raftkv(*words)
    assert refused.returncode == 2
    assert "--hook" in refused.stderr
    hook = shlex.join(["sh", "-c", 'echo "$@" >> "$0"', str(tmp_path / "calls")])
    checks(run_raftkv(*words, "--hook", hook, "-o", "json"), 0)
    # The last word is the default amount of a delay, in seconds.
    assert (tmp_path / "calls").read_text() == "begin delay n2 0.1\nend delay n2 0.1\n"


def test_a_fault_that_the_user_heals_does_not_cost_the_verdict(tmp_path: Path, directory: Path) -> None:
    words = scenario(tmp_path, 2, 'do = "slow-disk", target = "n1", amount = "5ms", first = 0, lasts = 100')
    with subprocess.Popen([*RAFTKV, *words, "--dir", directory], stdout=subprocess.PIPE, text=True) as run:
        # Wait until the run announces the slow disk.
        assert any("each sync" in line for line in run.stdout or ())
        ask_cluster(directory, "heal")
        run.communicate()
    assert run.returncode == 0


def test_an_interrupted_run_leaves_no_fault_and_no_key(tmp_path: Path, directory: Path) -> None:
    words = scenario(tmp_path, 100, 'do = "slow-disk", target = "n1", amount = "5ms", first = 0.5, lasts = 100')
    with Client([row.client for row in fetch_status(directory)], timeout=30) as client:
        client.delete("raftkv-chaos/", prefix=True)
        client.put("mine", "stays")
        with subprocess.Popen([*RAFTKV, *words, "--dir", directory], stdout=subprocess.PIPE, text=True) as run:
            # Wait until the run announces the slow disk.
            assert any("each sync" in line for line in run.stdout or ())
            run.send_signal(signal.SIGTERM)
            run.communicate()
        assert ask_cluster(directory, "faults") == []
        # Keys with a lease expire by themselves.
        assert [item.key for item in client.range("", prefix=True) if not item.lease] == [b"mine"]
