"""Makes raftkv the parent of a command's orphans, on Linux.

Normally, a process whose parent exits becomes a child of init, and nothing then shows who has started it. If raftkv is
a *subreaper*, the kernel makes the orphan a child of raftkv instead. raftkv must then reap the orphan, or it would
remain as a zombie.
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
    """Make raftkv adopt and reap its orphaned descendants during the `with` body.

    Yield the `Reaper`, or None if the system does not support subreapers.
    """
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
    """Reaps raftkv's child processes, except for the user's command, whose exit code asyncio must collect."""

    def __init__(self) -> None:
        self._command: asyncio.subprocess.Process | None = None
        self._is_starting = False

    async def start_command(self, start: Awaitable[asyncio.subprocess.Process]) -> asyncio.subprocess.Process:
        """Await `start`, which starts the user's command, and return the command's process.

        No child is reaped meanwhile, because the command may exit before its pid is known, and its exit code would then
        be lost.
        """
        self._is_starting = True
        try:
            self._command = await start
            return self._command
        finally:
            self._is_starting = False
            self.reap()

    def reap(self) -> None:
        """Reap the child processes that have exited.

        Call this again after asyncio has reaped the command. Until then, `waitid` may keep returning the command's
        zombie, which hides the other zombies.
        """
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
