"""Removes the arguments of the `raftkv` command from process lists such as `ps`.

Arguments can be keys, values and passwords, and every user of the machine can read a process list. The arguments are
visible until `hide_arguments` runs, so this module avoids imports that would delay that call.
"""

from __future__ import annotations

import os
import sys

_COMMANDS_WITHOUT_KEYS = ("node", "cluster", "demo", "sim", "chaos", "dashboard", "--help", "--version")
"""These commands take no keys or values, so their arguments stay visible unless one may contain a password. Operators
identify processes by their arguments, and `raftkv cluster upgrade` reads each node's settings from its arguments."""
_PASSWORD_OPTIONS = ("--user", "--password")  # --user takes NAME[:PASSWORD]

_is_hidden = False


def hide_arguments() -> None:
    """Replace the command line with "raftkv" if it may contain a secret. `sys.argv` does not change."""
    arguments = sys.argv[1:]
    if arguments and (arguments[0] not in _COMMANDS_WITHOUT_KEYS or any(map(_may_hold_password, arguments))):
        set_title("raftkv")


def show_command(command_name: str) -> None:
    """If the arguments are hidden, show the command's name in process lists, as in "raftkv put"."""
    if _is_hidden:
        set_title(f"raftkv {command_name}")


def set_title(title: str) -> None:
    """Replace the command line that process lists show for this process."""
    global _is_hidden
    os.environ.setdefault("SPT_NOENV", "1")  # without this, setproctitle also overwrites /proc/PID/environ
    from setproctitle import setproctitle

    setproctitle(title)
    _is_hidden = True


def _may_hold_password(argument: str) -> bool:
    """Return whether the argument is a login option, or a URL such as raftkv://user:password@host."""
    return argument.startswith(_PASSWORD_OPTIONS) or "@" in argument.partition("://")[2]
