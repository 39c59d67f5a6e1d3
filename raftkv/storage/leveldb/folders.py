"""Copies, moves and removes closed databases. A database's folder may hold the user's files too, and those stay."""

from __future__ import annotations

import errno
import os
import re
import secrets
import shutil
from collections.abc import Collection
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.common.node_files import DATABASE
from raftkv.common.own_files import entries, own_file_opener, remove_if_empty, remove_own_files
from raftkv.storage.leveldb.bad_sectors import is_unreadable
from raftkv.storage.leveldb.files import empty_manifest, link_or_copy

DIAGNOSTIC_FILES = ("LOCK", "LOG", "LOG.old")
"""The files of a database that hold no data."""
# The manifest that `remove_database` writes. An interrupted creation of a database leaves a manifest of the same name,
# so this file is not taken as a sign of lost data.
_LAST_MANIFEST = "MANIFEST-000002"


def database_files(path: Path) -> list[Path]:
    """Return LevelDB's files in a folder. CURRENT comes last, because it makes the folder a database."""
    return sorted(entries(path, DATABASE).files, key=lambda file: file.name == "CURRENT")


def copy_database(source: Path, target: Path, *, without: Collection[str] = (), must_link: bool = False) -> None:
    """Copy a database into the existing folder `target`. Its tables never change, so they are hard-linked.

    If hard links are impossible, the tables are copied instead. With `must_link`, `OSError` is raised in that case.
    """
    copy_table = os.link if must_link else link_or_copy
    for file in database_files(source):
        if file.name not in without:
            copy = copy_table if file.suffix in (".ldb", ".sst") else shutil.copyfile
            copy(file, target / file.name)


def move_database(source: Path, target: Path) -> None:
    """Move a database, or the rest of one whose move was interrupted. The caller syncs both parent directories.

    If the folder holds only LevelDB's files, it is renamed. Otherwise the folder stays, and the files are moved one by
    one. But if the folder is a link to another disk, and the target's disk has too little free space for the files, the
    link is moved instead.
    """
    if source.is_symlink() and (target.is_symlink() or not (target.exists() or _has_room(source, target.parent))):
        move_link(source, target)
    elif not (source.is_symlink() or source.is_mount() or target.exists() or entries(source, DATABASE).foreign):
        source.rename(target)
    elif files := database_files(source):
        target.mkdir(mode=0o700, exist_ok=True)
        sync_directory(target.parent)
        for file in files:
            _move_file(file, target / file.name)
        sync_directory(target)
        sync_directory(source)
    remove_if_empty(source)


def _has_room(database: Path, destination: Path) -> bool:
    """Return whether `destination` is on the database's file system, or has twice the database's size free."""
    size_bytes = sum(file.stat().st_size for file in database_files(database))
    return database.stat().st_dev == destination.stat().st_dev or shutil.disk_usage(destination).free > 2 * size_bytes


def move_link(source: Path, target: Path) -> None:
    """Move a symbolic link into another folder. The new link is absolute, because a relative link would break."""
    if not target.is_symlink():
        target.symlink_to(source.resolve())
        sync_directory(target.parent)
    source.unlink()


def _move_file(source: Path, target: Path) -> None:
    try:
        source.rename(target)
    except OSError as error:
        # EXDEV means that the source folder is on another disk.
        if error.errno != errno.EXDEV:
            raise
        # An unreadable file cannot be copied, so it stays in its folder, under a name that LevelDB ignores.
        if is_unreadable(source):
            source.rename(source.with_name(f"unreadable-{secrets.token_hex(3)}-{source.name}"))
        else:
            _write_durably(target, source.read_bytes())
            source.unlink()


def remove_database(path: Path) -> None:
    """Remove a database so that an interruption leaves the whole database, an empty one, or none, but no damage.

    The database first gets a manifest that needs no other file. The other files can then be deleted in any order.
    """
    if files := database_files(path):
        numbers = [int(number) for file in files for number in re.findall("[0-9]+", file.name)]
        unfinished = path / "000002.dbtmp"
        manifest = empty_manifest(log_number=max([2, *numbers]) + 1)
        _write_durably(path / _LAST_MANIFEST, manifest, unfinished)
        _write_durably(path / "CURRENT", f"{_LAST_MANIFEST}\n".encode(), unfinished)
        for file in database_files(path):
            if file.name not in (_LAST_MANIFEST, "CURRENT"):
                file.unlink()
        sync_directory(path)
        (path / "CURRENT").unlink()
        sync_directory(path)
        remove_own_files(path, DATABASE)
    remove_if_empty(path)


def _write_durably(path: Path, data: bytes, unfinished: Path | None = None) -> None:
    """Write a file, and sync it and its directory. If the temporary path `unfinished` is given, the write is atomic."""
    with open(unfinished or path, "wb", opener=own_file_opener) as file:
        file.write(data)
        file.flush()
        sync_descriptor(file.fileno())
    if unfinished:
        unfinished.replace(path)
    sync_directory(path.parent)
