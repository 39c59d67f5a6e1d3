"""The pytest plugin in another project, without configuration."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

PROJECT = """
import pytest

PIDS = {pids!r}

def note(cluster):
    with open(PIDS, "a") as pids:
        pids.writelines(f"{{row.pid}}\\n" for row in cluster.status())

def test_put_and_get(raftkv_cluster, raftkv_client):
    note(raftkv_cluster)
    assert len(raftkv_cluster.names) == 2
    raftkv_client.put("k", "v")
    assert raftkv_client.get("k").text == "v"

def test_keys_are_ones_own(raftkv_client):
    assert raftkv_client.get("k") is None

def test_fresh(raftkv_fresh_cluster, raftkv_cluster):
    note(raftkv_fresh_cluster)
    assert raftkv_fresh_cluster.endpoints != raftkv_cluster.endpoints

@pytest.mark.asyncio
async def test_async(raftkv_async_client):
    await raftkv_async_client.put("k", "v")

def test_that_fails(raftkv_cluster_factory):
    raftkv_cluster_factory(nodes=1).close()  # a closed cluster has no logs for the report
    note(raftkv_cluster_factory(nodes=1))
    raise RuntimeError("on purpose")
"""


def test_fixtures_work_in_a_project_of_its_own_and_leave_nothing(tmp_path: Path) -> None:
    """Four tests of `PROJECT` pass, and one fails on purpose. No node that they have noted is left running."""
    pids = tmp_path / "pids"
    (tmp_path / "test_mine.py").write_text(PROJECT.format(pids=str(pids)))
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            "--raftkv-nodes",
            "2",
            "--rootdir",
            str(tmp_path),
        ],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
        env={name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")},
    )
    assert "4 passed, 1 failed" in done.stdout.replace("1 failed, 4 passed", "4 passed, 1 failed"), (
        done.stdout + done.stderr
    )
    # The report of the failed test shows the nodes' logs.
    assert "raftkv n1 (last" in done.stdout
    noted = [int(line) for line in pids.read_text().split()]
    # The shared and the fresh cluster have two nodes each, and the factory's has one.
    assert len(noted) == 5
    assert not [pid for pid in noted if psutil.pid_exists(pid)]


@pytest.mark.full
# The mark `system` is there because the test downloads that pytest.
@pytest.mark.system
def test_the_plugin_loads_in_pytest_6_2(tmp_path: Path) -> None:
    """Every pytest in a project that depends on raftkv loads the plugin."""
    pip = [sys.executable, "-m", "pip", "install", "-qq", "--no-compile", "--target", tmp_path / "old"]
    subprocess.run([*pip, "pytest==6.2.5", "pluggy==0.13.1"], check=True)
    (tmp_path / "test_old.py").write_text("def test_fixture(raftkv_namespace): assert raftkv_namespace")
    variables = {**os.environ, "PYTHONPATH": "old", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "--assert=plain", "-p", "raftkv.testing.plugin", "test_old.py"]
    assert "pytest-6.2.5" in subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
