"""The code of earlier releases, for tests of upgrades and compatibility.

The old code comes from the repository itself and runs with today's packages, by the same interpreter.
"""

from __future__ import annotations

import dataclasses
import os
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.commands import environment

VERSIONS: dict[str, dict[str, Any]] = tomllib.loads((ROOT / "docs" / "releases.toml").read_text())
"""The commit and the formats of each version, oldest first."""
RELEASED = [version for version, facts in VERSIONS.items() if "commit" in facts]
FIRST, LAST = RELEASED[0], RELEASED[-1]


@dataclasses.dataclass(frozen=True, slots=True)
class Release:
    """The unpacked code of one version."""

    directory: Path

    @property
    def command(self) -> tuple[str, ...]:
        """What runs a node of it; `-P` keeps the current directory, which may hold today's code, off the path."""
        return ("env", f"PYTHONPATH={self.directory}", sys.executable, "-P", "-m", "raftkv", "node")

    @property
    def environment(self) -> dict[str, str]:
        """Makes `python -m raftkv` the command of that release, when it is started in `directory`."""
        return {**os.environ, "PYTHONPATH": str(self.directory)}

    def run(self, *arguments: object) -> str:
        """Run Python with this release as its `raftkv`, and return what it prints."""
        words = [sys.executable, "-P", *map(str, arguments)]
        variables = environment(PYTHONPATH=str(self.directory))
        variables.pop("PYTHONDONTWRITEBYTECODE", None)  # or each later process would compile the release again
        done = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout


def unpack(version: str, directory: Path) -> Release:
    """Take a version's code out of the repository. The test fails where the clone does not have it."""
    commit = VERSIONS[version]["commit"]
    archive = subprocess.run(
        ["git", "archive", "--format=tar", commit, "raftkv"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        said = archive.stderr.decode(errors="replace").strip()
        pytest.fail(
            f"this test needs the commit of raftkv {version}, which this clone does not have ({said}): "
            "`git fetch --unshallow`, or in CI a checkout with its whole history (fetch-depth: 0)",
            pytrace=False,
        )
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "x"], cwd=directory, input=archive.stdout, check=True)
    release = Release(directory)
    # This also compiles a node's modules once. Otherwise each of the first nodes would do it.
    shown = release.run("-c", "import raftkv.server.node; print(raftkv.__file__)")
    assert Path(shown.strip()).is_relative_to(directory), f"another raftkv runs: {shown}"
    return release


def unpack_once(version: str, factory: pytest.TempPathFactory) -> Release:
    """Unpack a version for all tests of this process, which must not change its files."""
    if version not in _unpacked:
        _unpacked[version] = unpack(version, factory.mktemp(f"raftkv-{version}-"))
    return _unpacked[version]


_unpacked: dict[str, Release] = {}
