"""Runs the user's command as a child process, for `raftkv lock`, `raftkv cron` and `raftkv watch`.

If raftkv runs in the foreground of a terminal, the child stays in raftkv's process group so that it can use the
terminal. Ctrl-C then reaches the child directly. raftkv forwards only SIGTERM, to the child and its `Descendants`.

If raftkv is not in the foreground, the child gets its own process group. raftkv then forwards signals to the whole
group, so that they also reach the child's subprocesses. The same goes for a child that is started without a terminal.

On Linux, the kernel sends SIGTERM to the child if raftkv dies. Without that signal, the child of `raftkv lock` would
keep running after the lock has expired.

Windows has neither process groups nor SIGTERM, so a child cannot be asked to stop. Only `raftkv watch`, which never has
to ask, runs one there. Ctrl-C reaches the child through the console.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

import click
import psutil

from raftkv.cli.common.descendants import MARK, Descendants
from raftkv.common import time_limits

POLL_S = 0.05  # how often `Child.kill_after` looks for the command's processes
KILL_WAIT_S = 1.0  # a process that outlasts SIGKILL belongs to another user, or is stuck in the kernel
# Conventional exit codes, as used by shells and timeout(1).
NOT_FOUND = 127
NOT_EXECUTABLE = 126

# This script restores the signal handlers that Python changed, requests SIGTERM on raftkv's death, and execs the
# command. If raftkv is already dead, the script exits with 125.
# Doing this in Popen's `preexec_fn` would be unsafe, because gRPC threads are running.
_LAUNCHER = """
import os, signal, sys
parent, command = int(sys.argv[1]), sys.argv[2:]
for name in ("SIGPIPE", "SIGXFSZ"):
    if hasattr(signal, name):
        signal.signal(getattr(signal, name), signal.SIG_DFL)
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
if sys.platform == "linux":
    import ctypes
    ctypes.CDLL(None).prctl(1, signal.SIGTERM, 0, 0, 0)  # PR_SET_PDEATHSIG
if os.getppid() != parent:
    os._exit(125)
try:
    os.execvp(command[0], command)
except OSError as error:
    print(f"Error: {command[0]}: {error.strerror}", file=sys.stderr, flush=True)
    os._exit(127 if isinstance(error, FileNotFoundError) else 126)
"""


def check_command(command: str) -> int:
    """Return 0 if `command` is executable. Otherwise print an error and return an exit code.

    This check lets raftkv fail before it acquires a lock or starts a watch.
    """
    if shutil.which(command) is not None:
        return 0
    exists = "/" in command and Path(command).exists()
    click.echo(f"Error: {command}: {'cannot be executed' if exists else 'command not found'}", err=True)
    return NOT_EXECUTABLE if exists else NOT_FOUND


def lock_variables(lock_key: bytes, fence: int) -> dict[str, str]:
    """Return the environment variables that give the command a lock's key and fencing token."""
    key, fencing_token = os.fsdecode(lock_key), str(fence)
    return {
        "RAFTKV_LOCK_KEY": key,
        "RAFTKV_FENCE": fencing_token,
        "RAFTKV_GUARD": f"{key}:{fencing_token}",  # for `--guard`, which makes a write depend on the lock
        "ETCD_LOCK_KEY": key,
        "ETCD_LOCK_REV": fencing_token,
    }


