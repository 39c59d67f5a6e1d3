"""Keeps a copy of the state machine's database from before a repair truncated its write-ahead log at a gap.

If a power cut has caused the gap, the Raft log has every write that follows the gap. If damage has caused it, the Raft
log may lack these writes, and on a single node the discarded records are then the only copy. The node can tell the two
cases apart only after it has opened the state.

The copy is kept only for the operator. raftkv never replays writes from it.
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
    """Return whether `uncut-state/` holds a complete copy. The file CURRENT is added last and deleted first."""
    return not (data_dir / UNCUT_NAME).is_symlink() and is_plain_file(data_dir / UNCUT_NAME / "CURRENT")


def save(state: Path) -> None:
    """Copy the closed database `state` to `uncut-state/`.

    No new copy is made if an earlier one still exists. The new copy is discarded if it would leave too little disk
    space for the node to start.
    """
    data_dir = state.parent
    if exists(data_dir) or (data_dir / UNCUT_NAME).is_symlink():
        return
    unfinished = data_dir / COPY_NAME
    remove_folder(data_dir / UNCUT_NAME, DATABASE)
    # A failed copy is ignored, because a node must start after a power cut even if its disk is full.
    with contextlib.suppress(OSError):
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
    """Delete `uncut-state/`. Call this once the Raft log is known to hold every write that the state lacks."""
    with contextlib.suppress(OSError):
        if exists(data_dir):
            (data_dir / UNCUT_NAME / "CURRENT").unlink()
        remove_folder(data_dir / UNCUT_NAME, DATABASE)
