"""SIGHUP makes a node reload its files. It stops a node only together with the node's terminal.

The nodes are real processes, which `nodes.command` starts. n1 writes its stdout and stderr to `tmp_path/n1.log`, and
logs `reload_finished` after each reload. `facts(nodes, name, event)` returns the log lines of one event.
"""

import os
import pty
import shutil
import signal
import socket
import ssl
import sys
from pathlib import Path

import pytest

from raftkv.local.certificates import Authority
from tests.support.commands import NODE
from tests.support.nodes import Nodes, facts, http
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.real_starts]

# This code goes before an entry point. It sends SIGHUP to its own process when that imports click.
HANG_UP_EARLY = """
import os, runpy, signal, sys
sys.addaudithook(lambda event, words: event == "import" and words[0] == "click" and os.kill(os.getpid(), signal.SIGHUP))
"""
ENTRY_POINTS = {
    "script": "from raftkv.launcher import main; main()",
    "module": "runpy.run_module('raftkv', run_name='__main__')",
}
# This program runs a command in a session of its own, with the given controlling terminal.
ON_TERMINAL = """
import os, sys
os.setsid()
os.dup2(os.open(sys.argv[1], os.O_RDWR), 0)
os.execvp(sys.argv[2], sys.argv[2:])
"""
# This program runs a node that never gets the SIGHUP of its closing terminal, as after the shell's `disown`. It prints
# a line once the node has noticed by itself that the terminal is gone.
DISOWNED = """
import signal, sys, threading, time
from raftkv.launcher import main
from raftkv.server.process import hangup

def discard_the_first():
    signal.sigwait([signal.SIGHUP])
    while hangup._stops_with_terminal:
        time.sleep(0.05)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])
    print("the terminal is forgotten", file=sys.stderr, flush=True)
    threading.Event().wait()

hangup.TERMINAL_POLL_S = 0.05
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
threading.Thread(target=discard_the_first, daemon=True).start()
main()
"""


def reload(nodes):
    """Send SIGHUP to n1, and wait until it has reloaded."""
    before = len(facts(nodes, "n1", "reload_finished"))
    nodes.processes["n1"].send_signal(signal.SIGHUP)
    until(lambda: len(facts(nodes, "n1", "reload_finished")) > before)


@pytest.mark.parametrize("entry_point", ENTRY_POINTS)
def test_a_node_survives_it_from_its_imports_to_its_exit(tmp_path, entry_point):
    """A SIGHUP during the imports causes a reload after the start. SIGHUPs during the stop leave the exit code 0."""
    with Nodes(tmp_path, 1) as nodes:
        nodes.command = (sys.executable, "-c", HANG_UP_EARLY + ENTRY_POINTS[entry_point], "node")
        nodes.start("n1")
        process = nodes.processes["n1"]
        until(lambda: process.poll() is not None or "node_started" in nodes.log("n1"))
        nodes.wait_logged("n1", "reload_finished")
        process.terminate()
        until(lambda: process.send_signal(signal.SIGHUP) or process.poll() is not None, pause_s_max=0.002)
        assert process.returncode == 0, nodes.log("n1")


def test_certificates_are_reloaded_and_a_bad_one_is_named_each_time(tmp_path):
    """The certificate file is replaced before the key file. Until both match, each reload logs an error.

    The node's periodic reload is turned off, so only SIGHUP can have loaded the new pair.
    """
    authority = Authority(tmp_path / "certificates")
    files = authority.issue("first")
    renewed = authority.issue("second")

    def presented():
        """Return the common name that the node shows to a new connection."""
        host, port = nodes.client["n1"].split(":")
        context = ssl.create_default_context(cafile=files.ca)
        with (
            socket.create_connection((host, port), 30) as plain,
            context.wrap_socket(plain, server_hostname=host) as tls,
        ):
            return tls.getpeercert()["subject"][0][0][1]

    with Nodes(tmp_path, 1) as nodes:
        without_timer = "from raftkv.server.process import tls; tls.RELOAD_EVERY_S = 3600; "
        nodes.command = (sys.executable, "-c", without_timer + ENTRY_POINTS["script"], "node")
        nodes.start("n1", f"--cert-file={files.cert}", f"--key-file={files.key}")
        nodes.wait_logged("n1", "node_started")
        reload(nodes)
        shutil.copy(renewed.cert, files.cert)
        reload(nodes)
        reload(nodes)
        errors = facts(nodes, "n1", "certificate_unusable")
        assert len(errors) >= 2
        assert "this is not the key of" in errors[-1]["reason"]
        assert presented() == "first"
        shutil.copy(renewed.key, files.key)
        reload(nodes)
        assert presented() == "second"


def test_a_renamed_log_is_reopened_if_it_can_be(tmp_path):
    log = tmp_path / "n1.log"
    rotated = tmp_path / "n1.log.1"
    with Nodes(tmp_path, 1) as nodes, nodes.running("n1"):
        process = nodes.processes["n1"]
        log.rename(rotated)
        # A directory at the log's path makes the first attempt fail.
        log.mkdir()
        process.send_signal(signal.SIGHUP)
        until(lambda: "reload_finished" in rotated.read_text())
        assert "log_file_unusable" in rotated.read_text()
        log.rmdir()
        process.send_signal(signal.SIGHUP)
        until(lambda: log.exists() and "reload_finished" in log.read_text())
        assert {Path(f"/proc/{process.pid}/fd/{number}").readlink() for number in (1, 2)} == {log}
    assert "node_stopped" in log.read_text()


@pytest.mark.parametrize("wrapper", [(), ("nohup",)], ids=["plain", "nohup"])
def test_a_node_stops_with_its_terminal_unless_under_nohup(tmp_path, wrapper):
    """A SIGHUP reloads while the terminal is open. That of the closing terminal stops the node, except under nohup."""
    ours, theirs = pty.openpty()
    with Nodes(tmp_path, 1) as nodes, os.fdopen(ours, "rb") as terminal, os.fdopen(theirs, "rb"):
        nodes.command = (sys.executable, "-c", ON_TERMINAL, os.ttyname(theirs), *wrapper, *NODE)
        nodes.start("n1")
        nodes.wait_logged("n1", "node_started")
        reload(nodes)
        terminal.close()
        if wrapper:
            until(lambda: len(facts(nodes, "n1", "reload_finished")) == 2)
            assert http(nodes.client["n1"], "/version")[0] == 200
        else:
            assert nodes.processes["n1"].wait(60) == 0
            assert "node_stopped" in nodes.log("n1")


def test_a_node_that_has_outlived_its_terminal_reloads(tmp_path):
    ours, theirs = pty.openpty()
    with Nodes(tmp_path, 1) as nodes, os.fdopen(ours, "rb") as terminal, os.fdopen(theirs, "rb"):
        # Blocking and then discarding the terminal's own SIGHUP leaves the node as `disown` does.
        nodes.command = (sys.executable, "-c", ON_TERMINAL, os.ttyname(theirs), sys.executable, "-c", DISOWNED, "node")
        nodes.start("n1")
        nodes.wait_logged("n1", "node_started")
        terminal.close()
        nodes.wait_logged("n1", "the terminal is forgotten")
        reload(nodes)
        assert http(nodes.client["n1"], "/version")[0] == 200
