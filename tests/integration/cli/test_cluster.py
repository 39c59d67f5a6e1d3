"""`raftkv cluster`, as a person uses it: from several terminals, with real nodes.

`terminal` runs real commands with a cluster directory of its own. `run` and `call` assert the exit code, 0 by default,
and return stdout, or stderr for a failure. `start` leaves the command running. `rows` and `pids` come from `cluster
status`, and `one_with` waits for a node with a role. `--base-port 0` chooses free ports.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.commands import RAFTKV, Terminal, run_raftkv, wait_gone

# More than twenty commands in a test, each a process: on a busy machine the start of one takes seconds.
pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


@pytest.mark.failover
def test_a_detached_cluster_is_used_disturbed_and_ended_from_other_terminals(terminal: Terminal) -> None:
    shown = terminal.run("cluster", "up", "--nodes", "3", "--base-port", "0", "--detach")
    assert "export RAFTKV_ENDPOINTS=127.0.0.1:" in shown
    assert "already running" in terminal.run("cluster", "up", code=1)
    pids = terminal.pids()
    assert len(pids) == 3
    # Client commands find the running cluster by themselves.
    assert terminal.run("put", "greeting", "hello") == "OK\n"
    assert terminal.run("get", "greeting") == "greeting\nhello\n"
    assert terminal.run("put", "from-stdin", stdin="a\nb") == "OK\n"
    assert terminal.run("get", "from-stdin", "--print-value-only") == "a\nb\n"
    # Kill, restart, pause, resume and stop nodes.
    terminal.one_with("leader")
    leader = terminal.run("cluster", "kill", "leader").removeprefix("killed ").strip()
    assert "became_leader" in terminal.run("cluster", "logs", leader, "-n", "500")
    assert "SIGKILL" in terminal.run("cluster", "status")
    assert terminal.run("get", "greeting") == "greeting\nhello\n"
    assert "no such node" in terminal.run("cluster", "pause", "n9", code=1)
    assert "`leader`, `followers` or `all`" in terminal.run("cluster", "kill", "follower", code=1)
    assert terminal.run("cluster", "restart", leader) == f"restarted {leader}\n"
    follower = terminal.one_with("follower")
    assert terminal.run("cluster", "pause", follower) == f"paused {follower}\n"
    assert next(row["process"] for row in terminal.rows() if row["name"] == follower) == "paused"
    assert terminal.run("cluster", "resume", "all") == f"resumed {follower}\n"
    assert terminal.run("cluster", "stop", follower) == f"stopped {follower}\n"
    assert "not running" in terminal.run("cluster", "kill", follower, code=1)
    # The data outlives `down`, but not `down --remove`.
    pids = terminal.pids()
    assert "the data stays in" in terminal.run("cluster", "down")
    wait_gone(pids)
    assert "no cluster is running" in terminal.run("cluster", "status", code=1)
    terminal.run("cluster", "up", "--detach")
    assert terminal.run("get", "greeting") == "greeting\nhello\n"
    terminal.run("cluster", "down", "--remove")
    assert not terminal.directory.exists()


def test_the_commands_in_messages_work_as_they_are(terminal: Terminal, tmp_path: Path) -> None:
    """The printed command stops a cluster in a directory with a space. A node's peer port names its client port."""
    elsewhere = tmp_path / "my cluster"
    shown = terminal.run("cluster", "up", "-n", "1", "--base-port", "0", "--dir", str(elsewhere), "--detach")
    (down,) = re.findall(r"`raftkv (.*)` stops it", shown)
    (client,) = re.findall(r"export RAFTKV_ENDPOINTS=(\S+)", shown)
    (member,) = json.loads(terminal.run("--endpoints", client, "member", "list", "-o", "json"))["members"]
    peer = member["peerURLs"][0].removeprefix("http://")
    wrong_port = terminal.run("--endpoints", peer, "put", "a", "b", code=1)
    assert f"this port is for other nodes, clients use {client}" in wrong_port
    terminal.run(*shlex.split(down), "--remove")
    assert not elsewhere.exists()


