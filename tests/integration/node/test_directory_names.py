"""A directory's name may be any bytes that the file system accepts, even if they are not UTF-8.

`Nodes(directory, 1)` runs real nodes whose data directories are `directory/NAME`. `nodes.running` runs one during a
block and yields a client of it. With the flags `OFTEN`, a node compacts its Raft log after every 20 entries.
"""

from __future__ import annotations

import os
import re
import resource
import subprocess
import sys
from pathlib import Path

import pytest

import raftkv
from tests.compat.gateway import b64
from tests.support.commands import environment, run_raftkv
from tests.support.nodes import OFTEN, Nodes, http

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform == "darwin", reason="macOS has no such names")]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A directory whose name is "café" in Latin-1."""
    directory = tmp_path / os.fsdecode(b"caf\xe9")
    directory.mkdir()
    return directory


def test_nodes_keep_their_data_there_and_send_snapshots(directory: Path) -> None:
    with Nodes(directory, 1) as nodes:
        with nodes.running("n1", *OFTEN) as client:
            for number in range(60):
                client.put("count", str(number))
        nodes.start("n1", *OFTEN)
        with nodes.running("n2", "--join", nodes.peer["n1"]) as client:
            nodes.wait_logged("n2", "snapshot_installed")
            assert client.get("count").value == b"59"


def test_a_backup_is_saved_and_restored_there(directory: Path) -> None:
    # In a locale such as en_US.UTF-8, Python's stdout rejects such a name. The variable has the same effect.
    how = {"env": environment() | {"PYTHONIOENCODING": "utf-8:strict"}, "text": False, "code": 0}
    with Nodes(directory, 1) as nodes:
        with nodes.running("n1") as client:
            client.put("greeting", "hello")
            saved = run_raftkv("snapshot", "save", directory / "backup", f"--endpoints={nodes.client['n1']}", **how)
        assert b"caf\xe9/backup" in saved.stdout
        options = ["--name=n1", f"--data-dir={directory / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}"]
        restored = run_raftkv("snapshot", "restore", directory / "backup", "--replace", *options, **how)
        assert b"caf\xe9/n1" in restored.stdout
        with nodes.running("n1") as client:
            assert client.get("greeting").value == b"hello"


def test_a_cluster_is_recovered_from_there(directory: Path) -> None:
    with Nodes(directory, 1) as nodes:
        with nodes.running("n1") as client:
            client.put("greeting", "hello")
        (directory / "n1").rename(directory / "old")
        options = ["--name=n1", f"--data-dir={directory / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}"]
        report = run_raftkv("recover", directory / "old", *options, text=False, code=0).stdout
        # The command that starts the node is quoted so that it can be copied from a terminal.
        assert b"caf\\xe9/n1'" in report
        with nodes.running("n1") as client:
            assert client.get("greeting").value == b"hello"


def test_a_temporary_cluster_runs_there(directory: Path) -> None:
    program = """
import raftkv
from raftkv.local import LocalCluster
with LocalCluster(1) as cluster, raftkv.Client(cluster.endpoints, timeout=30) as client:
    client.put("greeting", "hello")
    print(client.get("greeting").text, ascii(cluster.directory.parent.name))
"""
    variables = environment(TMPDIR=str(directory))
    done = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True, check=False)
    assert done.stdout == "hello 'caf\\udce9'\n", done.stderr


def test_a_node_whose_disk_fails_there_says_why_it_stops(directory: Path) -> None:
    """A write exceeds a limit on the size of files. The node exits with 70, and names the path in escaped form."""
    with Nodes(directory, 1) as nodes:
        nodes.start("n1")
        with raftkv.Client(nodes.endpoints, timeout=30) as client:
            client.put("small", "fits")
        resource.prlimit(nodes.processes["n1"].pid, resource.RLIMIT_FSIZE, (100_000, 100_000))
        http(nodes.client["n1"], "/v3/kv/put", {"key": b64("large"), "value": b64("x" * 200_000)})
        assert nodes.processes["n1"].wait(60) == 70
        assert re.search(r"raftkv: fatal: storage failed: .*caf\\udce9/n1/log: .*File too large", nodes.log("n1"))
