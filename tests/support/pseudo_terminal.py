"""Running the `raftkv` command on a pseudo-terminal."""

from __future__ import annotations

import contextlib
import os
import pty
import subprocess

from tests.support.commands import RAFTKV, environment


def run_on_terminal(*words: object, code: int = 0, **variables: str) -> str:
    """Return what the terminal receives from stdout and stderr."""
    ours, theirs = pty.openpty()
    env = environment(**{"TERM": "xterm", "NO_COLOR": "1", "RAFTKV_TIMEOUT": "30s"} | variables)
    shown = b""
    with subprocess.Popen([*RAFTKV, *map(str, words)], stdin=theirs, stdout=theirs, stderr=theirs, env=env) as process:
        os.close(theirs)
        with os.fdopen(ours, "rb", buffering=0) as screen, contextlib.suppress(OSError):  # Linux ends with EIO
            while data := screen.read(65536):
                shown += data
    assert process.returncode == code, shown
    return shown.decode().replace("\r\n", "\n")
