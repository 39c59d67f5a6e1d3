"""Writes a backup, in raftkv's or etcd's format, directly to a stream, without a temporary file.

The state is read twice. The first pass only measures the backup, because the client is sent the size first, and because
etcd's format begins with pages that describe the rest of the file. The stream consists of the backup's size (8 bytes)
and then the backup, which lacks only its final SHA-256.
"""

from __future__ import annotations

import struct
from typing import Final

from raftkv.raft.types import SnapshotMeta
from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.server.snapshots.compacted import CompactedRecords
from raftkv.server.snapshots.portable import plan_portable
from raftkv.storage.snapshots.format import ByteCount, Records, write_snapshot

SIZE: Final = struct.Struct(">Q")


def write_backup(descriptor: int, state: Records, meta: SnapshotMeta, *, portable: bool, compact: bool = False) -> None:
    """Write the size of a backup of `state`, and then the backup, to `descriptor`. The descriptor stays open.

    A `portable` backup is in etcd's format. A `compact` backup omits the earlier versions of keys.

    Raises:
        StateInconsistent: the state contradicts itself. Nothing was written.
    """
    # A portable backup omits compacted records. If a storage fault had brought back such a record, etcd would treat it
    # as a live key.
    state = CompactedRecords(state) if compact else CheckedRecords(state, drops_compacted=portable)
    with open(descriptor, "wb", buffering=256 << 10, closefd=False) as stream:
        if portable:
            size_bytes, write = plan_portable(state, meta)
            stream.write(SIZE.pack(size_bytes))
            write(stream)
        else:
            write_snapshot(count := ByteCount(), state, meta)
            stream.write(SIZE.pack(count.size_bytes))
            write_snapshot(stream, state, meta)
