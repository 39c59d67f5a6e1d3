"""Writes a backup in either format to a stream, without a file in between.

The state is read twice. The first pass only measures, because a client is told the size first, and because etcd's
format begins with pages that describe the rest. The stream is the backup's size (8 bytes) and then the backup, which
lacks only its final SHA-256.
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
    """Write the stream to `descriptor`, which stays open. A `portable` backup is in etcd's format.

    A `compact` backup has no history.

    Raises:
        StateInconsistent: the state contradicts itself. Nothing was written.
    """
    # etcd would take a compacted record that a storage fault has brought back for a live key.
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
