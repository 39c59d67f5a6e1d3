"""A copy of the state from before its write-ahead log was cut at a gap.

After a power cut, the Raft log has every write that follows the gap. After damage it may not, and on a single node the
discarded records are then the only copy. Which of the two it is shows only once the state is open.
"""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor, sync_directory
from raftkv.storage import ballast
from raftkv.storage.data_dir import COPY_NAME, UNCUT_NAME
from raftkv.storage.leveldb.files import link_or_copy, log_files


def save(state: Path) -> None:
    """Copy the closed database `state`, unless an earlier copy is still there or the node would lack room to start."""
    data_dir = state.parent
    if (data_dir / UNCUT_NAME).exists():
        return
    unfinished = data_dir / COPY_NAME
    with contextlib.suppress(OSError):  # a node must start after a power cut, also on a full disk
        unfinished.mkdir()
        for file in state.iterdir():
            if file.suffix in (".ldb", ".sst"):
                link_or_copy(file, unfinished / file.name)
            else:
                shutil.copyfile(file, unfinished / file.name)
        for file in unfinished.iterdir():
            with file.open("rb") as opened:
                sync_descriptor(opened.fileno())
        sync_directory(unfinished)
        replayed_bytes = sum(file.stat().st_size for file in log_files(state))
        if shutil.disk_usage(data_dir).free > max(2 * replayed_bytes, ballast.size_bytes(data_dir)):
            unfinished.rename(data_dir / UNCUT_NAME)
            sync_directory(data_dir)
    shutil.rmtree(unfinished, ignore_errors=True)


def drop(data_dir: Path) -> None:
    """Delete the copy. Call this once the Raft log is known to hold every write that the state lacks."""
    with contextlib.suppress(OSError):
        (data_dir / UNCUT_NAME).rename(data_dir / COPY_NAME)  # so that no part of it is left under its name
        shutil.rmtree(data_dir / COPY_NAME)
