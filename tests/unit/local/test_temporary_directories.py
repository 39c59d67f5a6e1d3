"""What the start of a temporary cluster removes, and what it must leave alone.

A temporary cluster lives in `raftkv-<supervisor's pid>-<8 random characters>`, which has a file cluster.lock. A start
removes such directories whose supervisor no longer exists. No process has the pid 999999999.
"""

from __future__ import annotations

import errno
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from raftkv.local import supervisor
from raftkv.local.layout import Layout


def test_only_directories_of_killed_supervisors_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    left_behind = tmp_path / f"raftkv-{ended.pid}-abcd_123"
    kept = [
        tmp_path / f"raftkv-{os.getpid()}-abcd_123",  # of a process that runs
        tmp_path / f"raftkv-{ended.pid}-12-21",  # such as raftkv-2026-12-21
        tmp_path / "raftkv-20261221120000-abcd_123",  # too long for a pid
        tmp_path / f"raftkv-{ended.pid}-mybackup" / "data",  # not a cluster's directory
    ]
    for directory in (left_behind, *kept):
        directory.mkdir(parents=True)
        (directory / "cluster.lock").touch()
    supervisor._remove_temporary_directories()
    assert not left_behind.exists()
    assert all(directory.exists() for directory in kept)


def test_the_private_directory_of_another_user_is_passed_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    foreign = tmp_path / "raftkv-999999999-abcd_123"
    stat = os.stat
    foreign.mkdir()

    # File modes do not stop root, who may run this test.
    def refuse_inside(path, **options):
        if Path(path).parent == foreign:
            raise PermissionError(errno.EACCES, "Permission denied")
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path))
        patch.setattr(os, "stat", refuse_inside)
        supervisor._remove_temporary_directories()
    assert foreign.exists()


def test_a_users_cluster_whose_name_only_looks_temporary_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both names fit the pattern. Only the directory whose state file names that pid as its supervisor is removed."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    chosen = tmp_path / "raftkv-999999999-mybackup"
    killed = tmp_path / "raftkv-999999999-abcd_123"
    for directory, record in ((chosen, None), (killed, {"pid": 999999999})):
        directory.mkdir()
        (directory / "cluster.lock").touch()
        Layout(directory, "127.0.0.1", ()).save(record)
    supervisor._remove_temporary_directories()
    assert list(tmp_path.iterdir()) == [chosen]
