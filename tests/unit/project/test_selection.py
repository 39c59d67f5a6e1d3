"""No test is left out in silence."""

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
    assert int(full) == 2 * (int(gate) + done.stdout.count("[raftkv")) + 3, "each test on two etcds, and Vault on all"


@pytest.mark.slow
def test_a_promised_program_that_is_missing_is_an_error() -> None:
    done = collect(PATH="/nonexistent", RAFTKV_TEST_SYSTEM="1")
    assert done.returncode == 4
    assert "not on PATH: etcd, etcdctl" in done.stderr
