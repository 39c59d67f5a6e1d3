"""Runs the servers that `.ci/install` gets from conda-forge."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.compat.installed import installed

LOG_LINES_SHOWN = 15


@contextlib.contextmanager
def running_server(
    program: str, folder: Path, *arguments: str, environment: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program in `folder`, without the user's settings. An error in the block gets the end of its log."""
    # A test that times out ends its process without cleaning up.
    command = ["setpriv", "--pdeathsig=KILL", str(installed("servers") / "bin" / program), *arguments]
    environment = {"PATH": os.defpath, "HOME": str(folder), **(environment or {})}
    path = folder / f"{program}.log"
    with path.open("ab") as log:
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    try:
        yield process
    except Exception as error:
        lines = path.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
        error.add_note("\n".join([f"{path} (exit code {process.poll()}):", *(line[:400] for line in lines)]))
        raise
    finally:
        process.kill()
        process.wait()
