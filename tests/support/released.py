"""The code of earlier releases, for tests of their stored data, and of upgrades from the last one.

The old code comes from the repository itself and runs with today's packages, by the same interpreter.
"""

from __future__ import annotations

import dataclasses
import fcntl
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
WITH_ADAPTERS = RELEASED[RELEASED.index("0.4.0") :]


def as_params(versions: list[str]) -> list[Any]:
    """Return the versions as parameters of a test.

    All but the oldest and the newest get the mark `full`, so that a release does not make the gate slower.
    """
    full_only = versions[1:-1]
    return [pytest.param(each, marks=pytest.mark.full if each in full_only else ()) for each in versions]


@dataclasses.dataclass(frozen=True, slots=True)
class Release:
    """The unpacked code of one version."""

    directory: Path

    @property
    def command(self) -> tuple[str, ...]:
        """The command that runs a node of this release. `-P` keeps the current directory's code off the path."""
        return ("env", f"PYTHONPATH={self.directory}", sys.executable, "-P", "-m", "raftkv", "node")

    @property
    def environment(self) -> dict[str, str]:
        """Makes `python -m raftkv` the command of that release, when it is started in `directory`."""
        return {**os.environ, "PYTHONPATH": str(self.directory)}

    def run(self, *arguments: object, python: object = sys.executable) -> str:
        """Run Python with this release as its `raftkv`, and return what it prints."""
        words = [str(python), "-P", *map(str, arguments)]
        variables = environment(PYTHONPATH=str(self.directory))
        # Without cached bytecode, each later process would compile the release again.
        variables.pop("PYTHONDONTWRITEBYTECODE", None)
        done = subprocess.run(words, env=variables, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 0, f"{words}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout


TODAY = Release(ROOT)


def extract(version: str, directory: Path, *paths: str) -> None:
    """Take a version's files out of the repository. The test fails where the clone does not have them."""
    commit = VERSIONS[version]["commit"]
    archive = subprocess.run(
        ["git", "archive", "--format=tar", commit, *paths], cwd=ROOT, capture_output=True, check=False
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


def unpack(version: str, directory: Path) -> Release:
    """Take a version's package out of the repository, and the file that names its entry points."""
    extract(version, directory, "raftkv", "pyproject.toml")
    # The commands of 0.2.0 to 0.4.0 need setproctitle to hide their arguments. They get a stub, because the real
    # package would also rename Celery's processes.
    (directory / "setproctitle.py").write_text("def setproctitle(title): pass\n")
    # The first releases import plyvel, which has no wheel for today's Python. Its fork has the same API.
    (directory / "plyvel.py").write_text("import sys, plyvel_next\nsys.modules[__name__] = plyvel_next\n")
    release = Release(directory)
    # This also compiles a node's modules once. Otherwise each of the first nodes would do it.
    shown = release.run("-c", "import raftkv.server.node; print(raftkv.__file__)")
    assert Path(shown.strip()).is_relative_to(directory), f"another raftkv runs: {shown}"
    return release


def unpack_once(version: str, factory: pytest.TempPathFactory) -> Release:
    """Unpack a version for all tests of this run, which must not change its files."""
    base = factory.getbasetemp()
    # The workers of `-n` share one copy, so that it is compiled only once.
    if base.name.startswith("popen-gw"):
        base = base.parent
    directory, done = base / f"raftkv-{version}", base / f"raftkv-{version}.done"
    with (base / f"raftkv-{version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not done.exists():
            unpack(version, directory)
            done.touch()
    return Release(directory)
