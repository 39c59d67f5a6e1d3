"""What `pip install '.[server]'` gives a user, without a package index."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import tomllib
import venv
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

from tests.support import ROOT


def install_wheel(folder: Path) -> None:
    """Make a virtual environment with this checkout's wheel and its dependencies, and nothing else."""
    venv.create(folder, symlinks=True)
    site = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    _link([*project["dependencies"], *project["optional-dependencies"]["server"]], site)
    _run("hatchling", "build", "--target", "wheel", "--directory", str(folder))
    (wheel,) = folder.glob("*.whl")
    _run("pip", "--python", str(folder), "install", "--no-index", f"{wheel}[server]")


def _link(requirements: list[str], site: Path, extras: frozenset[str] = frozenset()) -> None:
    """Link these distributions, and those that they require, from the environment of the tests into `site`."""
    for requirement in map(Requirement, requirements):
        if requirement.marker and not any(requirement.marker.evaluate({"extra": each}) for each in {"", *extras}):
            continue
        distribution = metadata.distribution(requirement.name)
        for name in {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}:
            if not (site / name).exists():
                (site / name).symlink_to(distribution.locate_file(name))
        _link(distribution.requires or [], site, frozenset(requirement.extras))


def _run(*module_and_arguments: str) -> None:
    # With -I, pip does not take a checkout on PYTHONPATH for an installation.
    done = subprocess.run([sys.executable, "-Im", *module_and_arguments], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
