"""`raftkv cluster upgrade` with real nodes: from the last release's supervisor, and to versions that do not serve.

An upgrade starts a new supervisor, which restarts the nodes one at a time with the new code, and then replaces the
former supervisor. If a node does not serve within --gate-timeout, all nodes return to the previous version.

`last_release` is the unpacked code of the last release. `terminal.run` runs a real command with
a cluster directory of its own, asserts the exit code, and returns stdout, or stderr for a failure.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from pathlib import Path

import psutil
import pytest

from raftkv import AsyncClient
from tests.support.callers import Callers
from tests.support.commands import Terminal, run_raftkv, wait_gone
from tests.support.released import Release, unpack_once
from tests.support.waiting import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.failover,
]

BROKEN = f"{sys.executable} -c 'raise SystemExit(\"this version is broken\")'"
SILENT = f"{sys.executable} -c 'import time; time.sleep(600)'"


def up_by(release: Release, terminal: Terminal, *arguments: str) -> int:
    """`raftkv cluster up --detach` of another release. Returns the supervisor's pid."""
    words = ("cluster", "up", "--base-port", "0", "--detach", *arguments)
    environment = {**terminal.environment, "PYTHONPATH": str(release.directory)}
    run_raftkv(*words, code=0, cwd=release.directory, env=environment)
    return supervisor_of(terminal)


def supervisor_of(terminal: Terminal) -> int:
    pid: int = json.loads((terminal.directory / "cluster.json").read_text())["supervisor"]["pid"]
    return pid


def endpoints_of(terminal: Terminal) -> list[str]:
    return [row["client"] for row in terminal.rows()]


def assert_serves(terminal: Terminal, nodes: int = 3) -> None:
    # A single look may meet an election, or a node that is too late for the half second that `status` waits.
    until(lambda: sorted(row["role"] for row in terminal.rows()) == [*["follower"] * (nodes - 1), "leader"])
    assert terminal.run("put", "still", "there") == "OK\n"


async def test_a_cluster_of_the_last_release_is_upgraded_under_load(
    terminal: Terminal, last_release: Release, tmp_path: Path
) -> None:
    """`Callers` writes, reads, watches and holds a lock throughout, and fails the test if any of that goes wrong."""
    (tmp_path / "topology.toml").write_text("[node]\nheartbeat_ms = 60\n")
    former = await asyncio.to_thread(up_by, last_release, terminal, "-n", "5", "--config", f"{tmp_path}/topology.toml")
    before = terminal.pids()
    async with AsyncClient(endpoints_of(terminal), timeout=30.0) as client, Callers(client, writers=2, readers=1):
        shown = await asyncio.to_thread(terminal.run, "cluster", "upgrade", "-o", "json")
    steps = [json.loads(line) for line in shown.splitlines()]
    # If a busy machine has caused an election meanwhile, the last node does not lead, and hands nothing over.
    events = [step["event"] for step in steps if step["event"] != "handed_over"]
    assert events == ["begun", *["upgraded"] * 5, "done"]
    assert steps[-1]["pid"] == supervisor_of(terminal)
    wait_gone([former, *before])
    for pid in terminal.pids():
        words = psutil.Process(pid).cmdline()
        assert Path(words[1]).is_relative_to(terminal.directory / "code")
        # The nodes keep the settings that the cluster was started with.
        assert words[-2:] == ["--heartbeat-ms", "60"]
    assert_serves(terminal, 5)
    # The new supervisor does all that the former did.
    assert terminal.run("cluster", "restart", "n2") == "restarted n2\n"
    terminal.run("cluster", "down")
    terminal.run("cluster", "up", "--detach")
    assert terminal.run("get", "still", "--print-value-only") == "there\n"


def test_nodes_return_from_a_version_that_does_not_serve(terminal: Terminal, last_release: Release) -> None:
    former = up_by(last_release, terminal, "-n", "3")
    for command, reason in ((BROKEN, "this version is broken"), (SILENT, "not healthy")):
        error = terminal.run("cluster", "upgrade", "--command", command, "--gate-timeout", "3s", code=1)
        assert reason in error
        assert "all nodes are running the previous version and serving requests" in error
        assert supervisor_of(terminal) == former
        assert_serves(terminal)


def test_a_cluster_before_0_11_is_left_alone_and_upgraded_by_a_restart(terminal: Terminal, tmp_path_factory) -> None:
    up_by(unpack_once("0.10.0", tmp_path_factory), terminal, "-n", "3")
    assert_serves(terminal)
    pids = terminal.pids()
    error = terminal.run("cluster", "upgrade", code=1)
    assert "a rolling upgrade needs nodes of raftkv 0.11.0 or later" in error
    assert "raftkv cluster down" in error
    assert terminal.pids() == pids
    terminal.run("cluster", "down")
    terminal.run("cluster", "up", "--detach")
    assert terminal.run("get", "still", "--print-value-only") == "there\n"
    assert "all nodes run raftkv" in terminal.run("cluster", "upgrade")


