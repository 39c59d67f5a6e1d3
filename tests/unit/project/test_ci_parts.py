"""The parts of `.ci/run --full` add up to the whole. The programs that it calls only record their arguments here."""

import os
import re
import shutil
import subprocess
import sys

import pytest
import yaml

from tests.support import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script is written for Debian's bash")

PARTS = re.search(r"(?m)^all_parts=\((.*)\)", (ROOT / ".ci/run").read_text())[1].split()
PROGRAMS = ".ci/install .ci/platforms .ci/versions .venv/bin/python scripts/docs scripts/package scripts/test"


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a copy of `.ci/run` among stubs. The stub that is named `failing` exits with 1."""
    checkout = tmp_path / "checkout"
    for name in PROGRAMS.split():
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        (checkout / name).write_text(f'#!/bin/sh\necho "ran {name} $*"\n[ "$FAILING" != {name} ]\n')
        (checkout / name).chmod(0o755)
    (checkout / "scripts/environment").write_text(
        (ROOT / "scripts/environment").read_text() + "make_environment() { :; }\n"
    )
    script = shutil.copy(ROOT / ".ci/run", checkout / ".ci")

    def run(*arguments, failing=""):
        variables = {**os.environ, "FAILING": failing}
        return subprocess.run(["bash", script, *arguments], env=variables, capture_output=True, text=True)

    return run


def steps(done):
    """Return the command line of each stub that has run, except for the installation."""
    return re.findall(r"(?m)^ran (?!\.ci/install)(.*)", done.stdout)


def test_without_a_name_all_parts_run(run):
    whole = run("--full")
    parts = [steps(run("--full", part)) for part in PARTS]
    assert whole.returncode == 0
    assert all(parts)
    assert steps(whole) == [step for part in parts for step in part]


def test_what_the_first_part_leaves_out_is_in_exactly_one_other(run):
    first, *others = steps(run("--full"))
    paths = [path for step in others if " -m pytest " in step for path in re.findall(r"tests/\S+", step)]
    assert paths
    assert sorted(paths) == sorted(set(re.findall(r"--ignore=(\S+)", first)))
    assert all((ROOT / path).exists() for path in paths)


def test_a_failure_is_reported_and_later_parts_still_run(run):
    done = run("--full", "manual", "sdk", failing="scripts/docs")
    assert done.returncode == 1
    assert re.findall(r"(?m)^== (\w+ \w+) in ", done.stdout) == ["manual FAILED", "sdk passed"]


def test_the_gate_fails_if_the_tests_fail(run):
    assert run().returncode == 0
    assert run(failing="scripts/test").returncode == 1


def test_the_script_names_no_file_outside_the_checkout():
    """Otherwise the gate could check more for one contributor than for another."""
    assert "../" not in (ROOT / ".ci/run").read_text()


@pytest.mark.parametrize("arguments", [["--full", "sdk", "sock"], ["--full", ""], ["sdk"]])
def test_a_wrong_name_is_refused_before_any_work(run, arguments):
    done = run(*arguments)
    assert done.returncode == 1
    assert done.stdout == ""
    assert " ".join(PARTS) in done.stderr


def test_the_nightly_workflow_and_the_manual_have_every_part():
    nightly = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())
    assert nightly["jobs"]["full"]["strategy"]["matrix"]["part"] == PARTS
    table = (ROOT / "docs/internals/contributing.md").read_text().partition("| Part |")[2].partition("\n\n")[0]
    assert re.findall(r"(?m)^\| `(\w+)`", table) == PARTS
