"""`snapshot save --keep` makes room on file systems whose free space does not follow what is deleted.

The files are real, and the disk's report of its size is faked. A new backup must leave `FREE_BYTES` free, so on a disk
with exactly that much free space, one old backup of the same size has to go.
"""

import shutil
from types import SimpleNamespace

import click
import pytest

from raftkv.cli.admin import backup_directory
from raftkv.cli.admin.backup_directory import FREE_BYTES, BackupDirectory
from tests.unit.storage.backups import small_backup


@pytest.fixture
def backups(tmp_path):
    """Nine intact backups of equal size, oldest first."""
    content = small_backup(tmp_path / "backup").read_bytes()
    paths = [tmp_path / f"2001010{day}T000000Z.backup" for day in range(1, 10)]
    for path in paths:
        path.write_bytes(content)
    return paths


def save(monkeypatch, backups, *, total, free):
    """Make room for a backup of the same size in 20 chunks, while the disk reports the values of `free` in turn."""
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=free.pop(0) if free[1:] else free[0])
    )
    directory = BackupDirectory(backups[0].parent, None)
    size = backups[0].stat().st_size
    for chunk in range(20):
        directory.make_room(size - chunk * size // 20)


def existing(paths):
    return [path for path in paths if path.exists()]


def test_a_file_system_that_reports_no_size_is_not_full(monkeypatch, backups):
    save(monkeypatch, backups, total=0, free=[0])
    assert existing(backups) == backups


def test_space_that_is_freed_late_costs_no_further_backups(monkeypatch, backups):
    """The disk shows the space of the deleted backup only in its sixth report. Only the oldest backup is deleted."""
    save(monkeypatch, backups, total=1 << 40, free=[*[FREE_BYTES] * 5, FREE_BYTES + backups[0].stat().st_size])
    assert existing(backups) == backups[1:]


def test_deleting_stops_if_it_frees_nothing(monkeypatch, backups):
    """The disk never shows more space. The save fails after deleting one backup, and keeps the other eight."""
    # `_FREEING_S` is how long the command waits for the space of a deleted backup.
    monkeypatch.setattr(backup_directory, "_FREEING_S", 0)
    with pytest.raises(click.ClickException, match="has not freed their space"):
        save(monkeypatch, backups, total=1 << 40, free=[FREE_BYTES])
    assert existing(backups) == backups[1:]
