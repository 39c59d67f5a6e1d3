"""The *ballast*: a file that only takes up space, so that a node can start again on a full disk.

LevelDB cannot open a database without writing to it. A node that finds its disk full therefore deletes the ballast,
which frees enough space to open both databases, delete keys and defragment. The node creates the file again once there
is enough free space.

On a copy-on-write file system that keeps snapshots, deleting the ballast may free nothing.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import sys
from pathlib import Path

from raftkv.common.node_files import (
    BALLAST_BYTES_MAX,
    BALLAST_DISK_SHARE,
    BALLAST_STEP_BYTES,
    INCOMING,
    SCRATCH,
    SNAPSHOTS,
)
from raftkv.common.own_files import own_file_opener, remove_own_file, remove_own_files
from raftkv.storage.data_dir import BALLAST_NAME
from raftkv.storage.leveldb.engine import has_database, is_locked


def wanted_bytes(database_bytes: int, disk_bytes: int) -> int:
    """Return the size that the ballast should have.

    The size follows `database_bytes`, because opening or rewriting a database needs at most that much extra space.
    """
    steps = (database_bytes + BALLAST_STEP_BYTES // 4) // BALLAST_STEP_BYTES + 1
    return min(steps * BALLAST_STEP_BYTES, BALLAST_BYTES_MAX, disk_bytes // BALLAST_DISK_SHARE)


def size_bytes(data_dir: Path) -> int:
    """Return the size of the ballast, or 0 if there is none."""
    try:
        status = (data_dir / BALLAST_NAME).lstat()
    except FileNotFoundError:
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else 0


def remove(data_dir: Path) -> None:
    """Delete the ballast, if there is one."""
    remove_own_file(data_dir / BALLAST_NAME)


def resize(data_dir: Path, size: int) -> None:
    """Grow or shrink the ballast to `size` bytes of allocated blocks. Raise `OSError` if the disk is too full."""
    with open(data_dir / BALLAST_NAME, "ab", buffering=0, opener=own_file_opener) as file:
        if file.tell() >= size:
            file.truncate(size)
            return
        if sys.platform == "linux":
            # Not every file system supports `posix_fallocate`.
            with contextlib.suppress(OSError):
                os.posix_fallocate(file.fileno(), 0, size)
        while (missing := size - file.seek(0, os.SEEK_END)) > 0:
            # The bytes are random, because a compressing file system would store zeros in almost no space.
            file.write(os.urandom(min(missing, 1 << 20)))


def release_for(data_dir: Path, missing_bytes: int) -> bool:
    """Delete the ballast if `missing_bytes` is positive and the ballast has at least that size. Return True if so."""
    with contextlib.suppress(OSError):
        if 0 < missing_bytes <= size_bytes(data_dir):
            (data_dir / BALLAST_NAME).unlink()
            return True
    return False


def make_room_to_start(data_dir: Path) -> bool:
    """Free disk space before the node starts, and return whether the ballast was deleted.

    This deletes the temporary copies that a crash has left. If less space is then free than the ballast takes, it also
    deletes the ballast and any partly received snapshot.
    """
    # Errors are ignored here, because the node reports them when it opens the data directory.
    with contextlib.suppress(OSError):
        if not has_database(data_dir / "log") or is_locked(data_dir / "log"):
            return False
        remove_own_files(data_dir, SCRATCH)
        remove_own_files(data_dir / "snapshots", SNAPSHOTS)
        if shutil.disk_usage(data_dir).free < size_bytes(data_dir):
            remove(data_dir)
            remove_own_files(data_dir / "incoming", INCOMING)
            return True
    return False
