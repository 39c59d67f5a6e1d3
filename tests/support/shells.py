"""Runs a script under `raftkv lock`, `cron` or `watch` from a real shell, with or without a terminal."""

from __future__ import annotations

import contextlib
import os
import pty
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil

from raftkv import Client
from tests.support.commands import RAFTKV, environment, runs
from tests.support.waiting import until

# `./step NAME` notes each signal that it was not told to ignore in NAME.signals. Its cleanup lasts until the file
# NAME.end exists. It then writes NAME.clean and dies of its first signal, as shells expect.
# `./step NAME COMMAND...` first starts COMMAND in a process group of its own, and never stops it.
_STEP = """
import os, signal, sys
name = sys.argv[1] if sys.argv[1:] else "step"
if sys.argv[2:]:
    os.posix_spawnp(sys.argv[2], sys.argv[2:], os.environ, setpgroup=0)
noted = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGQUIT)
wanted = {each for each in noted if signal.getsignal(each) != signal.SIG_IGN}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
def note(suffix, text):
    with open(name + suffix, "a") as notes:
        notes.write(f"{text}\\n")
note(".pid", os.getpid())
first = None
while (got := signal.sigtimedwait(wanted, 0.02)) or not os.path.exists(name + ".end"):
    if got and got.si_signo in wanted:
        first = first or got.si_signo
        note(".senders", got.si_pid)
        note(".signals", signal.Signals(got.si_signo).name)
note(".clean", "")
if first:
    signal.signal(first, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [first])
    os.kill(os.getpid(), first)
"""
# Every script begins with this prologue, which records the pids and the lock's key. A second run only writes the file
# `code`, because `raftkv cron` starts its next run as soon as it is done with the first.
_PROLOGUE = """
if test -e runner; then echo next run > code; exit; fi
echo $PPID > runner; echo $$ > script.pid; echo "$RAFTKV_LOCK_KEY" > key
"""


class Shell:
    """Runs `raftkv ... -- sh script | ./step neighbour`. The script can call `./step` and `./raftkv`."""

    def __init__(self, folder: Path, client: Client, name: str) -> None:
        self.folder, self.client, self.name = folder, client, name
        self._process: subprocess.Popen[bytes] | None = None
        (folder / "step.py").write_text(_STEP)
        self.write_program("step", sys.executable, "-IS", "step.py")
        self.write_program("raftkv", *RAFTKV)

    def write_program(self, name: str, *words: str) -> None:
        (self.folder / name).write_text(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
        (self.folder / name).chmod(0o755)

    def command(self, script: str, *options: str, grace="10m", ttl="60s", runner="lock", interpreter="sh") -> str:
        """Save the script, and return the command line that runs it."""
        # The final `exit` keeps the shell from replacing itself with the script's last command.
        (self.folder / "script").write_text(f"{_PROLOGUE}{script}\nexit $?\n")
        if runner == "watch":
            options += (f"--rev={self.client.put(self.name, '').revision}",)
        else:
            options += (f"--ttl={ttl}", f"--grace={grace}", *["@every 1s"] * (runner == "cron"))
        return shlex.join(["./raftkv", runner, self.name, *options, "--", interpreter, "script"])

    def start(self, script: str, in_terminal: bool, *options: str, **how: str) -> None:
        """Run the script under raftkv in a new shell.

        raftkv's exit code goes to the file `code`, and its errors to `stderr`.
        """
        command = self.command(script, *options, **how)
        trap = "trap : INT HUP QUIT"
        line = f"ulimit -c 0; {trap}; {{ {trap}; {command} 2> stderr; echo $? > code; }} | ./step neighbour"
        self.open("sh", "-c", line, in_terminal=in_terminal)
        self.pid("neighbour")

    def open(self, *words: str, in_terminal: bool) -> None:
        """Start the user's shell in a new session."""
        self.in_terminal = in_terminal
        ours, theirs = pty.openpty()
        self.terminal = os.fdopen(ours, "wb", buffering=0)
        variables = environment(
            RAFTKV_ENDPOINTS=",".join(self.client.endpoints), RAFTKV_TIMEOUT="30s", INNER=self.name + "2", HISTFILE=""
        )
        # The tests themselves may run in the background or under nohup.
        words = ("env", "--default-signal", "setsid", *["--ctty"] * in_terminal, *words)
        self._process = subprocess.Popen(words, stdin=theirs, stderr=theirs, cwd=self.folder, env=variables)
        os.close(theirs)

    def close(self) -> None:
        if self._process is None:
            return
        until(lambda: not self._kill_processes(), "the exit of the shell's processes")
        self._process.wait()
        self.terminal.close()

    def _kill_processes(self) -> int:
        """Kill every process whose working directory is `folder`, which is all that they share, and
        return their number.
        """
        count = 0
        for pid in psutil.pids():
            # psutil 7.0 raises FileNotFoundError for a process that is exiting.
            with contextlib.suppress(psutil.Error, FileNotFoundError):
                if (process := psutil.Process(pid)).cwd() == str(self.folder):
                    process.kill()
                    count += 1
        return count

    def type(self, text: str) -> None:
        self.terminal.write(text.encode())

    def stop(self, how: str) -> None:
        """Cause the `loss` of the lock, or send a signal by the way that it usually takes."""
        runner = self.runner().pid
        if self.in_terminal and how in ("SIGINT", "SIGHUP"):
            # raftkv would mistake a process group that is as new as the signal for the script's cleanup.
            time.sleep(0.1)
        if how == "loss":
            self.client.revoke_lease(self.client.get(self.read("key")).lease)
        elif how == "SIGINT" and self.in_terminal:
            self.type("\x03")
        elif how == "SIGQUIT" and self.in_terminal:
            self.type("\x1c")
        elif how == "SIGHUP" and self.in_terminal:
            # A login shell does this when its terminal closes.
            os.killpg(os.getpgid(runner), signal.SIGHUP)
        else:
            os.kill(runner, signal.Signals[how])

    def peek(self, name: str) -> str:
        """Return the text of a file in the folder, or "" if it does not exist yet."""
        path = self.folder / name
        return path.read_text().strip() if path.exists() else ""

    def read(self, name: str) -> str:
        """Wait until a file in the folder has text, and return it."""
        return until(lambda: self.peek(name), name)

    def pid(self, name: str = "step") -> int:
        """Wait until the step `name` has started, and return its pid."""
        return int(self.read(f"{name}.pid"))

    def signals(self, name: str = "step") -> list[str]:
        """Return the names of the signals that the step `name` has received so far."""
        return self.peek(f"{name}.signals").split()

    def end(self, name: str = "step") -> None:
        """Let the step `name` finish."""
        (self.folder / f"{name}.end").touch()

    def runner(self) -> psutil.Process:
        """Return the raftkv process that runs the script."""
        return psutil.Process(int(self.read("runner")))

    def locks(self) -> list[str]:
        """Return which of the locks `outer` and `inner` are held."""
        key = self.peek("key")
        held = {"outer": key and self.client.get(key), "inner": self.client.lock(self.name + "2").holder()}
        return [name for name, holder in held.items() if holder]

    def keeps_waiting(self) -> bool:
        """Give raftkv the time to finish too early, and return whether it has not."""
        time.sleep(0.3)
        return not self.peek("code")

    def fate(self, name: str = "step") -> str:
        """Return whether the step runs, has finished its cleanup, or was killed with or without raftkv's warning."""
        if runs(self.pid(name)):
            return "runs"
        if (self.folder / f"{name}.clean").exists():
            return "cleaned up"
        return "killed" if f"Warning: killed process {self.pid(name)} (" in self.peek("stderr") else "killed silently"
