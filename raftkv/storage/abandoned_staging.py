"""Removes the staging directories DIR.restoring-… that killed restores and recoveries have left beside DIR.

Each is a full copy of the data. A running command holds a lock on its staging directory, which ends with the process.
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
from raftkv.storage.leveldb.engine import is_locked
from raftkv.storage.log.opening import FIRST_STATE_NAME

_CONTENT = Names(
    r"log\.watermark(\.tmp)?|recovered-from", {"log": DATABASE, FIRST_STATE_NAME: DATABASE, "copies": RECOVERY_COPIES}
)
"""All that a restore or recovery writes. A node adds other files, so a directory that a node has used is kept."""
_SUFFIX = rf"(?!\d+$){RANDOM_SUFFIX}"
"""Eight digits are far more likely to be a user's date than a random name."""


def staging_prefix(target: Path) -> str:
    """Return how the names of the staging directories for `target` begin."""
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
    """Remove the staging directories for `target` that hold only our files, and that nobody uses.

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
    """Return whether a command has begun to fill the folder, which it does only after it has locked it.

    Names such as `log/20270103.log` prove nothing, because a user may have chosen them.
    """
    return is_database(folder / FIRST_STATE_NAME) or any(own_files(folder / "copies", RECOVERY_COPIES))


def _is_abandoned(folder: Path) -> bool:
    if any(foreign_paths(folder, _CONTENT)):
        return False
    # Versions up to 0.9.0 do not lock the directory, but they have its databases open.
    return not any(is_locked(file.parent) for file in own_files(folder, _CONTENT) if file.name == "LOCK")


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        # Another process has the lock, or this is NFS, which cannot lock a directory.
        return False
    return True
