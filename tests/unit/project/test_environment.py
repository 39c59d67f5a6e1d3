"""How scripts/demo and scripts/test choose an interpreter, and what they say if wheels are missing.

The tests call the shell functions of scripts/environment, mostly with fake interpreters. `find_pythons` lists the
usable interpreters, best first. `make_environment` makes a virtual environment, and keeps it as long as the interpreter
and pyproject.toml stay the same. The variable PYTHON names an interpreter explicitly.
"""

import os
import re
import runpy
import shutil
import subprocess
import sys
import venv

import pytest

from tests.support import ROOT
from tests.support.planted import Planted

# Answers what scripts/environment asks: the version, the rank, the stamp, the base interpreter, and for an environment.
FAKE_PYTHON = """#!/bin/sh
case $1 in
-V) echo {name} ;;
-S) echo 0 {name} ;;
-) echo {name} "$(cat pyproject.toml)" ;;
-c) echo "{path}" ;;
-m) mkdir -p "$3/bin" && ln -s "{path}" "$3/bin/python" ;;
esac
"""


def chosen_among(folder, **versions):
    """Put interpreters that claim these versions on an otherwise empty PATH, and return the order of the choice."""
    for tool in ("sort", "grep", "awk"):
        (folder / tool).symlink_to(shutil.which(tool))
    for name, (minor, flags) in versions.items():
        claim = f"sys.version_info, sys.version, sys.abiflags = (3, {minor}), '3.{minor}{flags}', '{flags}'"
        path = folder / name.replace("_", ".")
        path.write_text(f'#!/bin/sh\nexec "{sys.executable}" -S -c "import sys; {claim}; exec(sys.argv[1])" "$3"\n')
        path.chmod(0o755)
    command = [shutil.which("bash"), "-c", ". scripts/environment; find_pythons"]
    return subprocess.run(command, cwd=ROOT, env={"PATH": str(folder)}, capture_output=True, text=True).stdout.split()


@pytest.mark.parametrize(
    ("versions", "expected"),
    [
        ({"python3": (15, ""), "python3_15": (15, ""), "python3_14": (14, "")}, ["python3.14", "python3"]),
        ({"python3": (11, ""), "python3_15": (15, ""), "python3_16": (16, "")}, ["python3.16", "python3.15"]),
        ({"python3": (15, ""), "python3_16": (16, "")}, ["python3", "python3.16"]),
        ({"python3": (14, "t"), "python3_16": (16, "")}, ["python3.16", "python3"]),
        ({"python3": (13, "")}, []),
    ],
)
def test_an_interpreter_for_which_wheels_suffice_comes_first(tmp_path, versions, expected):
    """`versions` maps a program to its minor version and ABI flags, where "t" is a free-threaded build.

    Version 3.14 comes first, then later ones, and then free-threaded ones. Older ones are left out. Within a
    rank, `python3` precedes the newest. Two names for the same interpreter count once.
    """
    assert chosen_among(tmp_path, **versions) == expected


def test_an_environment_keeps_only_an_interpreter_that_was_named(tmp_path):
    """An environment follows the interpreter on PATH, unless PYTHON has once named one that still exists.

    If a later run went back to the one on PATH, each of the two would make .venv anew after the other.
    """

    def made_with(on_path, named=""):
        """Make the environment. Return the interpreter with which it was made anew, or [] if it was kept."""
        command = ["bash", "-c", '. "$0"; make_environment .venv ""', ROOT / "scripts/environment"]
        variables = {"PATH": f"{tmp_path / on_path}:{os.defpath}", "PYTHON": named and f"{tmp_path}/{named}/python3"}
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=True)
        return re.findall(r"making .venv with (\w+)", done.stderr)

    for name in ("a", "b"):
        path = tmp_path / name / "python3"
        path.parent.mkdir()
        path.write_text(FAKE_PYTHON.format(name=name, path=path))
        path.chmod(0o755)
    (tmp_path / "pyproject.toml").write_text("old")
    assert made_with("a") == ["a"]
    assert made_with("a") == []
    assert made_with("b") == ["b"]

    # A named interpreter wins over PATH, also in later runs that do not name it.
    assert made_with("b", named="a") == ["a"]
    assert made_with("b") == []

    # It is also used when a change of pyproject.toml requires a new environment, until another one is named.
    (tmp_path / "pyproject.toml").write_text("new")
    assert made_with("b") == ["a"]
    assert made_with("b") == []
    assert made_with("a", named="b") == ["b"]

    # If the named interpreter is gone, PATH applies again.
    (tmp_path / "b/python3").unlink()
    assert made_with("a") == ["a"]

    # The same holds if the named interpreter has become too old for raftkv.
    (tmp_path / "b/python3").write_text(FAKE_PYTHON.format(name="b", path=tmp_path / "b/python3"))
    (tmp_path / "b/python3").chmod(0o755)
    assert made_with("a", named="b") == ["b"]
    (tmp_path / "b/python3").write_text("#!/bin/sh\nexit 1\n")
    assert made_with("a") == ["a"]


@pytest.mark.parametrize("mark", ["", "raftkv-made", "raftkv-stamp", "install.log"])
def test_only_an_environment_that_the_scripts_have_made_is_emptied(tmp_path, mark):
    """`mark` is a file by which the scripts recognize their own .venv. Without one, the user's files stay unchanged."""
    planted = Planted(tmp_path, ".venv/pyvenv.cfg", ".venv/lib/mine.py", f".venv/{mark or 'notes'}")
    command = ["bash", "-c", '. "$0"; empty_own_folder .venv', ROOT / "scripts/environment"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    if mark:
        assert done.returncode == 0
        assert [path.name for path in (tmp_path / ".venv").iterdir()] == ["raftkv-made"]
    else:
        assert done.returncode == 1
        assert ".venv was not made by" in done.stderr
        planted.assert_alone()


def test_only_the_tools_without_a_wheel_are_left_out(monkeypatch):
    """With a fake pip, "absent" has no wheel at all, and "only-older" has none in its pinned version (`-c`)."""

    def pip_install(*words):
        if is_possible := "absent" not in words and not {"-c", "only-older"} <= set(words):
            installed.update(words)
        return is_possible

    monkeypatch.chdir(ROOT)
    install_each = runpy.run_path("scripts/install.py")["install_each"]
    installed = set()
    monkeypatch.setitem(install_each.__globals__, "pip_install", pip_install)
    assert install_each(["a", "absent", "b", "only-older", "c"], []) == ["absent"]
    assert {"a", "b", "only-older", "c"} <= installed


@pytest.mark.slow
def test_missing_wheels_are_named_without_the_output_of_pip(tmp_path):
    # The environment is outdated and activated, so its own interpreter has to replace it.
    venv.create(tmp_path / "venv", symlinks=True)
    (tmp_path / "venv/raftkv-stamp").write_text("outdated")
    shutil.copytree(ROOT / "scripts", tmp_path / "scripts")
    shutil.copytree(ROOT / "constraints", tmp_path / "constraints")
    (tmp_path / "pyproject.toml").write_text('[project]\nname = "raftkv"\ndependencies = ["grpcio", "protobuf"]')
    no_index = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(tmp_path), "PYTHON": str(tmp_path / "venv/bin/python")}
    command = ["bash", "-c", '. scripts/environment; make_environment "$0" ""', tmp_path / "venv"]
    done = subprocess.run(command, cwd=tmp_path, env=os.environ | no_index, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stdout == ""
    _making, cause, _advice = done.stderr.splitlines()
    assert "has no wheel of grpcio, protobuf" in cause