@pytest.mark.failover
def test_the_banner_and_the_way_back_are_pasted_into_another_shell(terminal: Terminal, tmp_path: Path) -> None:
    """The commands that `cluster up` and later messages print work in bash, although the directory needs quoting."""
    directory = tmp_path / "it's  my $cluster"
    script = tmp_path / "raftkv"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(RAFTKV)} "$@"\n')
    script.chmod(0o755)
    variables = terminal.environment | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    def paste(*lines: str, code: int = 0) -> str:
        """Run these lines in a new bash, assert its exit code, and return all output."""
        done = subprocess.run(
            ["bash", "-ec", "\n".join(lines)], env=variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    launcher = terminal.start("cluster", "up", "-n", "3", "--base-port", "0", "--tls", "--dir", str(directory))
    assert any("From another terminal" in line for line in launcher.stdout)
    banner = list(itertools.takewhile(str.strip, itertools.islice(launcher.stdout, 1, None)))
    exports = [line for line in banner if "export " in line]
    shown = paste(*banner)
    # The banner's commands write and read a key, and kill and start a node.
    assert re.search(r"greeting\nhello\nkilled (n\d)\nstarted \1\n", shown), shown

    there = ("--dir", str(directory))
    assert terminal.call("cluster", "start", *there) == "no node is down\n"
    assert terminal.call("cluster", "kill", "n1", "n3", *there) == "killed n1, n3\n"
    # Every command that meets the two dead nodes says how to start them.
    advice = r"n1, n3 are down; `(.*?)` starts them"
    for command in ("status", "health", "doctor"):
        assert re.findall(advice, paste(*exports, f"raftkv {command}", code=1)), command
    terminal.call("cluster", "pause", "n2", *there)
    assert re.findall(advice, paste(shlex.join(["raftkv", "cluster", "heal", *there])))
    assert re.findall(advice, terminal.call("cluster", "up", *there, code=1))
    shown = terminal.call("cluster", "status", *there)
    (start,) = re.findall(advice, shown)
    (resume,) = re.findall("n2 is paused; `(.*?)` resumes it", shown)
    assert "started n1, n3\nresumed n2\nhello\n" in paste(
        start, resume, *exports, "raftkv get greeting --print-value-only"
    )
    # A healthy cluster's status suggests no command.
    assert "`" not in terminal.call("cluster", "status", *there)
    terminal.call("cluster", "down", *there)


@pytest.mark.failover
def test_every_report_of_a_partition_names_heal(terminal: Terminal) -> None:
    """All three nodes are cut off from each other. Commands suggest ending the fault, and not removing a member."""

    def printed(*words: str) -> str:
        done = run_raftkv(*words, env=terminal.environment | {"RAFTKV_TIMEOUT": "2s"})
        return done.stdout + done.stderr

    assert "`export RAFTKV_CLUSTER_DIR=" in printed("cluster", "up", "-n", "3", "--base-port", "0", "--detach")
    terminal.call("cluster", "partition", "n1/n2/n3")
    deadline = time.monotonic() + 60
    # Repeat the read until the leader has stepped down.
    while "`raftkv cluster heal`" not in (text := printed("get", "k")):
        assert time.monotonic() < deadline, text
    for words in ("status", "cluster status", "cluster start", "doctor"):
        text = printed(*words.split())
        assert "`raftkv cluster heal` removes it" in text, text
        assert "member remove" not in text
    terminal.call("cluster", "heal")
    assert "heal" not in printed("cluster", "status")


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGKILL, -9)])
def test_nothing_is_left_however_the_foreground_ends(terminal: Terminal, number: signal.Signals, code: int) -> None:
    """A signal ends the foreground `cluster up`. Its nodes end too, even a paused one."""
    launcher = terminal.start("cluster", "up", "-n", "2", "--base-port", "0")
    assert any(line.startswith("n2") for line in launcher.stdout)
    pids = terminal.pids()
    assert len(pids) == 2
    terminal.call("cluster", "pause", "n2")
    launcher.send_signal(number)
    assert launcher.wait(60) == code
    wait_gone(pids)
    assert "Traceback" not in launcher.stderr.read()
    # The directory can be used again.
    terminal.run("cluster", "up", "--detach")
    terminal.run("cluster", "down", "--remove")


def test_the_nodes_stop_in_order_when_the_terminal_is_gone(terminal: Terminal) -> None:
    """The command can no longer print. It still stops its node in good order, which the node's log shows."""
    launcher = terminal.start("cluster", "up", "-n", "1", "--base-port", "0")
    assert any(line.startswith("n1") for line in launcher.stdout)
    launcher.stdout.close()
    launcher.stderr.close()
    launcher.send_signal(signal.SIGHUP)
    launcher.wait(60)
    assert "node_stopped" in terminal.run("cluster", "logs", "n1")


