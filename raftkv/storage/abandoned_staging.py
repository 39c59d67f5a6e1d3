"""Removes the staging directories DIR.restoring-… that killed restores and recoveries have left beside DIR.

Each staging directory is a full copy of the data. A running command holds a lock on its staging directory, and the lock
is released when the process ends.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from raftkv.common.node_files import DATABASE, RECOVERY_COPIES, is_database
from raftkv.common.own_files import RANDOM_SUFFIX, Names, entries, foreign_paths, own_files, remove_folder
from raftkv.storage.log.opening import FIRST_STATE_NAME

_CONTENT = Names(
    r"log\.watermark(\.tmp)?|recovered-from", {"log": DATABASE, FIRST_STATE_NAME: DATABASE, "copies": RECOVERY_COPIES}
)
"""The names of all files that a restore or recovery writes. A node adds other files, so a directory that a node has
used does not match and is kept.
"""
_SUFFIX = rf"(?!\d+$){RANDOM_SUFFIX}"
"""The random end of a staging directory's name. An end with only digits is excluded, because eight digits are far more
likely to be a date in the name of a user's directory.
"""


def staging_prefix(target: Path) -> str:
    """Return the prefix of the names of the staging directories for `target`."""
    return f"{target.name}.restoring-"


@contextlib.contextmanager
def locking(staging_dir: Path) -> Iterator[bool]:
    """Lock a staging directory during the `with` body, if possible. Yield whether it is locked."""
    descriptor = os.open(staging_dir, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield _try_lock(descriptor)
    finally:
        os.close(descriptor)


def remove_abandoned(target: Path, sources: Iterable[Path]) -> None:
    """Remove the staging directories for `target` that hold only raftkv's files and that no process is using.

    Args:
        sources: the directories that the caller is about to read. They are kept.
    """
    names = Names(folders={re.escape(staging_prefix(target)) + _SUFFIX: _CONTENT})
    kept = {path for source in map(Path.resolve, sources) for path in (source, *source.parents)}
    for folder in entries(target.parent, names).folders:
        if folder not in kept and _has_our_data(folder):
            with contextlib.suppress(OSError), locking(folder) as has_lock:
                if has_lock and _is_abandoned(folder):
                    remove_folder(folder, _CONTENT)


def _has_our_data(folder: Path) -> bool:
    """Return whether a restore or recovery has begun to fill the folder, which it does only after locking the folder.

    Names such as `log/20270103.log` prove nothing, because a user may have chosen them.
    """
    return is_database(folder / FIRST_STATE_NAME) or any(own_files(folder / "copies", RECOVERY_COPIES))


def _is_abandoned(folder: Path) -> bool:
    return not any(foreign_paths(folder, _CONTENT))


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        # Another process has the lock, or this is NFS, which cannot lock a directory.
        return False
    return True