def test_a_program_that_cannot_run_leaves_the_nodes_alone(terminal: Terminal) -> None:
    terminal.run("cluster", "up", "-n", "1", "--base-port", "0", "--detach")
    pids = terminal.pids()
    assert "cannot be run" in terminal.run("cluster", "upgrade", "--python", "/nowhere/python", code=1)
    assert "not an executable" in terminal.run("cluster", "upgrade", "--command", "/nowhere/raftkv node", code=1)
    assert "mutually exclusive" in terminal.run("cluster", "upgrade", "--command", "a", "--python", "b", code=2)
    assert terminal.pids() == pids
    terminal.run("cluster", "down")
    assert "no cluster is running" in terminal.run("cluster", "upgrade", code=1)


def test_a_cluster_in_the_foreground_goes_on_without_its_terminal(terminal: Terminal) -> None:
    """The foreground `cluster up` is the former supervisor. It exits with 0 once the new one has taken over."""
    with terminal.start("cluster", "up", "-n", "3", "--base-port", "0") as launcher:
        assert launcher.stdout is not None
        for line in launcher.stdout:
            if line.startswith("n3"):
                break
        # Nodes run a copy of the code, so that they can return to it after another version was installed.
        code = {psutil.Process(pid).cmdline()[1] for pid in terminal.pids()}
        assert len(code) == 1
        assert Path(code.pop()).is_relative_to(terminal.directory / "code")
        assert "all nodes run raftkv" in terminal.run("cluster", "upgrade")
        shown, _ = launcher.communicate(timeout=60)
        assert launcher.returncode == 0
        assert f"upgraded: the nodes now run under pid {supervisor_of(terminal)}" in shown
    assert_serves(terminal)


def test_ctrl_c_takes_the_upgrade_back(terminal: Terminal, last_release: Release, tmp_path: Path) -> None:
    """The new program runs the first node, and hangs for the second. Ctrl-C then restores the previous version."""
    former = up_by(last_release, terminal, "-n", "3")
    starts_once = tmp_path / "new"
    starts_once.write_text(
        f'#!/bin/sh\nmkdir {tmp_path}/once || while :; do sleep 0.1; done\nexec {sys.executable} -m raftkv node "$@"\n'
    )
    starts_once.chmod(0o700)
    with terminal.start("cluster", "upgrade", "--command", str(starts_once)) as upgrade:
        assert upgrade.stdout is not None
        for line in upgrade.stdout:
            if "upgraded; it serves" in line:
                break
        assert "an upgrade is in progress" in terminal.run("cluster", "kill", "n1", code=1)
        assert "is already in progress" in terminal.run("cluster", "upgrade", code=1)
        # The status shows the nodes of both supervisors.
        assert [row["process"] for row in terminal.rows()].count("running") >= 2
        upgrade.send_signal(signal.SIGINT)
        shown, _ = upgrade.communicate(timeout=100)
        assert upgrade.returncode == 130
        assert "rolled back to the old version" in shown
    assert supervisor_of(terminal) == former
    assert_serves(terminal)


def test_if_a_node_cannot_return_the_others_serve_until_a_working_version_comes(
    terminal: Terminal, last_release: Release, tmp_path: Path
) -> None:
    """The code that the former supervisor's nodes were started from no longer works, so it cannot start them again.

    The new program runs the first node, and fails for the second, which then runs with neither version.
    """
    former = up_by(last_release, terminal, "-n", "3")
    # The nodes run a copy of the code in the cluster's directory.
    (program,) = (terminal.directory / "code").glob("*/raftkv/__main__.py")
    working = program.read_bytes()
    program.write_text("raise SystemExit('this version is broken')\n")
    serves_once = tmp_path / "new"
    serves_once.write_text(f'#!/bin/sh\nmkdir {tmp_path}/once || exit 3\nexec {sys.executable} -m raftkv node "$@"\n')
    serves_once.chmod(0o700)
    error = terminal.run("cluster", "upgrade", "--command", str(serves_once), code=1)
    assert "exited with code 3" in error
    assert "does not serve requests with the old command either" in error
    rows = terminal.rows()
    assert sorted(row["process"] for row in rows) == ["exited", "running", "running"]
    assert terminal.run("put", "still", "there") == "OK\n"
    successor = json.loads((terminal.directory / "cluster.json").read_text())["supervisor"]["successor"]["pid"]
    # The failed node is up again once its code works.
    program.write_bytes(working)
    terminal.run("cluster", "restart", next(row["name"] for row in rows if row["process"] == "exited"))
    terminal.run("cluster", "upgrade")
    wait_gone([former, successor])
    assert_serves(terminal)
