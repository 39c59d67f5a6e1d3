"""A script's steps end with its lock, with or without a terminal."""

from __future__ import annotations

import contextlib
import os
import pty
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from raftkv import Client, LockLost
from tests.support.commands import RAFTKV, environment, runs
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

# It notes each signal in the file NAME.signals, and ends once the file NAME.end exists.
STEP = """
import os, pathlib, signal, sys, time
name = sys.argv[1]
def note(number, _):
    with open(name + ".signals", "a") as notes:
        print(signal.Signals(number).name, file=notes)
signal.signal(signal.SIGTERM, note)
signal.signal(signal.SIGINT, note)
pathlib.Path(name + ".new").write_text(str(os.getpid()))
os.rename(name + ".new", name + ".pid")
while not os.path.exists(name + ".end"):
    time.sleep(0.02)
"""
STEP_COMMAND = f"{shlex.quote(sys.executable)} -S step.py"
ANYWHERE = pytest.mark.parametrize("in_terminal", [False, True], ids=["service", "terminal"])


class Shell:
    """Runs `raftkv lock NAME -- sh -c SCRIPT | neighbour`, and then stays, as a user's shell does."""

    def __init__(self, folder: Path, client: Client, name: str, stack: contextlib.ExitStack) -> None:
        self.folder, self.client, self.name, self._stack = folder, client, name, stack
        (folder / "step.py").write_text(STEP)

    def start(self, script: str, in_terminal: bool, grace: str = "10m") -> None:
        lock = shlex.join([*RAFTKV, "lock", self.name, "--ttl=6s", f"--grace={grace}", "--", "sh", "-c", script])
        line = f"trap : INT; {{ trap : INT; {lock}; echo $? > code.new; mv code.new code; }} | {STEP_COMMAND} neighbour"
        self.terminal, theirs = pty.openpty()
        self._stack.callback(os.close, self.terminal)
        self._process = subprocess.Popen(
            ["setsid", *["--ctty"] * in_terminal, "sh", "-c", line],
            stdin=theirs,
            cwd=self.folder,
            env=environment(RAFTKV_ENDPOINTS=",".join(self.client.endpoints)),
        )
        os.close(theirs)
        self._stack.callback(self._end)
        self.pid("neighbour")

    def _end(self) -> None:
        for name in ("neighbour", "step", "daemon"):
            self.end(name)
        self._process.wait(100)
        for path in self.folder.glob("*.pid"):
            until(lambda path=path: not runs(int(path.read_text())))

    def read(self, name: str) -> str:
        until((self.folder / name).exists, name)
        return (self.folder / name).read_text()

    def pid(self, name: str) -> int:
        return int(self.read(f"{name}.pid"))

    def end(self, name: str) -> None:
        (self.folder / f"{name}.end").touch()

    def holder(self):
        return self.client.lock(self.name).holder()

    def runner(self) -> psutil.Process:
        return psutil.Process(int(self.holder().text.rpartition(":")[2]))

    def check_that_only_the_step_got(self, name: str) -> None:
        assert self.read("step.signals") == f"{name}\n"
        assert runs(self.pid("neighbour"))
        assert name == "SIGINT" or not (self.folder / "neighbour.signals").exists()


@pytest.fixture
def shell(raftkv_cluster, raftkv_namespace, tmp_path):
    with Client(raftkv_cluster.endpoints, timeout=30) as client, contextlib.ExitStack() as stack:
        yield Shell(tmp_path, client, raftkv_namespace + "deploy", stack)


@pytest.mark.parametrize(("how", "in_terminal"), [("SIGTERM", False), ("SIGTERM", True), ("SIGINT", True)])
def test_the_lock_is_held_until_the_step_has_cleaned_up(shell, how, in_terminal):
    shell.start(f"trap 'exit 7' INT TERM; {STEP_COMMAND} step & wait", in_terminal)
    script = psutil.Process(shell.pid("step")).parent()
    if how == "SIGINT":
        os.write(shell.terminal, b"\x03")
    else:
        shell.runner().send_signal(signal.SIGTERM)
    shell.read("step.signals")
    until(lambda: not runs(script.pid))
    with pytest.raises(TimeoutError, match="not free"):
        shell.client.lock(shell.name).acquire(timeout=0.5)
    shell.end("step")
    assert (shell.read("code"), shell.holder()) == ("7\n", None)
    shell.check_that_only_the_step_got(how)


