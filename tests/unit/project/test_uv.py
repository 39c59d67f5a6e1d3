"""uv installs raftkv again when the checkout from which it came has changed, and only then."""

from __future__ import annotations

import py_compile
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.tool("uv")]


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of what the wheel is built from, which uv has installed once."""
    checkout = tmp_path / "checkout"
    shutil.copytree(ROOT / "raftkv", checkout / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, checkout)
    # uv always builds a directory that is named on its command line, so the checkout is named in a file.
    (tmp_path / "requirements.txt").write_text("./checkout\n")
    install(tmp_path)
    return checkout


def install(folder: Path) -> str:
    """Install the folder's requirements into its subfolder `site` without a package index, and return uv's report."""
    command = [sys.executable, "-m", "uv", "pip", "install", "--requirements=requirements.txt", "--target=site"]
    command += ["--offline", "--no-deps", "--no-build-isolation", "--cache-dir=cache", f"--python={sys.executable}"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.full
def test_a_change_to_any_kind_of_file_in_the_package_is_installed(checkout: Path, tmp_path: Path) -> None:
    site = tmp_path / "site"
    file_by_suffix = {file.suffix: file.relative_to(site) for file in (site / "raftkv").rglob("*") if file.is_file()}
    assert ".py" in file_by_suffix
    for file in file_by_suffix.values():
        content = (checkout / file).read_bytes() + b"\n"
        (checkout / file).write_bytes(content)
        install(tmp_path)
        assert (site / file).read_bytes() == content, file


def test_a_new_release_is_installed(checkout: Path, tmp_path: Path) -> None:
    (checkout / "raftkv" / "__init__.py").write_text('__version__ = "99.0.0"\n')
    assert "+ raftkv==99.0.0" in install(tmp_path)


def test_bytecode_in_the_checkout_causes_no_new_build(checkout: Path, tmp_path: Path) -> None:
    package = checkout / "raftkv"
    py_compile.compile(str(package / "__init__.py"), str(package / "__pycache__" / "__init__.cpython-311.pyc"))
    assert "+ raftkv" not in install(tmp_path)
