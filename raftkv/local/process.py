"""`NodeProcess` starts, signals and waits for the OS process of one node in a local cluster. Its transitions are:

    from                       event                       to
    never started or exited    start                       running
    running                    pause                       paused
    paused                     resume                      running
    running or paused          kill, terminate or crash    exited

These transitions rely only on signals and waitpid, so they work even if the node hangs. Each node runs in its own POSIX
session. Ctrl-C therefore reaches only the parent process (the supervisor), which can shut the nodes down cleanly.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import psutil

from raftkv.common.own_files import private_file_opener, restrict_folder
from raftkv.common.private_files import OWNER_ONLY_UMASK
from raftkv.local import lifeline
from raftkv.local.cluster_files import NODE_FOLDER
from raftkv.local.errors import NodeExited
from raftkv.local.faults.channel import FaultChannel

# The polling interval while waiting for a process to exit or pause.
_POLL_S = 0.005
# A process is stopped by a signal or by a debugger.
_STOPPED = (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
# A node prints usage lines with these beginnings before an error about its settings. `error_output` omits them, because
# they do not help to explain the error.
_USAGE_LINES = ("Usage: raftkv node", "Try 'raftkv node")


class NodeProcess:
    """The process of one node. Not safe for use from several threads at once.

    Args:
        name: the node's name.
        command: the whole command line.
        log: the file to which the process's stdout and stderr are appended.
        environment: extra environment variables for the node, added to os.environ.
    """

    def __init__(self, name: str, command: Sequence[str], log: Path, environment: dict[str, str] | None = None) -> None:
        self.name = name
        self.command = tuple(command)
        self.log = log
        self.environment = environment or {}
        # This channel sends fault injection settings to the node.
        self.fault_channel = FaultChannel()
        # The number of times that the process has been started.
        self.starts = 0
        # True if `pause` has stopped the process. See also `is_stopped`.
        self.paused = False
        # The most recently started process.
        self._popen: subprocess.Popen[bytes] | None = None
        # The write end of a pipe to the node. If the supervisor dies, the node reads EOF and exits. Linux needs no
        # pipe, because there the node asks the kernel to kill it when the supervisor dies.
        self._lifeline_pipe: int | None = None
        # The log's size in bytes when the process was last started.
        self._log_offset = 0

    @property
    def pid(self) -> int | None:
        """The process id, or None if the process is not running."""
        return self._popen.pid if self._popen is not None and self.alive else None

    @property
    def alive(self) -> bool:
        """Whether the process is running or paused. Reaps it if it has exited."""
        return self._popen is not None and self._popen.poll() is None

    @property
    def exit_code(self) -> int | None:
        """The exit code, negative for a signal. None while the process runs, and before the first start."""
        return None if self._popen is None else self._popen.poll()

    def start(self) -> None:
        """Start the process. It must not be running."""
        assert not self.alive, f"cannot start {self.name}: it is already running"
        self.log.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        restrict_folder(self.log.parent, NODE_FOLDER, OWNER_ONLY_UMASK)
        read_end = self._open_lifeline()
        fault_socket = self.fault_channel.open()
        environment = {
            # Remove the ETCD_* variables. They are meant for the developer's own etcd, but the node would read them as
            # its settings.
            **{name: value for name, value in os.environ.items() if not name.startswith("ETCD_")},
            "PYTHONUNBUFFERED": "1",
            **self.environment,
            # This variable tells the node to exit when the supervisor dies, and which descriptors it has inherited.
            lifeline.ENVIRONMENT_VARIABLE: lifeline.variable_value(os.getpid(), read_end, fault_socket.fileno()),
        }
        try:
            with fault_socket, open(self.log, "ab", opener=private_file_opener) as log:
                self._log_offset = log.tell()
                self._popen = subprocess.Popen(
                    self.command,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env=environment,
                    start_new_session=True,
                    pass_fds=[descriptor for descriptor in (read_end, fault_socket.fileno()) if descriptor is not None],
                )
        finally:
            if read_end is not None:
                os.close(read_end)
        self.paused = False
        self.starts += 1

    async def start_again(self) -> None:
        """Restart the process after it has exited.

        On Linux, a node is killed when the thread that spawned it exits. Unlike `start`, this method is a coroutine,
        so the node is always spawned by the event loop's thread, which is long-lived.
        """
        self.start()

    def send(self, number: int) -> bool:
        """Send the signal with this number. Return False if the process has already exited."""
        if not self.alive:
            return False
        assert self._popen is not None
        self._popen.send_signal(number)
        return True

    def kill(self) -> bool:
        """Send SIGKILL, which also works on a paused process. Return False if the process has already exited."""
        return self.send(signal.SIGKILL)

    def terminate(self) -> bool:
        """Send SIGTERM, and resume the process if it is paused. Return False if the process has already exited."""
        was_sent = self.send(signal.SIGTERM)
        if self.paused:
            self.resume()
        return was_sent

    def pause(self) -> bool:
        """Send SIGSTOP. Return False if the process has already exited."""
        self.paused = self.send(signal.SIGSTOP) or self.paused
        return self.alive

    def resume(self) -> bool:
        """Send SIGCONT. Return False if the process has already exited."""
        self.paused = False
        return self.send(signal.SIGCONT)

    async def wait_exit(self, timeout_s: float) -> bool:
        """Wait for the process to exit. Return False on timeout."""
        deadline = time.monotonic() + timeout_s
        while self.alive:
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(_POLL_S)
        self._close_descriptors()
        return True

    def check_alive(self) -> None:
        """Raise NodeExited if the process has exited. The error quotes the last log line."""
        if not self.alive:
            code = self.exit_code
            assert code is not None, f"{self.name} was never started"
            raise NodeExited(self.name, code, self.last_line(), self.log)

    async def end(self, grace_s: float = 10.0) -> None:
        """Shut down the process and wait for it to exit.

        A running process gets SIGTERM, followed by SIGKILL after `grace_s`. A paused process gets SIGKILL immediately.
        """
        self.kill() if self.is_stopped() else self.terminate()
        if not await self.wait_exit(grace_s):
            self.kill()
            await self.wait_exit(timeout_s=5.0)

    def kill_now(self) -> None:
        """Kill the process and reap it. This needs no event loop, so it works while the supervisor exits."""
        if self.kill():
            assert self._popen is not None
            self._popen.wait()
        self._close_descriptors()

    def is_stopped(self) -> bool:
        """Return whether the process is stopped by SIGSTOP, from the supervisor or from another process."""
        return self.alive and (self.paused or self._status() in _STOPPED)

    async def wait_stopped(self, timeout_s: float) -> bool:
        """Wait until SIGSTOP has taken effect, which takes a moment on a busy machine.

        Return False on timeout, or if the process has exited.
        """
        deadline = time.monotonic() + timeout_s
        while self._status() not in (None, *_STOPPED):
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(_POLL_S)
        return self.alive

    def _status(self) -> str | None:
        """Return psutil's status of the process, or None if the process has exited or its status is unavailable."""
        if (pid := self.pid) is not None:
            with contextlib.suppress(psutil.Error, OSError):
                return psutil.Process(pid).status()
        return None

    def rss_bytes(self) -> int | None:
        """Return the resident memory size, or None if the process is not running or the size is unavailable."""
        if (pid := self.pid) is not None:
            with contextlib.suppress(psutil.Error, OSError):
                return psutil.Process(pid).memory_info().rss
        return None

    def last_line(self, length_max: int = 400) -> str:
        """Return the last line logged since the most recent start. After a crash, this usually gives the reason."""
        lines = self._last_lines()
        return lines[-1].strip()[:length_max] if lines else ""

    def error_output(self, lines_max: int = 20) -> tuple[str, ...]:
        """Return the lines of the log that explain why the process exited.

        These are the plain-text lines after the last JSON log record. If there are none, return that record.
        """
        lines = self._last_lines()
        text = list(itertools.takewhile(lambda line: not line.startswith("{"), reversed(lines)))[::-1] or lines[-1:]
        return tuple(line for line in text[-lines_max:] if not line.startswith(_USAGE_LINES)) or ("no output",)

    def _last_lines(self) -> list[str]:
        try:
            with self.log.open("rb") as log:
                log_size = log.seek(0, os.SEEK_END)
                log.seek(max(self._log_offset, log_size - 16384))
                return [line for line in log.read().decode("utf-8", "replace").splitlines() if line.strip()]
        except OSError:
            return []

    def _open_lifeline(self) -> int | None:
        """Create the pipe through which the node notices that the supervisor has died, and return its read end.

        Return None on Linux, where the kernel kills the node instead.
        """
        read_end = None
        if sys.platform != "linux":
            self._close_descriptors()
            read_end, self._lifeline_pipe = os.pipe()
        return read_end

    def _close_descriptors(self) -> None:
        self.fault_channel.close()
        if self._lifeline_pipe is not None:
            os.close(self._lifeline_pipe)
            self._lifeline_pipe = None
