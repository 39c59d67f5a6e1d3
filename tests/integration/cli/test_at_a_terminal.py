"""What a person at a terminal sees and types: tables, the page of a running cluster, and the demo's commands.

`run_on_terminal` runs a command on a pseudo-terminal, and `ask_raftkv` with pipes. The fixture `terminal` runs real
commands with a cluster directory of its own. Exit code 130 is that of Ctrl-C.
"""

from __future__ import annotations

import itertools
import re
import signal
import socket
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from raftkv import __version__
from tests.support.clusters import running_cluster
from tests.support.commands import Terminal, ask_raftkv
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system, pytest.mark.timeout(300)]


def rows(shown: str) -> dict[str, dict[str, str]]:
    """Parse a table into its rows by their first cell, each with its cells by their column's title."""
    titles, *cells = (re.split(r"  +", line) for line in shown.splitlines() if not line.startswith("Error"))
    return {row[0]: dict(zip(titles, row, strict=False)) for row in cells}


@pytest.mark.parametrize(("kind", "version"), [("raftkv", f"raftkv {__version__}"), ("etcd", "etcd API 3.")])
def test_status_and_members_are_tables_only_on_a_terminal(kind: str, version: str, tmp_path: Path) -> None:
    with running_cluster(kind, tmp_path) as cluster:
        endpoints = ",".join(cluster.endpoints)
        cluster.local.wait_healthy()
        until(lambda: "unstarted" not in ask_raftkv(endpoints, "member", "list")[1], "all members' addresses")
        cluster.local.kill("n3")
        for words, code in ((["status"], 1), (["member", "list"], 0)):
            table = rows(run_on_terminal(*words, code=code, RAFTKV_ENDPOINTS=endpoints))
            assert list(table) == ["n1", "n2", "n3"]
            assert table["n1"]["VERSION"].startswith(version)
            assert table["n1"]["ROLE"] in ("leader", "follower", "no leader")
            assert table["n3"]["ROLE"] == "no answer"
        # Through a pipe, or with `-o simple`, the output has etcdctl's format.
        piped = ask_raftkv(endpoints, "member", "list")[1]
        assert re.fullmatch(r"([0-9a-f]+, started, n\d, \S+, \S+, false\n){3}", piped)
        assert run_on_terminal("-o", "simple", "member", "list", RAFTKV_ENDPOINTS=endpoints) == piped
        assert ask_raftkv(cluster.endpoints[0], "status")[1].startswith(f"{cluster.endpoints[0]}, ")


def is_served(page_line: str) -> bool:
    """Return whether something listens at the address that ends this line of output."""
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", urlsplit(page_line.split()[-1]).port)) == 0


def test_open_shows_a_running_cluster_and_leaves_it_as_it_is(terminal: Terminal, tmp_path: Path) -> None:
    """`cluster up --open` only adds the dashboard to a running cluster. A fake browser records the opened addresses."""
    opened = tmp_path / "opened"
    browser = tmp_path / "browser"
    browser.write_text(f'#!/bin/sh\necho "$1" >> "{opened}"\n')
    browser.chmod(0o755)
    terminal.environment["BROWSER"] = str(browser)
    terminal.run("cluster", "up", "-n", "1", "--base-port", "0", "--detach")
    pids = terminal.pids()

    foreground = terminal.start("cluster", "up", "--open")
    assert is_served(foreground.stdout.readline())
    until(opened.exists, "a browser")
    foreground.send_signal(signal.SIGINT)
    assert foreground.wait(60) == 130

    page_line = terminal.run("cluster", "up", "--open", "--detach").splitlines()[0]
    until(lambda: len(opened.read_text().split()) == 2, "a second browser")
    assert is_served(page_line)
    assert terminal.pids() == pids
    terminal.call("cluster", "down")
    until(lambda: not is_served(page_line), "the end of the page")


def test_the_commands_of_the_demo_work_in_a_fresh_shell(terminal: Terminal, tmp_path: Path) -> None:
    """The lines that the demo suggests run as printed, in a shell that has no raftkv on its PATH."""
    terminal.environment["TMPDIR"] = str(tmp_path)
    demo = terminal.start("demo", "--nodes", "3", "--kills", "1", "--stay")
    assert any(line.startswith("Try it") for line in demo.stdout)
    script = "".join(itertools.takewhile(str.strip, demo.stdout))
    # An interactive zsh has no comments.
    assert "#" not in script
    kept = {name: value for name, value in terminal.environment.items() if name in ("PYTHONPATH", "RAFTKV_TIMEOUT")}
    shell = subprocess.run(
        ["/bin/sh", "-ec", script],
        env=kept | {"PATH": str(tmp_path), "HOME": str(tmp_path), "ETCDCTL_DIAL_TIMEOUT": "20s"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert shell.returncode == 0, shell.stderr
    assert shell.stdout.splitlines().count("hello") == 2
    demo.send_signal(signal.SIGINT)
    assert demo.wait(60) == 130
