"""Makes the standard streams of a command behave the same wherever it was started.

Some init scripts start a process with closed streams, which are replaced with /dev/null.
If descriptor 0, 1 or 2 stayed closed, the next new file or socket would reuse that number. Printed text could
then corrupt that file. In addition, libuv (the library behind a node's event loop) aborts the process if it has to
close a descriptor with one of these numbers. Every command therefore calls `reopen_closed_streams` first.

To keep startup fast, this module imports only the standard library.
"""

from __future__ import annotations

import errno
import io
import os
import stat
import sys

_IS_WINDOWS = sys.platform.startswith("win")
# This is the Windows console flag ENABLE_VIRTUAL_TERMINAL_PROCESSING.
_ESCAPE_SEQUENCES = 4
_closed_at_startup: set[int] = set()


def was_closed(fd: int) -> bool:
    """Return whether descriptor `fd` was closed at startup and now points to /dev/null."""
    return fd in _closed_at_startup


def reopen_closed_streams() -> None:
    """Open /dev/null for each closed standard stream."""
    while True:
        # The OS assigns the lowest free descriptor.
        descriptor = os.open(os.devnull, os.O_RDWR)
        if descriptor > 2:
            os.close(descriptor)
            break
        # Child processes need standard streams too.
        os.set_inheritable(descriptor, True)
        _closed_at_startup.add(descriptor)
    # Python sets closed streams to None. Leave sys.stdin as None, so that commands can tell a closed stdin from an
    # empty one.
    for fd, name in ((1, "stdout"), (2, "stderr")):
        if getattr(sys, name) is None:
            stream = open(fd, "w", encoding="utf-8", errors="backslashreplace", closefd=False)  # noqa: SIM115
            setattr(sys, name, stream)
            setattr(sys, f"__{name}__", stream)


def complete_partial_writes() -> None:
    """Give stdout a buffer if PYTHONUNBUFFERED has taken it away. Each line is still written at once.

    A pipe accepts only a part of a large write if the process is suspended meanwhile, as by Ctrl-Z. A buffer then
    writes the rest, whereas an unbuffered stream drops it.
    """
    stream = sys.__stdout__
    if stream is not None and stream is sys.stdout and isinstance(stream.buffer, io.FileIO):
        sys.stdout = open(1, "w", buffering=1, encoding=stream.encoding, errors=stream.errors, closefd=False)  # noqa: SIM115


def allow_any_file_name() -> None:
    """Let stdout print a file name that is not valid in the locale's encoding, as the bytes that it consists of.

    Python does this by itself only in the C locales. Elsewhere, a command would fail while it reports its success.
    """
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.errors == "strict":
        sys.stdout.reconfigure(errors="surrogateescape")


def adapt_to_windows() -> None:
    """On Windows, write UTF-8 with Unix line ends to files and pipes, as etcdctl does. Let a console show colours."""
    if not _IS_WINDOWS:
        return
    for fd, stream in enumerate((sys.stdin, sys.stdout, sys.stderr)):
        if not isinstance(stream, io.TextIOWrapper) or _is_console(fd, add_mode=_ESCAPE_SEQUENCES if fd else 0):
            continue
        if fd:
            stream.reconfigure(encoding="utf-8", errors="backslashreplace", newline="\n")
        # Make `isatty` return False. The Windows device NUL claims to be a terminal, and a prompt on it would wait
        # forever.
        for layer in stream, stream.buffer:
            vars(layer)["isatty"] = lambda: False


def is_terminal(fd: int) -> bool:
    """Like `os.isatty`, but return False for the Windows null device, NUL."""
    return _is_console(fd) if sys.platform == "win32" else os.isatty(fd)


def _is_console(fd: int, add_mode: int = 0) -> bool:
    """Return whether `fd` is a console of Windows. If so, try to set the flags `add_mode` on it."""
    if sys.platform == "win32" and os.isatty(fd):
        import ctypes
        import msvcrt

        kernel = ctypes.WinDLL("kernel32")
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(fd))
        mode = ctypes.c_ulong()
        if kernel.GetConsoleMode(handle, ctypes.byref(mode)):
            if add_mode:
                kernel.SetConsoleMode(handle, mode.value | add_mode)
            return True
    return False


def drop_unwritable_output() -> None:
    """Flush stdout. If its reader has gone or its disk is full, discard the rest, so that the exit does not fail."""
    try:
        sys.stdout.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def is_broken_pipe(error: Exception) -> bool:
    """Return whether `error` says that the reader of stdout has gone. Windows reports that as EINVAL."""
    if sys.platform == "win32" and type(error) is OSError and error.errno == errno.EINVAL and error.filename is None:
        return stat.S_ISFIFO(os.fstat(1).st_mode)
    return isinstance(error, BrokenPipeError)
