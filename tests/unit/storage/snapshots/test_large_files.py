"""Large files are deleted in steps, and only when nobody can read them any more.

Once a removed snapshot file is closed, a thread truncates it by `SHRINK_BYTES` at a time, down to the last step. A
spool removes its snapshot when it creates the next, and dropping a `SnapshotFile` closes it.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.storage.snapshots.files import SnapshotFile, SnapshotSpool
from raftkv.storage.snapshots.large_files import SHRINK_BYTES

SIZE = 3 * SHRINK_BYTES


def create(spool: SnapshotSpool, index: int) -> SnapshotFile:
    """Create a snapshot file of `SIZE` arbitrary bytes."""
    return spool.create_with(
        SnapshotMeta(index, 1, ConfState((1,))), lambda path: (path.write_bytes(b"x" * SIZE), bytes(32))
    )


def wait_for_shrinking() -> None:
    for thread in threading.enumerate():
        if thread.name == "raftkv-shrink":
            thread.join()


def test_a_replaced_snapshot_shrinks_after_its_last_transfer(tmp_path: Path) -> None:
    spool = SnapshotSpool(tmp_path)
    in_transfer = create(spool, 1)
    with in_transfer.path.open("rb") as witness:
        create(spool, 2)
        wait_for_shrinking()
        assert in_transfer.read(SIZE - 1, 1).data == b"x"
        del in_transfer
        wait_for_shrinking()
        assert os.fstat(witness.fileno()).st_size == SHRINK_BYTES


def test_closing_the_current_snapshot_leaves_it_whole(tmp_path: Path) -> None:
    snapshot = create(SnapshotSpool(tmp_path), 1)
    snapshot.close()
    wait_for_shrinking()
    assert snapshot.path.stat().st_size == SIZE
