"""Gives log lines a priority in systemd's journal; see SyslogLevelPrefix= in systemd.exec(5)."""

from __future__ import annotations

import os
from typing import Final

PREFIXES: Final = {"critical": "<2>", "error": "<3>", "warning": "<4>", "info": "<6>", "debug": "<7>"}
"""The prefix that gives a line its priority, by log level. The journal removes the prefix."""


def is_connected(descriptor: int) -> bool:
    """Return whether a descriptor leads to systemd's journal.

    It is not enough that JOURNAL_STREAM is set, because a process inherits that variable even if its output is
    redirected.
    """
    try:
        status = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def prefix(descriptor: int, level: str) -> str:
    """Return the prefix for a line of this level, or "" if the descriptor does not lead to the journal."""
    return PREFIXES[level] if is_connected(descriptor) else ""


def as_error(text: str) -> str:
    """Prefix each line of `text` with the journal's priority for errors, if stderr leads to the journal."""
    start = prefix(2, "error")
    return "".join(start + line for line in text.splitlines(keepends=True))
