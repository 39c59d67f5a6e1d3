"""Nodes of an earlier release beside nodes of this tree, for tests of upgrades.

The old code comes from the repository itself and runs with today's packages, by the same interpreter.
"""

from __future__ import annotations

import dataclasses
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

FIRST = "bc06375c56473e5be1a97f7177afebc21e111ce9"
"""The oldest version whose clusters can be upgraded to this one."""
LAST = "0857f9aa348ede1f3328754b6c9a5d6122099318"
"""The latest published version."""


@dataclasses.dataclass(frozen=True, slots=True)
class Release:
    """The unpacked code of one commit."""

    directory: Path

    @property
    def command(self) -> tuple[str, ...]:
        """What runs a node of it; `-P` keeps the current directory, which may hold today's code, off the path."""
        return ("env", f"PYTHONPATH={self.directory}", sys.executable, "-P", "-m", "raftkv", "node")

    @property
    def environment(self) -> dict[str, str]:
        """Makes `python -m raftkv` the command of that release, when it is started in `directory`."""
        return {**os.environ, "PYTHONPATH": str(self.directory)}


def unpack(commit: str, directory: Path) -> Release:
    """Take a commit's code out of the repository. The test fails where the clone does not have it."""
    archive = subprocess.run(
        ["git", "archive", "--format=tar", commit, "raftkv"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        said = archive.stderr.decode(errors="replace").strip()
        pytest.fail(
            f"tests of upgrades need commit {commit[:7]}, which this clone does not have ({said}): "
            "`git fetch --unshallow`, or in CI a checkout with its whole history (fetch-depth: 0)",
            pytrace=False,
        )
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "x"], cwd=directory, input=archive.stdout, check=True)
    release = Release(directory)
    # This also compiles a node's modules once. Otherwise each of the first nodes would do it.
    shown = subprocess.run(
        [*release.command[:-3], "-c", "import raftkv.server.node; print(raftkv.__file__)"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert Path(shown.stdout.strip()).is_relative_to(directory), f"another raftkv runs: {shown.stdout}"
    return release
