"""The worker process that writes a snapshot or a backup from a copy of the state.

It runs like `raftkv.storage.snapshot_worker`. It is a separate module because its tasks must know the layout of the
state, which the package `raftkv.storage` does not know.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftkv.server.snapshots.backup_format import write_backup
from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.server.snapshots.spool import Spool
from raftkv.storage import snapshot_worker
from raftkv.storage.log.keys import unpack_meta
from raftkv.storage.snapshots.files import write_file


def _write(path: str, meta: str, **copy: Any) -> dict[str, object]:
    """Write the snapshot file `path`. `meta` is in hex. Return the snapshot's size and SHA-256 digest."""
    with snapshot_worker.open_copy(**copy) as state:
        size, digest = write_file(Path(path), CheckedRecords(state), unpack_meta(bytes.fromhex(meta)))
    return {"size": size, "digest": digest.hex()}


def _backup(
    descriptor: int, portable: bool, compact: bool, meta: str, spool: tuple[int, int] = (-1, 0), **copy: Any
) -> dict[str, object]:
    """Write a backup to the stream `descriptor`. `spool` has the arguments of a `Spool`."""
    snapshot_meta = unpack_meta(bytes.fromhex(meta))
    with snapshot_worker.open_copy(**copy) as state:
        write_backup(descriptor, state, snapshot_meta, portable=portable, compact=compact, spool=Spool(*spool))
    return {}


if __name__ == "__main__":
    snapshot_worker.main({"write": _write, "backup": _backup})
