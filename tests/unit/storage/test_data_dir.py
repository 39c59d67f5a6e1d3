"""Only the owner has access to a node's files, unless the data directory is open to its group but not to others."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.common.private_files import owner_only_opener, temporary_umask
from raftkv.storage.data_dir import make_private, umask_for


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


def test_a_new_directory_is_private(tmp_path: Path) -> None:
    with temporary_umask(0):
        make_private(tmp_path / "data")
    assert mode(tmp_path / "data") == 0o700


@pytest.mark.parametrize(
    ("given", "mask", "log", "store"),
    [(0o755, 0o077, 0o700, 0o600), (0o700, 0o077, 0o700, 0o600), (0o750, 0o027, 0o750, 0o640)],
)
def test_files_of_older_versions_become_private(tmp_path: Path, given: int, mask: int, log: int, store: int) -> None:
    """In a data directory of mode `given`, the node uses the umask `mask` and applies it to its own files.

    `log` and `store` are the expected modes of the node's folder and file of those names.
    """
    (tmp_path / "log").mkdir()
    (tmp_path / "log").chmod(0o755)
    for name in ("store", "notes"):
        (tmp_path / name).touch()
        (tmp_path / name).chmod(0o644)
    tmp_path.chmod(given)
    make_private(tmp_path)
    assert umask_for(tmp_path) == mask
    assert mode(tmp_path / "log") == log
    assert mode(tmp_path / "store") == store
    # The data directory itself and a user's file keep their modes.
    assert mode(tmp_path) == given
    assert mode(tmp_path / "notes") == 0o644


def test_a_file_becomes_private_even_if_it_exists(tmp_path: Path) -> None:
    (tmp_path / "old").touch()
    (tmp_path / "old").chmod(0o644)
    with temporary_umask(0):
        for name in ("old", "new"):
            with open(tmp_path / name, "ab", opener=owner_only_opener):
                assert mode(tmp_path / name) == 0o600
