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

from raftkv.common.node_files import STAGING
from raftkv.common.own_files import RANDOM_SUFFIX, Names, entries, foreign_paths, own_files, remove_folder
from raftkv.storage import restoring_in_place
from raftkv.storage.leveldb.engine import is_locked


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
    names = Names(folders={re.escape(staging_prefix(target)) + RANDOM_SUFFIX: STAGING})
    kept = {path for source in map(Path.resolve, sources) for path in (source, *source.parents)}
    for folder in entries(target.parent, names).folders:
        # An empty directory may belong to a command that is about to lock it, so it is not even locked here.
        if folder not in kept and any(own_files(folder, STAGING)):
            with contextlib.suppress(OSError), locking(folder) as has_lock:
                if has_lock and _is_abandoned(folder):
                    remove_folder(folder, STAGING)


def _is_abandoned(folder: Path) -> bool:
    # An operator may have started a node on the directory, which then holds data that no backup has.
    if any(foreign_paths(folder, STAGING)) or restoring_in_place.has_node_run(folder):
        return False
    # Versions up to 0.9.0 do not lock the directory, but they have its databases open.
    return not any(is_locked(file.parent) for file in own_files(folder, STAGING) if file.name == "LOCK")


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        # Another process has the lock, or this is NFS, which cannot lock a directory.
        return False
    return True
