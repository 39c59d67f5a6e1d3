"""Makes raftkv the parent of a command's orphans, on Linux.

A process whose parent exits normally becomes a child of init, and nothing then shows who has started it. The kernel
gives it to raftkv instead if raftkv is a *subreaper*. In return, raftkv must reap it, or it would remain as a zombie.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Awaitable, Iterator

_PR_SET_CHILD_SUBREAPER = 36


@contextlib.contextmanager
def adopting_orphans() -> Iterator[Reaper | None]:
    """Adopt and reap orphans during the `with` body. Yield None if the system cannot do that."""
    if not _set_subreaper(True):
        yield None
        return
    loop = asyncio.get_running_loop()
    reaper = Reaper()
    loop.add_signal_handler(signal.SIGCHLD, reaper.reap)
    try:
        yield reaper
    finally:
        _set_subreaper(False)
        loop.remove_signal_handler(signal.SIGCHLD)


class Reaper:
    """Reaps raftkv's children except for the command, whose exit code asyncio must get."""

    def __init__(self) -> None:
        self._command: asyncio.subprocess.Process | None = None
        self._is_starting = False

    async def start_command(self, start: Awaitable[asyncio.subprocess.Process]) -> asyncio.subprocess.Process:
        """Await `start`. Nothing is reaped meanwhile, because the command may exit before its pid is known."""
        self._is_starting = True
        try:
            self._command = await start
            return self._command
        finally:
            self._is_starting = False
            self.reap()

    def reap(self) -> None:
        """Reap the children that have exited. Call this after the command's exit too, since its zombie hides others."""
        with contextlib.suppress(ChildProcessError):
            while not self._is_starting and (pid := _next_zombie()):
                if self._command is not None and self._command.returncode is None and pid == self._command.pid:
                    return
                os.waitpid(pid, 0)

    def has_children(self) -> bool:
        """Return whether raftkv has any child process."""
        try:
            _next_zombie()
        except ChildProcessError:
            return False
        return True


def _next_zombie() -> int | None:
    """Return the pid of a child that has exited, without reaping it. Raise ChildProcessError if there is no child."""
    if sys.platform == "linux" and (zombie := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)):
        return zombie.si_pid
    return None


def _set_subreaper(is_on: bool) -> bool:
    is_set = False
    if sys.platform == "linux":
        import ctypes

        is_set = not ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(is_on), 0, 0, 0)
    return is_set
