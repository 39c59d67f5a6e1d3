"""Damaged and missing files of real nodes. Where a message names a way out, the test takes it.

`Nodes(tmp_path, count)` reserves addresses for nodes whose data directories are `tmp_path/NAME`, and starts none.
`nodes.refusal(name)` starts a node, asserts that it exits with code 1, and returns its log. `ask_raftkv(endpoint, ...)`
runs a command and returns its exit code, stdout and stderr. `flip(file, offset)` flips one bit.
"""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

import raftkv
from tests.support.commands import ask_raftkv, run_raftkv
from tests.support.nodes import Nodes
from tests.unit.storage.stores import flip

pytestmark = pytest.mark.integration


def check_serves(nodes: Nodes, value: str, before: bytes | None) -> None:
    """Assert that the key k has the value `before`, and then write `value` to it."""
    with raftkv.Client(nodes.endpoints, timeout=30) as client:
        found = client.get("k")
        assert (found and found.value) == before
        client.put("k", value)


def test_a_single_node_survives_damage_to_its_identity(tmp_path: Path) -> None:
    """The file `store` identifies the data directory, and `store.spare` is its copy.

    The node repairs one damaged file by itself. If both are damaged, `raftkv recover` saves the data.
    """
    data = tmp_path / "n1"
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1")
        check_serves(nodes, "1", None)
        nodes.stop("n1")
        flip(data / "store", 12)
        nodes.start("n1")
        check_serves(nodes, "2", b"1")
        nodes.wait_logged("n1", "store_repaired")
        nodes.stop("n1")

        for name in ("store", "store.spare"):
            flip(data / name, 12)
        assert "rebuild the cluster with `raftkv recover`" in nodes.refusal("n1")
        run_raftkv("recover", data.rename(tmp_path / "old"), "--data-dir", data, code=0)
        nodes.start("n1")
        check_serves(nodes, "3", b"2")


def test_a_node_without_data_gives_no_backup(tmp_path: Path) -> None:
    """One founder of two has no data until the other starts. It must not overwrite a good backup with an empty one."""
    backup = tmp_path / "backup"
    backup.write_text("last night's")
    save = ("snapshot", "save", backup, "--overwrite")
    with Nodes(tmp_path, 2) as nodes:
        nodes.start("n1")
        nodes.wait_logged("n1", "node_started")
        code, _, error = ask_raftkv(nodes.client["n1"], *save)
        assert code == 1, error
        assert "no data yet; save the backup from another node" in error, error
        assert backup.read_text() == "last night's"
        nodes.start("n2")
        with raftkv.Client([nodes.client["n2"]], timeout=30) as client:
            client.put("k", "v")
        assert ask_raftkv(nodes.client["n2"], *save)[0] == 0
    run_raftkv("snapshot", "status", backup, code=0)


def test_a_link_to_a_disk_that_is_not_mounted(tmp_path: Path) -> None:
    """The data directory is a dangling link. A node, a recovery and a restore each refuse to create its target.

    Each of them works once the operator has created the directory that the message names.
    """
    link, disk, old, backup = (tmp_path / name for name in ("n1", "disk", "old", "backup"))
    link.symlink_to(disk / "raftkv")

    def follow_advice(message: str) -> None:
        advice = re.search(r"is a link to (\S+), which cannot be found; mount its disk; .* create the dir", message)
        assert advice, message
        assert not disk.exists()
        Path(advice[1]).mkdir(parents=True)

    with Nodes(tmp_path, 1) as nodes:
        # The exit code is 1, so that a service manager tries again.
        follow_advice(nodes.refusal("n1"))
        nodes.start("n1")
        check_serves(nodes, "v", None)
        with raftkv.Client(nodes.endpoints, timeout=30) as client:
            client.maintenance.save_snapshot(backup)
        nodes.stop("n1")
        shutil.copytree(link, old)
        members = f"--initial-cluster=n1={nodes.peer['n1']}"
        for command in (("recover", old), ("snapshot", "restore", backup, "--name=n1", members)):
            shutil.rmtree(disk)
            # These commands need no running node, so they get the unused address `nodes.spare` as their endpoint.
            follow_advice(ask_raftkv(nodes.spare, *command, "--data-dir", link)[2])
            assert ask_raftkv(nodes.spare, *command, "--data-dir", link)[0] == 0
            nodes.start("n1")
            check_serves(nodes, "w", b"v")
            nodes.stop("n1")
