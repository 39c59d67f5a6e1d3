"""The *ballast*: a file that only takes up space, so that a node can start again on a full disk.

LevelDB cannot open a database without writing to it. A node that finds its disk full therefore deletes the ballast,
which leaves room to open both databases, delete keys and defragment. It creates the file again once there is room.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from pathlib import Path
from typing import Final

from raftkv.storage.data_dir import BALLAST_NAME, SCRATCH_PATTERNS
from raftkv.storage.leveldb.engine import has_database, is_locked

BALLAST_BYTES_MAX: Final = 64 << 20
"""Enough for the smallest part of a defragmentation, however large the state is."""
_STEP_BYTES: Final = 4 << 20


def wanted_bytes(database_bytes: int, disk_bytes: int) -> int:
    """Return the right size of the ballast. Opening or rewriting a database takes at most its own size again."""
    steps = (database_bytes + _STEP_BYTES // 4) // _STEP_BYTES + 1
    return min(steps * _STEP_BYTES, BALLAST_BYTES_MAX, disk_bytes // 8)


def size_bytes(data_dir: Path) -> int:
    """Return the size of the ballast, or 0 if there is none."""
    try:
        return (data_dir / BALLAST_NAME).stat().st_size
    except FileNotFoundError:
        return 0


def resize(data_dir: Path, size: int) -> None:
    """Give the ballast this size, in allocated blocks. Raises `OSError` if the disk has no room."""
    with (data_dir / BALLAST_NAME).open("ab", buffering=0) as file:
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
        _remove(data_dir, *SCRATCH_PATTERNS)
        if shutil.disk_usage(data_dir).free < size_bytes(data_dir):
            _remove(data_dir, BALLAST_NAME, "incoming/*")
            return True
    return False


def _remove(data_dir: Path, *patterns: str) -> None:
    for path in [path for pattern in patterns for path in data_dir.glob(pattern)]:
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)
