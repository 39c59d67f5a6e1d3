"""The workflows are valid, and do nothing that cannot be repeated in a checkout."""

import os
import subprocess

import pytest
import yaml

from tests.compat.installed import installed
from tests.support import ROOT

WORKFLOWS = sorted((ROOT / ".github" / "workflows").iterdir())
WITHOUT_BASH = {"python -m pip install -c constraints/pinned.txt .", "python tests/platforms/windows.py"}


def test_workflows_run_only_our_scripts():
    jobs = [job for path in WORKFLOWS for job in yaml.safe_load(path.read_text())["jobs"].values()]
    commands = {step["run"] for job in jobs for step in job["steps"] if "run" in step}
    # A user of a Python without a LevelDB wheel would run this command too.
    commands.remove("brew install leveldb")
    assert commands >= WITHOUT_BASH
    commands -= WITHOUT_BASH
    assert commands == {
        ".ci/emulated",
        ".ci/run",
        ".ci/run --full",
        ".ci/run --full ${{ matrix.part }}",
        ".ci/guest",
        ".ci/versions 3.14:uncapped",
        "scripts/demo",
        "scripts/package",
        'scripts/test -m "smoke or not (integration or system or full)"',
        'scripts/test --stall -m "smoke or not (integration or system or full)"',
    }
    assert all(os.access(ROOT / command.split()[0], os.X_OK) for command in commands)


@pytest.mark.full
@pytest.mark.system
def test_actionlint():
    subprocess.run([installed("servers") / "bin" / "actionlint", *WORKFLOWS], cwd=ROOT, check=True)
