"""Distinguishes a file that the disk cannot read from a failed write, and from a transient error.

A bad sector gives EIO, and so does a flipped bit on ZFS or Btrfs. But so does a failed write or sync, and LevelDB's
message does not say which operation has failed. An I/O error therefore counts as damage only if the database needs the
file, and reading the file again fails too.
"""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

from raftkv.storage.leveldb.files import Manifest, log_files, read_manifest

# ext4 and XFS return EBADMSG or EUCLEAN if their own metadata for a file is damaged.
_IO_ERRORS = [code for code, name in errno.errorcode.items() if name in ("EIO", "EBADMSG", "EUCLEAN")]
_READ_BYTES = 1 << 20


def quotes_io_error(message: str) -> bool:
    """Return whether `message` has the text of an error that a bad sector can cause."""
    return any(os.strerror(code) in message for code in _IO_ERRORS)


def is_unreadable(file: Path) -> bool:
    """Read the whole file, and return whether that fails with an I/O error."""
    try:
        with file.open("rb") as opened:
            offset = 0
            while data := os.pread(opened.fileno(), _READ_BYTES, offset):
                offset += len(data)
    except OSError as error:
        return error.errno in _IO_ERRORS
    return False


def names_unreadable_table(database: Path, message: str) -> bool:
    """Return whether LevelDB's error `message` names a table that is in the manifest and still cannot be read.

    A table that LevelDB has failed to write is not in the manifest. The database may be open during this call.
    """
    if not quotes_io_error(message) or not (named := re.search(r"/(\d+\.ldb): ", message)):
        return False
    try:
        manifest = read_manifest(database)
    except OSError:
        # Without the manifest, it is unknown whether the database needs the table, so report no damage for now. The
        # node's next start reads the manifest again.
        return False
    table = database / named[1]
    return manifest is not None and table in _tables(database, manifest) and is_unreadable(table)


def find_unreadable_file(database: Path) -> Path | None:
    """Return a file that the closed database needs and that cannot be read, or None. This may read all its files.

    If the list of those files cannot be read, return the database's directory.
    """
    try:
        if (manifest := read_manifest(database)) is None:
            return None
        logs = [file for file in log_files(database) if int(file.stem) >= manifest.log_number]
    except OSError as error:
        return database if error.errno in _IO_ERRORS else None
    return next(filter(is_unreadable, [database / "LOCK", *logs, *_tables(database, manifest)]), None)


def _tables(database: Path, manifest: Manifest) -> list[Path]:
    return [database / f"{number:06}.ldb" for number in sorted(manifest.table_numbers)]