def test_a_taken_port_is_named(terminal: Terminal) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        for detach in ([], ["--detach"]):
            error = terminal.run("cluster", "up", "-n", "1", "--base-port", str(port), *detach, code=1)
            assert f"port {port} on 127.0.0.1 (n1, clients) is already in use" in error
            assert error.splitlines()[-1].startswith("Error: ")


@pytest.mark.failover
def test_the_demo_loses_nothing_and_leaves_nothing(terminal: Terminal, tmp_path: Path) -> None:
    (tmp_path / "tmp").mkdir()
    terminal.environment["TMPDIR"] = str(tmp_path / "tmp")
    shown = terminal.run("demo", "--nodes", "3", "--kills", "1")
    assert "SIGKILL to n" in shown
    assert "ms without a write" in shown
    assert "acknowledged writes found" in shown
    assert "leads" in shown
    assert not list((tmp_path / "tmp").glob("raftkv-*/"))


def test_the_demo_ends_clean_on_ctrl_c(terminal: Terminal, tmp_path: Path) -> None:
    (tmp_path / "tmp").mkdir()
    terminal.environment["TMPDIR"] = str(tmp_path / "tmp")
    demo = terminal.start("demo", "--nodes", "3")
    assert any(line.startswith("Load:") for line in demo.stdout)
    demo.send_signal(signal.SIGINT)
    _, error = demo.communicate(timeout=60)
    assert demo.returncode == 130
    assert "all nodes were shut down" in error
    assert "Traceback" not in error
    assert not list((tmp_path / "tmp").glob("raftkv-*/"))


def test_a_start_without_the_config_file_names_the_settings_that_it_drops(terminal, tmp_path):
    """The first start without --config warns once. It prints a command that brings the settings back."""
    config = tmp_path / "my cluster.toml"
    config.write_text("nodes = 3\nbase_port = 1\n[node]\nmax_request_bytes = 5000000\nrejoin = false\n")

    def notice_of_start(*words):
        """Start and stop the cluster, and return the warning about the file's table [node], or ""."""
        errors = run_raftkv(*words, "--detach", env=terminal.environment, code=0).stderr
        terminal.call("cluster", "down")
        return "".join(line for line in errors.splitlines() if "[node]" in line)

    assert not notice_of_start("cluster", "up", "--config", config, "-n1", "--base-port=0")
    # A start that fails drops nothing.
    terminal.run("cluster", "up", "--detach", "--command=false", code=1)
    notice = notice_of_start("cluster", "up")
    assert "no longer apply: max_request_bytes. " in notice
    assert not notice_of_start("cluster", "up")
    # The printed command uses the file again, so the next start without it warns again.
    assert not notice_of_start(*shlex.split(notice.split("`")[1])[1:])
    assert notice_of_start("cluster", "up") == notice


def test_each_advice_for_the_taken_port_of_a_stopped_cluster_leads_to_a_cluster(tmp_path: Path) -> None:
    """The error offers a second cluster in the placeholder directory NEW_DIRECTORY, or a removal and a new start."""
    with Terminal(tmp_path / "old", cwd=tmp_path) as terminal, Terminal(tmp_path / "NEW_DIRECTORY") as beside:
        shown = terminal.run("cluster", "up", "--nodes", "1", "--base-port", "0", "--detach")
        (port,) = re.findall(r"export RAFTKV_ENDPOINTS=127.0.0.1:(\d+)", shown)
        terminal.run("put", "greeting", "hello")
        terminal.run("cluster", "down")

        with socket.create_server(("127.0.0.1", int(port))):
            error = terminal.run("cluster", "up", "--detach", code=1)
            assert f"port {port} on 127.0.0.1 (n1, clients) is already in use: stop the process" in error
            assert "To delete all of its data and start again, run `raftkv cluster down --remove`" in error
            start_beside, remove, start_again = (shlex.split(each) for each in re.findall("`raftkv (.*?)`", error))
            terminal.run(*start_beside, "--nodes", "1", "--detach")
            assert beside.run("put", "greeting", "beside") == "OK\n"

        # The port is free again, and the second cluster has left the data of the first alone.
        terminal.run("cluster", "up", "--detach")
        assert terminal.run("get", "greeting") == "greeting\nhello\n"
        terminal.run("cluster", "down")

        with socket.create_server(("127.0.0.1", int(port))):
            terminal.run(*remove)
            terminal.run(*start_again, "--nodes", "1", "--detach")
            assert terminal.run("put", "greeting", "again") == "OK\n"
