"""On macOS, a sync also flushes the drive's cache with F_FULLFSYNC. The tests imitate that system."""

from __future__ import annotations

import errno
import fcntl
import re
import sys
from pathlib import Path

import pytest

import raftkv
from raftkv.common.file_sync import sync_directory


@pytest.mark.parametrize("failure", [None, errno.ENOTSUP, errno.EIO])
def test_macos_flushes_the_drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failure: int | None) -> None:
    """A file system that does not support the flush is tolerated, but an I/O error is raised."""
    commands = []

    def control(_: int, command: int) -> None:
        commands.append(command)
        if failure:
            raise OSError(failure, "refused")

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    if failure == errno.EIO:
        with pytest.raises(OSError, match="refused"):
            sync_directory(tmp_path)
    else:
        sync_directory(tmp_path)
    assert commands == [51]


def test_nothing_syncs_on_its_own() -> None:
    """Only `file_sync.py` calls fsync, because a direct call elsewhere would not flush the drive on macOS."""
    files = Path(raftkv.__file__).parent.rglob("*.py")
    assert [file.name for file in files if re.search(r"os\.f(data)?sync\(", file.read_text())] == ["file_sync.py"]
