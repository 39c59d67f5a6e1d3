"""Replaces closed standard streams with /dev/null. Some init scripts start a process with closed streams.

If descriptor 0, 1 or 2 stayed closed, the next new file or socket would reuse that number. Printed text could
then corrupt that file. In addition, libuv (the library behind a node's event loop) aborts the process if it has to
close a descriptor with one of these numbers. Every command therefore calls `reopen_closed_streams` first.

To keep startup fast, this module imports only the standard library.
"""

from __future__ import annotations

import os
import sys

_closed_at_startup: set[int] = set()


def was_closed(fd: int) -> bool:
    """Return whether descriptor `fd` was closed at startup and now points to /dev/null."""
    return fd in _closed_at_startup


def reopen_closed_streams() -> None:
    """Open /dev/null for each closed standard stream."""
    while True:
        descriptor = os.open(os.devnull, os.O_RDWR)  # the OS assigns the lowest free descriptor
        if descriptor > 2:
            os.close(descriptor)
            break
        os.set_inheritable(descriptor, True)  # child processes need standard streams too
        _closed_at_startup.add(descriptor)
    # Python sets closed streams to None. Leave sys.stdin as None, so that commands can tell a closed stdin from an
    # empty one.
    for fd, name in ((1, "stdout"), (2, "stderr")):
        if getattr(sys, name) is None:
            stream = open(fd, "w", encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)
