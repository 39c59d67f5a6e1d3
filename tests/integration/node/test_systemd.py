"""What a real node reports to systemd through NOTIFY_SOCKET, and how it marks its lines for the journal.

The tests stand in for systemd with a socket of their own. `Nodes(tmp_path, 2)` is a cluster of two, so n1 has no quorum
without n2. n1 writes its stdout and stderr to `tmp_path/n1.log`. A node takes that stream for the journal if
JOURNAL_STREAM names its device and inode. It then begins each line with <3> for an error, <4> for a warning or <6> for
information.
"""

import json
import os
import re
import secrets
import socket
import subprocess
import sys

import pytest

from raftkv import Client
from tests.support.nodes import Nodes


@pytest.fixture
def manager():
    """The socket on which systemd would receive notifications. Each test binds it."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.settimeout(30)
        yield listener


def received_until(manager, last):
    """Return the notifications up to and including `last`."""
    messages = [manager.recv(4096).decode()]
    while messages[-1] != last:
        messages.append(manager.recv(4096).decode())
    return messages


def test_a_node_is_ready_only_when_its_cluster_is(manager, tmp_path, monkeypatch):
    # An absolute path may be too long for a socket.
    monkeypatch.chdir(tmp_path)
    manager.bind("notify")
    with Nodes(tmp_path, 2) as nodes:
        monkeypatch.setenv("NOTIFY_SOCKET", "notify")
        nodes.start("n1")
        monkeypatch.delenv("NOTIFY_SOCKET")
        assert "READY=1" not in received_until(manager, "STATUS=not serving: no leader")
        nodes.start("n2")
        assert "STATUS=serving" in received_until(manager, "READY=1")
        with Client(nodes.client["n1"]) as client:
            client.put("key", "value")
        # The node does not report its readiness a second time.
        nodes.kill("n2")
        nodes.stop("n1")
        assert "READY=1" not in received_until(manager, "STOPPING=1")

        # After a restart, the node's addresses are already published. Even so, it is not ready without a quorum.
        monkeypatch.setenv("NOTIFY_SOCKET", "notify")
        nodes.start("n1")
        messages = received_until(manager, "STATUS=not serving: no leader")
        nodes.stop("n1")
        assert "READY=1" not in messages + received_until(manager, "STOPPING=1")


def test_without_a_quorum_the_boot_waits_only_until_the_timeout(manager, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    manager.bind("notify")
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    with Nodes(tmp_path, 2) as nodes:
        nodes.start("n1", "--ready-timeout=1s")
        assert "STATUS=serving" not in received_until(manager, "READY=1")
        nodes.wait_logged("n1", "ready_timeout")


@pytest.mark.parametrize("is_journal", [True, False])
def test_log_lines_have_priorities_only_in_the_journal(tmp_path, monkeypatch, is_journal):
    (tmp_path / "n1.log").touch()
    stream = (tmp_path / "n1.log" if is_journal else tmp_path).stat()
    monkeypatch.setenv("JOURNAL_STREAM", f"{stream.st_dev}:{stream.st_ino}")
    # An unknown variable makes the node log a warning.
    monkeypatch.setenv("RAFTKV_NO_SUCH_THING", "1")
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1"):
        pass
    found = {(prefix, json.loads(line)["level"]) for prefix, line in re.findall(r"(?m)^(.*?)({.*)", nodes.log("n1"))}
    assert found == {("<4>" * is_journal, "warning"), ("<6>" * is_journal, "info")}


@pytest.mark.parametrize(
    ("flags", "said", "is_journal"),
    [((), "was interrupted", True), (("--tick-ms=0",), "--tick-ms", True), ((), "was interrupted", False)],
)
def test_the_error_that_stops_a_start_has_a_priority(tmp_path, monkeypatch, is_journal, flags, said):
    """The start fails on the marker file of an interrupted restore, or before that on an invalid flag."""
    (tmp_path / "n1.log").touch()
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "restore-unfinished").touch()
    stream = (tmp_path / "n1.log" if is_journal else tmp_path).stat()
    monkeypatch.setenv("JOURNAL_STREAM", f"{stream.st_dev}:{stream.st_ino}")
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1", *flags)
        assert nodes.processes["n1"].wait(60)
    assert said in nodes.log("n1")
    # Log records, such as a warning about the environment, may precede the error. They have their own priorities.
    error_lines = [line for line in nodes.log("n1").splitlines() if not re.match(r'(<\d>)?{"ts"', line)]
    assert {line.startswith("<3>") for line in error_lines} == {is_journal}


def run(address, then=""):
    """Run a program that notifies `address` of a stop, and then executes the code `then`."""
    program = f"from raftkv.server.process.systemd import Systemd; systemd = Systemd(); systemd.on_stopping(); {then}"
    environment = {**os.environ, "NOTIFY_SOCKET": address}
    return subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=True)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has abstract sockets")
def test_an_abstract_socket_is_reached_and_hidden_from_children(manager):
    name = secrets.token_hex(8)
    manager.bind("\0" + name)
    environment_of_child = run("@" + name, "import os; os.system('env')").stdout
    assert manager.recv(4096) == b"STOPPING=1"
    assert "PATH=" in environment_of_child
    assert "NOTIFY_SOCKET" not in environment_of_child


def test_a_missing_socket_is_reported_once(tmp_path):
    assert run(str(tmp_path / "gone"), "systemd.on_stopping()").stdout.count("systemd_unreachable") == 1