@ANYWHERE
@pytest.mark.parametrize("cause", ["signal", "loss"])
def test_a_step_that_goes_on_is_killed_although_it_has_no_parent(shell, in_terminal, cause):
    shell.start(f"({STEP_COMMAND} step &); sleep 600", in_terminal, grace="2s")
    step = shell.pid("step")
    if cause == "signal":
        shell.runner().terminate()
    else:
        shell.client.revoke_lease(shell.holder().lease)
    assert shell.read("code") == ("143\n" if cause == "signal" else "125\n")
    assert not runs(step)
    shell.check_that_only_the_step_got("SIGTERM")


@ANYWHERE
def test_a_forwarded_signal_sets_the_command_no_deadline(shell, in_terminal):
    shell.start(f"exec {STEP_COMMAND} step", in_terminal, grace="10ms")
    shell.pid("step")
    shell.runner().terminate()
    shell.read("step.signals")
    with pytest.raises(TimeoutError, match="not free"):
        shell.client.lock(shell.name).acquire(timeout=0.5)
    shell.end("step")
    assert shell.read("code") == "0\n"
    shell.check_that_only_the_step_got("SIGTERM")


@ANYWHERE
def test_a_step_under_two_locks_gets_one_signal_even_if_it_is_stopped(shell, in_terminal):
    shell.start(f"exec {shlex.join([*RAFTKV, 'lock', shell.name + '2'])} -- {STEP_COMMAND} step", in_terminal)
    os.kill(shell.pid("step"), signal.SIGSTOP)
    shell.runner().terminate()
    shell.read("step.signals")
    with pytest.raises(TimeoutError, match="not free"):
        shell.client.lock(shell.name).acquire(timeout=0.5)
    shell.end("step")
    assert shell.read("code") == "0\n"
    shell.check_that_only_the_step_got("SIGTERM")


def test_a_service_that_has_handled_sighup_may_leave_a_daemon(shell):
    wait = "until test -e reloaded; do sleep 0.02; done; true"
    shell.start(f"trap 'touch reloaded' HUP; nohup {STEP_COMMAND} daemon & {wait}", in_terminal=False, grace="10ms")
    shell.pid("daemon")
    shell.runner().send_signal(signal.SIGHUP)
    assert shell.read("code") == "0\n"
    assert runs(shell.pid("daemon"))


def test_the_command_names_a_key_that_blocks_the_lock_for_good(shell):
    client = shell.client
    with contextlib.suppress(LockLost), client.lock(shell.name) as lock:
        key = lock.key
        client.put(key, "without the lease")
    client.compact(client.put(shell.name + "-other", "").revision)
    command = [*RAFTKV, "lock", shell.name, "--endpoints", ",".join(client.endpoints)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, env=environment()) as waiter:
        try:
            assert key in waiter.stderr.readline()
        finally:
            waiter.terminate()


@ANYWHERE
def test_a_command_that_ends_by_itself_may_leave_a_daemon(shell, in_terminal):
    shell.start(f"{STEP_COMMAND} daemon & until test -e daemon.pid; do sleep 0.02; done", in_terminal, grace="10ms")
    assert (shell.read("code"), shell.holder()) == ("0\n", None)
    assert runs(shell.pid("daemon"))


@ANYWHERE
def test_neither_a_zombie_nor_a_process_that_has_left_the_group_holds_the_lock(shell, in_terminal):
    """The daemon starts a process in the group, leaves the group, and never reaps that process."""
    shell.start(f"(sleep 600 & exec setsid {STEP_COMMAND} daemon) & wait", in_terminal)
    shell.pid("daemon")
    shell.runner().terminate()
    assert shell.read("code") == "143\n"
    assert [each.status() for each in psutil.Process(shell.pid("daemon")).children()] == [psutil.STATUS_ZOMBIE]
    assert not (shell.folder / "daemon.signals").exists()
