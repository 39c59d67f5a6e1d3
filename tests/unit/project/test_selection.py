"""No test is left out in silence.

Tests that need a program such as etcd are deselected unless RAFTKV_TEST_SYSTEM=1 promises that it is installed.
pytest's summary then counts them, for the gate and for the full run. The tests here collect three sample files: aetcd's
tests need no program when they run on raftkv, etcdctl's always need one, and Vault's are only in the full run.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.support import ROOT

FILES = [f"tests/compat/test_{name}.py" for name in ("aetcd", "etcdctl_kv", "vault")]


def collect(*arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != "RAFTKV_TEST_SYSTEM"}
    return subprocess.run(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", "-p", "no:cacheprovider", *arguments, *FILES],
        cwd=ROOT,
        env={**environment, **variables},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.slow
def test_one_line_counts_what_was_left_out_of_each_level() -> None:
    done = collect(PATH="/nonexistent")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "test_etcdctl_kv.py::" not in done.stdout
    assert "test_aetcd.py::test_get_and_put[raftkv]" in done.stdout
    ((gate, full),) = re.findall(
        r"(?m)^deselected: (\d+) tests of .ci/run, and (\d+) tests of .ci/run --full ", done.stdout
    )
    assert f"({int(gate) + int(full)} deselected)" in done.stdout
    # The tests of aetcd and of etcdctl run on raftkv in the gate, and on two versions of etcd in the full run. Vault's
    # one test runs on all three servers in the full run.
    tests_on_raftkv = int(gate) + done.stdout.count("[raftkv")
    assert int(full) == 2 * tests_on_raftkv + 3


@pytest.mark.slow
def test_a_promised_program_that_is_missing_is_an_error() -> None:
    done = collect(PATH="/nonexistent", RAFTKV_TEST_SYSTEM="1")
    # This is pytest's exit code for a usage error.
    assert done.returncode == 4
    assert "not on PATH: etcd, etcdctl" in done.stderr
