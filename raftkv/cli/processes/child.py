"""Runs the user's command as a child process, for `raftkv lock`, `raftkv cron` and `raftkv watch`.

If raftkv runs in the foreground of a terminal, the child stays in raftkv's process group so that it can use the
terminal. Ctrl-C and a hangup then reach that group directly. Otherwise the child gets its own process group. In both
cases, `Descendants` finds the command's processes, and a `Stopper` signals them.

On Linux, the kernel sends SIGTERM to the child if raftkv dies. Without that signal, the child of `raftkv lock` would
keep running after the lock has expired.

Windows has neither process groups nor SIGTERM, so a child cannot be asked to stop. On Windows, only `raftkv watch` runs
a child, because it never has to ask its child to stop. Ctrl-C reaches the child through the console.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import shutil
import signal
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Self

import click

from raftkv.cli.processes.async_stopper import AsyncStopper, in_worker, start_threads
from raftkv.cli.processes.command_signals import COMMAND_SIGNALS
from raftkv.cli.processes.descendants import Descendants, find_bystanders
from raftkv.cli.processes.orphans import Reaper
from raftkv.cli.processes.stopping import Stopper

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
    key = os.fsdecode(lock_key)
    fencing_token = str(fence)
    return {
        "RAFTKV_LOCK_KEY": key,
        "RAFTKV_FENCE": fencing_token,
        # The command can pass this value to `--guard`, which makes a write conditional on the lock still being held.
        "RAFTKV_GUARD": f"{key}:{fencing_token}",
        "ETCD_LOCK_KEY": key,
        "ETCD_LOCK_REV": fencing_token,
    }


class _Request(enum.IntEnum):
    """What the signals received so far ask of the child command. The strongest signal counts.

    A later signal can raise the value from INTERRUPT to STOP, but never lowers it.
    """

    NOTHING = enum.auto()
    # A signal that need not end the command: Ctrl-C from the terminal, which an interactive interpreter survives,
    # SIGHUP, which makes a service reload, or one of `COMMAND_SIGNALS`.
    INTERRUPT = enum.auto()
    STOP = enum.auto()


class Child:
    """The command's process."""

    def __init__(
        self,
        process: asyncio.subprocess.Process,
        stopper: AsyncStopper | None,
        reaper: Reaper | None,
        *,
        shares_terminal: bool,
    ) -> None:
        self._process = process
        self._stopper = stopper  # None on Windows
        self._reaper = reaper
        self._shares_terminal = shares_terminal
        self._request = _Request.NOTHING

    @classmethod
    async def start(
        cls,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        inherit_stdin: bool = True,
        inherit_terminal: bool = True,
        stderr: int | None = None,
        reaper: Reaper | None = None,
    ) -> Self:
        """Start the command with `environment` added to os.environ.

        Args:
            inherit_stdin: if false, stdin is empty.
            inherit_terminal: if false, the child gets its own session, which has no controlling terminal.
            stderr: a file descriptor to use instead of raftkv's stderr.
            reaper: the result of `adopting_orphans`.
        """
        stdin = None if inherit_stdin else asyncio.subprocess.DEVNULL
        variables = {**os.environ, **environment}
        if sys.platform == "win32":
            # Resolve the program with `shutil.which`, because Windows itself would find only an .exe file.
            program = shutil.which(command[0]) or command[0]
            start = asyncio.create_subprocess_exec(program, *command[1:], stdin=stdin, stderr=stderr, env=variables)
            return cls(await start, None, None, shares_terminal=True)
        start_threads()
        shares_terminal = inherit_terminal and _is_in_foreground()
        # Bystanders are raftkv's other descendants, such as the `tee` in `raftkv ... > >(tee log)`. They need not be
        # listed if the child gets its own session, because the session then identifies the command's processes.
        has_bystanders = inherit_terminal and reaper is not None and reaper.has_children()
        bystanders = await in_worker(find_bystanders) if has_bystanders else frozenset()
        start = asyncio.create_subprocess_exec(
            sys.executable,
            # -I and -S make Python ignore the PYTHON* variables and site-packages.
            *("-I", "-S", "-c", _LAUNCHER, str(os.getpid())),
            *command,
            stdin=stdin,
            stderr=stderr,
            env=variables,
            # A new session also gives the child a new process group.
            start_new_session=not inherit_terminal,
            # The value 0 creates a new process group.
            process_group=0 if inherit_terminal and not shares_terminal else None,
        )
        process = await (start if reaper is None else reaper.start_command(start))
        own_group = None if shares_terminal else process.pid
        descendants = Descendants(
            process,
            environment,
            session=os.getsid(0) if inherit_terminal else process.pid,
            own_group=own_group,
            adopts_orphans=reaper is not None,
            bystanders=bystanders,
        )
        stopper = AsyncStopper(Stopper(process, descendants, own_group))
        return cls(process, stopper, reaper, shares_terminal=shares_terminal)

    def forward_signal(self, signal_number: int) -> None:
        """Forward a signal to those of the command's processes that have not received it from the terminal.

        One of `COMMAND_SIGNALS` goes only to the child itself.
        """
        if signal_number in COMMAND_SIGNALS:
            self._request = max(self._request, _Request.INTERRUPT)
            self._signal_child(signal_number)
            return
        is_from_terminal = self._shares_terminal and signal_number != signal.SIGTERM
        is_stop = signal_number in (signal.SIGTERM, signal.SIGINT) and not is_from_terminal
        self._request = max(self._request, _Request.STOP if is_stop else _Request.INTERRUPT)
        if self._stopper is None:
            if is_stop:
                self.kill()
        elif is_from_terminal:
            self._stopper.forward_from_terminal(signal_number)
        else:
            self._stopper.forward(signal_number)

    def _signal_child(self, signal_number: int) -> None:
        if self._process.returncode is not None:
            return
        # Ctrl-\ may have reached the child already. Its SIGQUIT is passed on anyway, because it looks just like that
        # of `kill` or `docker stop`, which must not be lost.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(self._process.pid, signal_number)

    def release_groups(self) -> None:
        """Send SIGTERM to the process groups that earlier signals have skipped, and skip none from now on.

        Normally, a group that a program has created for its child is left for that program to stop. This method is
        called when an enclosing `raftkv lock` or `raftkv cron` is stopping all processes.
        """
        if self._stopper is not None:
            self._stopper.release_groups()

    async def wait(self) -> int:
        """Wait for the child to exit. Return its exit code, or 128+N if it was killed by signal N."""
        if (code := self._process.returncode) is None:
            code = await self._process.wait()
            # If one signal has reached both raftkv and the child, asyncio may report the child's exit first. The event
            # loop handles pending signals before any timer, so after this sleep raftkv knows of the signal, and does
            # not assume that the child has exited by itself.
            await asyncio.sleep(0.001)
        if self._reaper is not None:
            self._reaper.reap()
        return 128 - code if code < 0 else code

    async def finish(self, grace_s: float) -> int:
        """Wait for the child to exit, and return its exit code.

        If a signal has stopped the child, also stop its remaining processes.
        """
        exit_code = await self.wait()
        if self._request is _Request.STOP or (self._request is _Request.INTERRUPT and exit_code != 0):
            await self.stop_remaining(grace_s)
        elif self._request is _Request.INTERRUPT and self._stopper is not None:
            # The child has handled the signal and exited with 0, so the daemons that it leaves behind may keep running.
            # However, the process groups that the signal has skipped still need their SIGTERM.
            await self._stopper.stop_left_out(grace_s)
        return exit_code

    async def stop_remaining(self, grace_s: float) -> None:
        """After the child's exit, send SIGTERM to its remaining processes, and SIGKILL after `grace_s`.

        A nested `raftkv lock` or `raftkv cron` stops its own command, and is waited for instead of being killed.
        """
        if self._stopper is not None:
            await self._stopper.stop_remaining(grace_s)

    async def terminate(self, grace_s: float) -> None:
        """Send SIGTERM to the command's processes and SIGKILL after `grace_s`, and wait for the child to exit.

        Unlike `stop_remaining`, this also kills the processes under a nested `raftkv lock` or `raftkv cron`.
        """
        assert self._stopper is not None
        await self._stopper.stop_all(grace_s)
        await self.wait()

    def kill(self) -> None:
        """Kill the command's processes, unless the child has already exited."""
        if self._process.returncode is not None:
            return
        if self._stopper is not None:
            self._stopper.kill_all()
        else:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                self._process.kill()


def _is_in_foreground() -> bool:
    """Return whether our process group is in the foreground of a terminal."""
    try:
        with Path("/dev/tty").open("rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
