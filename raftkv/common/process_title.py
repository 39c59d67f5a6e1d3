"""Removes the arguments of the `raftkv` command from process lists such as `ps`.

Arguments can be keys, values and passwords, and every user of the machine can read a process list. The arguments are
visible until `hide_arguments` runs, so this module avoids imports that would delay that call.

The arguments of other processes, such as `sudo` or the command that `lock` or `cron` runs, cannot be removed. Nothing
is removed on Windows, and the removal is untested on macOS.
"""

from __future__ import annotations

import os
import sys

_COMMANDS_WITHOUT_KEYS = ("node", "cluster", "demo", "sim", "chaos", "dashboard", "--help", "--version")
"""These commands take no keys or values, so their arguments stay visible unless one may contain a password. Operators
identify processes by their arguments, and `raftkv cluster upgrade` reads each node's settings from its arguments."""
_PASSWORD_OPTIONS = ("--user", "--password")  # --user takes NAME[:PASSWORD]

_shown = b""
"""The bytes that have overwritten the command line in memory. This is empty unless the arguments are hidden."""


def hide_arguments() -> None:
    """Replace the command line with "raftkv" if it may contain a secret. `sys.argv` does not change."""
    arguments = sys.argv[1:]
    if arguments and (arguments[0] not in _COMMANDS_WITHOUT_KEYS or any(map(_may_hold_password, arguments))):
        set_title("raftkv")


def show_command(command_name: str) -> None:
    """If the arguments are hidden, show the command's name in process lists, as in "raftkv put".

    `raftkv lock` recognizes a nested `raftkv lock` by this title, even one of another version.
    """
    if _shown:
        set_title(f"raftkv {command_name}")


def set_title(title: str) -> None:
    """Replace the command line that process lists show for this process. Works on Linux and macOS.

    Process lists read the command line from the process's own memory, so this function overwrites that memory. The
    package setproctitle could do the same. But Celery and gunicorn use that package whenever it is installed, so
    depending on it would change the behavior of applications that use the SDK.
    """
    global _shown
    try:
        import ctypes

        if sys.platform == "darwin":
            get_argv = ctypes.CDLL(None)._NSGetArgv
            get_argv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
            start = get_argv()[0][0]
        elif sys.platform == "linux":
            start = ctypes.c_void_p.in_dll(ctypes.CDLL(None), "program_invocation_name").value  # argv[0]
        else:
            return
    except ImportError, OSError, ValueError:
        # This Python has no ctypes, or is linked statically.
        return
    present = _shown or b"".join(os.fsencode(word) + b"\0" for word in sys.orig_argv)
    # Overwrite the memory only if it holds the expected command line. In a program that embeds Python, the memory holds
    # that program's own arguments, which must stay unchanged.
    if (
        start
        and ctypes.string_at(start) == present.partition(b"\0")[0]
        and ctypes.string_at(start, len(present)) == present
    ):
        _shown = os.fsencode(title)[: len(present) - 1].ljust(len(present), b"\0")
        ctypes.memmove(start, _shown, len(_shown))


def _may_hold_password(argument: str) -> bool:
    """Return whether the argument is a login option, or a URL such as raftkv://user:password@host."""
    return argument.startswith(_PASSWORD_OPTIONS) or "@" in argument.partition("://")[2]
