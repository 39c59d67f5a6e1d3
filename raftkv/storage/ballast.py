"""The *ballast*: a file that only takes up space, so that a node can start again on a full disk.

LevelDB cannot open a database without writing to it. A node that finds its disk full therefore deletes the ballast,
which leaves room to open both databases, delete keys and defragment. It creates the file again once there is room.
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
    """Return the right size of the ballast. Opening or rewriting a database takes at most its own size again."""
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
    """Give the ballast this size, in allocated blocks. Raises `OSError` if the disk has no room."""
    with open(data_dir / BALLAST_NAME, "ab", buffering=0, opener=own_file_opener) as file:
        if file.tell() >= size:
            file.truncate(size)
            return
        if sys.platform == "linux":
            with contextlib.suppress(OSError):  # not every file system supports it
                os.posix_fallocate(file.fileno(), 0, size)
        while (missing := size - file.seek(0, os.SEEK_END)) > 0:
            file.write(os.urandom(min(missing, 1 << 20)))  # zeros would be compressed away


def release_for(data_dir: Path, missing_bytes: int) -> bool:
    """Delete the ballast and return True if bytes are missing and the ballast makes up for them."""
    with contextlib.suppress(OSError):
        if 0 < missing_bytes <= size_bytes(data_dir):
            (data_dir / BALLAST_NAME).unlink()
            return True
    return False


def make_room_to_start(data_dir: Path) -> bool:
    """Delete the copies that a crash has left. If the disk is full, also delete the ballast, and return True."""
    with contextlib.suppress(OSError):  # opening the directory reports what is wrong with it
        if not has_database(data_dir / "log") or is_locked(data_dir / "log"):
            return False
        remove_own_files(data_dir, SCRATCH)
        remove_own_files(data_dir / "snapshots", SNAPSHOTS)
        if shutil.disk_usage(data_dir).free < size_bytes(data_dir):
            remove(data_dir)
            remove_own_files(data_dir / "incoming", INCOMING)
            return True
    return False
