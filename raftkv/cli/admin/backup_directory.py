"""A directory of backups that are named after their time, for `snapshot save --keep`."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from raftkv.cli.printing.output import format_size
from raftkv.client.for_cli import NewFile, SnapshotCheck
from raftkv.common import journal
from raftkv.common.own_files import is_plain_file

FREE_BYTES: Final = 1 << 30
"""By default, backups leave this many bytes free, or a third of the disk if that is less.

A node whose disk has less free space reports the condition `disk_low`.
"""
# The longest wait for the file system to free the space of a deleted backup. btrfs frees the space within 30 s, and ZFS
# within 5 s.
_FREEING_S: Final = 40
_NAME: Final = re.compile(r"\d{8}T\d{6}Z\.backup", re.ASCII)


class BackupDirectory:
    """Manages a directory of backups whose names are timestamps, and deletes the old ones.

    Links, and files whose names are not those of backups, are never touched.
    """

    def __init__(self, path: Path, free_bytes_min: int | None) -> None:
        self._path = path
        self._free_bytes_min = free_bytes_min or min(FREE_BYTES, shutil.disk_usage(path).total // 3)
        self._last_good: Path | None = None
        self.new_file = path / _name_for_now()
        """Where to save the next backup."""

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Lock the directory against other `snapshot save` runs, and delete the partial files of interrupted runs."""
        with contextlib.ExitStack() as stack:
            try:
                self._lock(stack)
            except BlockingIOError, FileExistsError:
                raise click.ClickException(f"{self._path}: another backup is being saved there") from None
            for path in self._path.glob("*.part"):
                if _NAME.fullmatch(path.stem) and is_plain_file(path):
                    path.unlink()
            yield

    def _lock(self, stack: contextlib.ExitStack) -> None:
        if sys.platform == "win32":
            # Windows cannot lock a directory. An unfinished `NewFile` serves as the lock, because it can have only one
            # writer.
            stack.callback(NewFile(self._path / ".raftkv-lock", replace=True).discard)
        else:
            import fcntl

            descriptor = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
            stack.callback(os.close, descriptor)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise
            except OSError:
                # NFS cannot lock a directory, so continue without the lock.
                pass

    def make_room(self, size_bytes: int) -> None:
        """Delete the oldest backups until another `size_bytes` fit on the disk. Never delete the newest intact backup.

        Raises:
            click.ClickException: deleting backups could not free enough space, so none is deleted. Or the backups that
                were deleted have not freed their space, so no more are deleted.
        """
        usage = shutil.disk_usage(self._path)
        # ramfs and some FUSE file systems report no sizes, so their free space cannot be checked.
        if not usage.total:
            return
        free_bytes = usage.free
        if (missing_bytes := size_bytes + self._free_bytes_min - free_bytes) <= 0:
            return
        backups = self._backups()
        self._last_good = self._last_good or next(filter(_is_intact, reversed(backups)), None)
        sizes = {path: path.stat().st_size for path in backups if path != self._last_good}
        if sum(sizes.values()) < missing_bytes:
            raise click.ClickException(
                f"{self._path}: the backup needs {size_bytes} more bytes, and {self._free_bytes_min} must stay free "
                f"(--min-free), but {free_bytes} are free; free "
                f"{format_size(missing_bytes - sum(sizes.values()))} or use a larger disk. Nothing was saved"
            )
        deleted_bytes = 0
        for path, file_bytes in sizes.items():
            path.unlink()
            text = f"Warning: deleted {path} early, because the disk has no room for as many backups as --keep says."
            click.echo(journal.prefix(2, "warning") + text, err=True)
            if (deleted_bytes := deleted_bytes + file_bytes) >= missing_bytes:
                break
        # Wait for only half of the deleted bytes to become free, because other programs may write to the disk
        # meanwhile.
        self._wait_for_space(free_bytes + deleted_bytes // 2)

    def keep(self, count: int) -> None:
        """Once `new_file` is complete, delete all but the newest `count` backups."""
        others = [path for path in self._backups() if path != self.new_file]
        for path in others[: max(0, len(others) - (count - 1))]:
            path.unlink()

    def _wait_for_space(self, free_bytes: int) -> None:
        """Wait until the disk has `free_bytes` free, and raise ClickException if that takes longer than `_FREEING_S`.

        Some file systems free space with a delay. Without this wait, `make_room` would find the same shortage for each
        further chunk of the new backup, and would delete more backups.
        """
        deadline = time.monotonic() + _FREEING_S
        while shutil.disk_usage(self._path).free < free_bytes:
            if time.monotonic() >= deadline:
                raise click.ClickException(
                    f"{self._path}: deleting old backups has not freed their space; look for hard links to them, "
                    "snapshots of the file system, or a program that fills the disk. Nothing was saved"
                )
            time.sleep(0.1)

    def _backups(self) -> list[Path]:
        """Return the backups, oldest first. A backup that a wrong clock has dated in the future comes first."""
        now = _name_for_now()
        paths = (path for path in self._path.iterdir() if _NAME.fullmatch(path.name) and is_plain_file(path))
        return sorted(paths, key=lambda path: (path.name <= now, path.name))


def _name_for_now() -> str:
    return f"{datetime.now(UTC):%Y%m%dT%H%M%SZ}.backup"


def _is_intact(path: Path) -> bool:
    check = SnapshotCheck()
    with path.open("rb") as file:
        while block := file.read(1 << 20):
            check.add(block)
    return not check.fault()
