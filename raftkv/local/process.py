"""Starts the process of one node, sends it signals, and waits for its end.

    absent --start--> running --pause--> paused --resume--> running
                      running, paused --kill, terminate, crash--> exited --start--> running

These steps need only signals and `wait`, so they also work for a node that hangs. Each node has its own session, so
Ctrl-C in the supervisor's terminal reaches only the supervisor, which then stops the nodes in order.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from raftkv.local import lifeline
from raftkv.local.errors import NodeExited
from raftkv.local.faults.channel import FaultChannel
from raftkv.private_files import make_directory, opener

_POLL_S = 0.005  # pause between two looks at a process that should end or stop
_PROC = Path("/proc")
_HAS_PROC = _PROC.exists()


class NodeProcess:
    """The process of one node. Not safe for use from several threads at once.

    Args:
        name: the node's name.
        command: the whole command line.
        log: the file to which the process's stdout and stderr are appended.
        environment: variables that are added to this process's own.
    """

    def __init__(self, name: str, command: Sequence[str], log: Path, environment: dict[str, str] | None = None) -> None:
        self.name = name
        self.command = tuple(command)
        self.log = log
        self.environment = environment or {}
        self.fault_channel = FaultChannel()
        self.starts = 0  # how often `start` has started the process
        self.paused = False  # whether `pause` has stopped the process; `is_stopped` also notices other SIGSTOPs
        self._popen: subprocess.Popen[bytes] | None = None  # of the last start
        self._pipe: int | None = None  # None on Linux. Elsewhere the node ends when this is closed (see `lifeline`)
        self._log_offset = 0  # where the last start's output begins

    @property
    def pid(self) -> int | None:
        """The process id, or None if the process does not run."""
        return self._popen.pid if self._popen is not None and self.alive else None

    @property
    def alive(self) -> bool:
        """Whether the process is running or paused. Reaps it if it has ended."""
        return self._popen is not None and self._popen.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, negative for a signal. None while the process runs, and before the first start."""
        return None if self._popen is None else self._popen.poll()

    def start(self) -> None:
        """Start the process. It must not be running."""
        assert not self.alive, f"{self.name} is running"
        make_directory(self.log.parent)
        read_end: int | None = None
        if sys.platform != "linux":
            self._close_descriptors()
            read_end, self._pipe = os.pipe()
        faults = self.fault_channel.open()
        environment = {
            **os.environ,
            "PYTHONUNBUFFERED": "1",
            **self.environment,
            lifeline.ENVIRONMENT_VARIABLE: lifeline.variable_value(os.getpid(), read_end, faults.fileno()),
        }
        try:
            with faults, open(self.log, "ab", opener=opener) as log:
                self._log_offset = log.tell()
                self._popen = subprocess.Popen(
                    self.command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env=environment,
                    start_new_session=True,
                    pass_fds=[each for each in (read_end, faults.fileno()) if each is not None],
                )
        finally:
            if read_end is not None:
                os.close(read_end)
        self.paused = False
        self.starts += 1

    async def start_again(self) -> None:
        """Start the process again after it has ended.

        This is a coroutine, so the event loop's thread starts the process: on Linux a node dies with the thread that
        started it.
        """
        self.start()

    def send(self, number: int) -> bool:
        """Send a signal. False if the process has ended already."""
        if not self.alive:
            return False
        assert self._popen is not None
        self._popen.send_signal(number)
        return True

    def kill(self) -> bool:
        """Send SIGKILL, which also ends a paused process. False if the process has ended already."""
        return self.send(signal.SIGKILL)

    def terminate(self) -> bool:
        """Send SIGTERM. A paused process is resumed, so that it handles the signal. False if it has ended already."""
        sent = self.send(signal.SIGTERM)
        if self.paused:
            self.resume()
        return sent

    def pause(self) -> bool:
        """Send SIGSTOP. False if the process has ended already."""
        self.paused = self.send(signal.SIGSTOP) or self.paused
        return self.alive

    def resume(self) -> bool:
        """Send SIGCONT. False if the process has ended already."""
        self.paused = False
        return self.send(signal.SIGCONT)

    async def wait_exit(self, timeout_s: float) -> bool:
        """Wait for the process to end. False if it still runs after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while self.alive:
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(_POLL_S)
        self._close_descriptors()
        return True

    def check_alive(self) -> None:
        """Raise NodeExited, with the last line of its log, if the process has ended."""
        if not self.alive:
            code = self.exit_code
            assert code is not None, f"{self.name} was never started"
            raise NodeExited(self.name, code, self.last_line(), self.log)

    async def end(self, grace_s: float = 10.0) -> None:
        """End the process and wait for its end.

        A paused process gets SIGKILL. Any other one gets SIGTERM, and SIGKILL if it still runs after `grace_s`.
        """
        self.kill() if self.is_stopped() else self.terminate()
        if not await self.wait_exit(grace_s):
            self.kill()
            await self.wait_exit(5.0)

    def kill_now(self) -> None:
        """Kill the process and reap it. This needs no event loop, so the supervisor can call it while it exits."""
        if self.kill():
            assert self._popen is not None
            self._popen.wait()
        self._close_descriptors()

    def is_stopped(self) -> bool:
        """Whether the process is stopped by SIGSTOP, from the supervisor or from another process."""
        return self.alive and (self.paused or self._is_stopped_in_proc())

    async def wait_stopped(self, timeout_s: float) -> bool:
        """Wait until SIGSTOP has taken effect, which takes a moment on a busy machine.

        False if the process has ended, or still runs after `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        while self.alive and _HAS_PROC and not self._is_stopped_in_proc():
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return self.alive

    def _is_stopped_in_proc(self) -> bool:
        try:
            stat = (_PROC / str(self.pid) / "stat").read_text()
        except OSError:
            return False
        return stat.rpartition(")")[2].split()[0] in ("T", "t")  # `state` in proc(5): stopped by a signal or a debugger

    def rss_bytes(self) -> int | None:
        """Resident memory, or None if the process does not run or the system does not tell."""
        pid = self.pid
        if pid is None:
            return None
        try:
            if _HAS_PROC:
                return int((_PROC / str(pid) / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
            ps = subprocess.run(["ps", "-o", "rss=", "-p", str(pid)], capture_output=True, text=True, check=True)
            return int(ps.stdout) * 1024
        except (OSError, ValueError, IndexError, subprocess.SubprocessError):
            return None

    def last_line(self, length_max: int = 400) -> str:
        """The last line that the process has logged since its last start: usually the reason why it ended."""
        try:
            with self.log.open("rb") as log:
                end = log.seek(0, os.SEEK_END)
                log.seek(max(self._log_offset, end - 16384))
                lines = [line for line in log.read().decode("utf-8", "replace").splitlines() if line.strip()]
        except OSError:
            return ""
        return lines[-1].strip()[:length_max] if lines else ""

    def _close_descriptors(self) -> None:
        self.fault_channel.close()
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None
