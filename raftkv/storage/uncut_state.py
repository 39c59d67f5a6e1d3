"""A copy of the state from before its write-ahead log was cut at a gap.

After a power cut, the Raft log has every write that follows the gap. After damage it may not, and on a single node the
discarded records are then the only copy. Which of the two it is shows only once the state is open.
"""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.common.node_files import COPY, DATABASE
from raftkv.common.own_files import is_plain_file, make_scratch_folder, remove_folder
from raftkv.storage import ballast
from raftkv.storage.data_dir import COPY_NAME, UNCUT_NAME
from raftkv.storage.leveldb.files import log_files
from raftkv.storage.leveldb.folders import copy_database, database_files, move_database


def exists(data_dir: Path) -> bool:
    """Return whether there is a whole copy. Its file CURRENT arrives last and goes first."""
    return not (data_dir / UNCUT_NAME).is_symlink() and is_plain_file(data_dir / UNCUT_NAME / "CURRENT")


def save(state: Path) -> None:
    """Copy the closed database `state`, unless an earlier copy is still there or the node would lack room to start."""
    data_dir = state.parent
    if exists(data_dir) or (data_dir / UNCUT_NAME).is_symlink():
        return
    unfinished = data_dir / COPY_NAME
    remove_folder(data_dir / UNCUT_NAME, DATABASE)
    with contextlib.suppress(OSError):  # a node must start after a power cut, also on a full disk
        make_scratch_folder(unfinished, COPY)
        copy_database(state, unfinished)
        for file in database_files(unfinished):
            with file.open("rb") as opened:
                sync_descriptor(opened.fileno())
        sync_directory(unfinished)
        replayed_bytes = sum(file.stat().st_size for file in log_files(state))
        if shutil.disk_usage(data_dir).free > max(2 * replayed_bytes, ballast.size_bytes(data_dir)):
            move_database(unfinished, data_dir / UNCUT_NAME)
            sync_directory(data_dir)
    remove_folder(unfinished, COPY)


def drop(data_dir: Path) -> None:
    """Delete the copy. Call this once the Raft log is known to hold every write that the state lacks."""
    with contextlib.suppress(OSError):
        if exists(data_dir):
            (data_dir / UNCUT_NAME / "CURRENT").unlink()
        remove_folder(data_dir / UNCUT_NAME, DATABASE)
