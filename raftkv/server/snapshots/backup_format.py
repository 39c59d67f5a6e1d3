"""Writes a backup, in raftkv's or etcd's format, to a stream.

The backup is measured and checked before its first byte is sent, because the client is sent the size first, can still
turn to another node, and because etcd's format begins with pages that describe the rest of the file. A `Spool` keeps
the measured bytes. If it has no room for them, the state is read a second time.

The stream consists of the backup's size (8 bytes) and then the backup, which lacks only its final SHA-256.
"""

from __future__ import annotations

import struct
from typing import Final

from raftkv.raft.types import SnapshotMeta
from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.server.snapshots.compacted import CompactedRecords
from raftkv.server.snapshots.spool import Spool
from raftkv.storage.snapshots.format import Records, write_snapshot

SIZE: Final = struct.Struct(">Q")


def write_backup(
    descriptor: int,
    state: Records,
    meta: SnapshotMeta,
    *,
    portable: bool,
    compact: bool = False,
    spool: Spool | None = None,
) -> None:
    """Write the size of a backup of `state`, and then the backup, to `descriptor`. The descriptor stays open.

    A `portable` backup is in etcd's format. A `compact` backup omits the earlier versions of keys.

    Raises:
        StateInconsistent: the state contradicts itself. Nothing was written.
    """
    # A portable backup omits compacted records. If a storage fault had brought back such a record, etcd would treat it
    # as a live key.
    state = CompactedRecords(state) if compact else CheckedRecords(state, drops_compacted=portable)
    spool = spool or Spool()
    if portable:
        # This import is lazy, because a worker process would load the code for etcd's format for every backup.
        from raftkv.server.snapshots.portable import plan_portable

        size_bytes, write = plan_portable(state, meta, spool)
    else:
        _, size_bytes, write = spool.measure(lambda file: write_snapshot(file, state, meta))
    with open(descriptor, "wb", buffering=256 << 10, closefd=False) as stream:
        stream.write(SIZE.pack(size_bytes))
        write(stream)