class Child:
    """The command's process."""

    def __init__(self, process: asyncio.subprocess.Process, has_own_group: bool, mark: str | None) -> None:
        self._process = process
        self._has_own_group = has_own_group
        self._descendants = None
        if sys.platform != "win32":
            self._descendants = Descendants(process.pid, has_own_group=has_own_group, mark=mark)
        self._was_told_to_stop = self._was_interrupted = False

    @classmethod
    async def start(
        cls,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        inherit_stdin: bool = True,
        inherit_terminal: bool = True,
        stderr: int | None = None,
    ) -> Self:
        """Start the command with `environment` added to os.environ.

        Args:
            inherit_stdin: if false, stdin is empty.
            inherit_terminal: if false, the child gets its own session, which has no controlling terminal.
            stderr: a file descriptor to use instead of raftkv's stderr.
        """
        mark = environment.get(MARK)
        stdin, environment = None if inherit_stdin else asyncio.subprocess.DEVNULL, {**os.environ, **environment}
        if sys.platform == "win32":
            program = shutil.which(command[0]) or command[0]  # Windows itself would find only an .exe
            start = asyncio.create_subprocess_exec(program, *command[1:], stdin=stdin, stderr=stderr, env=environment)
            return cls(await start, has_own_group=False, mark=mark)
        has_own_group = not (inherit_terminal and _is_in_foreground())
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *("-I", "-S", "-c", _LAUNCHER, str(os.getpid())),  # -I and -S: ignore PYTHON* variables and site-packages
            *command,
            stdin=stdin,
            stderr=stderr,
            env=environment,
            start_new_session=not inherit_terminal,  # and with it a new group
            process_group=0 if has_own_group and inherit_terminal else None,  # 0 creates a new group
        )
        return cls(process, has_own_group, mark)

    @property
    def was_stopped(self) -> bool:
        """Whether the child has not ended by itself.

        An interpreter goes on after Ctrl-C, and a service after SIGHUP, so those count only if the child has failed.
        """
        return self._was_told_to_stop or (self._was_interrupted and self._process.returncode != 0)

    def forward_signal(self, signal_number: int) -> None:
        """Forward a signal to the child, unless the child already received it directly from the terminal."""
        is_from_terminal = not self._has_own_group and signal_number != signal.SIGTERM
        if is_from_terminal or signal_number not in (signal.SIGTERM, signal.SIGINT):
            self._was_interrupted = True
        else:
            self._was_told_to_stop = True
        if is_from_terminal:
            self._alive()  # to know the descendants before they are orphans
            return
        self._send(signal_number)
        if sys.platform != "win32":
            self._send(signal.SIGCONT)  # a stopped process handles a signal only when it continues

    def _send(self, signal_number: int) -> None:
        """Send a signal to the child and to its descendants in its process group, once each."""
        others = [] if self._has_own_group else self._alive()  # before the signal makes orphans of them
        if self._descendants is not None and signal_number == signal.SIGTERM:
            others = [each for each in others if not self._descendants.is_nested(each)]
        with contextlib.suppress(ProcessLookupError, PermissionError):
            if self._has_own_group:
                os.killpg(self._process.pid, signal_number)
            elif self._process.returncode is None:
                self._process.send_signal(signal_number)
        for each in others:
            if each.pid != self._process.pid:
                with contextlib.suppress(psutil.Error):
                    each.send_signal(signal_number)

    async def wait(self) -> int:
        """Wait for the child to exit. Return its exit code, or 128+N if it was killed by signal N."""
        code = await self._process.wait()
        return 128 - code if code < 0 else code

    async def terminate(self, grace_s: float) -> None:
        """Send SIGTERM to the child and its descendants. Send SIGKILL to any process still running after `grace_s`."""
        self.forward_signal(signal.SIGTERM)
        await self.kill_after(grace_s)

    async def kill_after(self, grace_s: float) -> None:
        """Wait for the child and its descendants to exit. Send SIGKILL to those still running after `grace_s`."""
        with contextlib.suppress(TimeoutError):
            async with time_limits.timeout(grace_s):
                while self._process.returncode is None or self._alive():  # noqa: ASYNC110 - others can only be polled
                    await asyncio.sleep(POLL_S)
                return
        with contextlib.suppress(TimeoutError):
            async with time_limits.timeout(KILL_WAIT_S):
                while self._process.returncode is None or self._alive():
                    self._send(signal.SIGKILL)  # again, in case one has forked meanwhile
                    await asyncio.sleep(POLL_S)
        await self._process.wait()

    def kill(self) -> None:
        """Send SIGKILL, unless the child has already exited."""
        if self._process.returncode is None:
            self._send(signal.SIGTERM if sys.platform == "win32" else signal.SIGKILL)  # there, SIGTERM kills

    def _alive(self) -> list[psutil.Process]:
        return [] if self._descendants is None else self._descendants.find()


def _is_in_foreground() -> bool:
    """Return whether our process group is in the foreground of a terminal."""
    try:
        with Path("/dev/tty").open("rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
