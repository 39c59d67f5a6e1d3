"""Reopens the file that stderr is redirected to, after a tool such as logrotate has renamed it."""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import sys
from pathlib import Path

_STDOUT = 1
_STDERR = 2


def path_of_stderr() -> str | None:
    """Return the current name of stderr's file, or None for a terminal, a pipe, a socket or a deleted file."""
    with contextlib.suppress(OSError):
        status = os.fstat(_STDERR)
        if stat.S_ISREG(status.st_mode) and status.st_nlink:
            if sys.platform == "darwin":
                return os.fsdecode(fcntl.fcntl(_STDERR, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
            else:
                return str(Path(f"/proc/self/fd/{_STDERR}").readlink())
    return None


def reopen(path: str) -> None:
    """Make stderr append to `path`, and stdout too if it goes to the same file as stderr.

    If `path` has to be created, it gets the permissions of the previous log file.

    Raises:
        OSError: `path` cannot be opened. The previous log file remains in use.
    """
    old = os.fstat(_STDERR)
    with contextlib.suppress(FileNotFoundError):
        if os.path.samestat(old, Path(path).stat()):
            # The file has not been rotated. Do not open it again, because a service manager may have opened it with
            # permissions that the node's user lacks.
            return
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, stat.S_IMODE(old.st_mode))
    try:
        if os.path.samestat(old, os.fstat(_STDOUT)):
            os.dup2(descriptor, _STDOUT)
        os.dup2(descriptor, _STDERR)
    finally:
        os.close(descriptor)
