"""Writes a backup in either format to a stream, without a file in between.

The state is read twice. The first pass only measures, because a client is told the size first, and because etcd's
format begins with pages that describe the rest. The stream is the backup's size (8 bytes) and then the backup, which
lacks only its final SHA-256.

Run as a program, this module is the worker process that writes a backup.
"""

from __future__ import annotations

import struct
from typing import Any, Final

from raftkv.raft.types import SnapshotMeta
from raftkv.server.snapshots.portable import plan_portable
from raftkv.storage import snapshot_worker
from raftkv.storage.log.keys import unpack_meta
from raftkv.storage.snapshots.format import ByteCount, Records, write_snapshot

SIZE: Final = struct.Struct(">Q")


def write_backup(descriptor: int, state: Records, meta: SnapshotMeta, *, portable: bool) -> None:
    """Write the stream to `descriptor`, which stays open. A `portable` backup is in etcd's format."""
    with open(descriptor, "wb", buffering=256 << 10, closefd=False) as stream:
        if portable:
            size_bytes, write = plan_portable(state, meta)
            stream.write(SIZE.pack(size_bytes))
            write(stream)
        else:
            write_snapshot(count := ByteCount(), state, meta)
            stream.write(SIZE.pack(count.size_bytes))
            write_snapshot(stream, state, meta)


def _write_from_copy(descriptor: int, portable: bool, meta: str, **copy: Any) -> dict[str, object]:
    with snapshot_worker.open_copy(**copy) as state:
        write_backup(descriptor, state, unpack_meta(bytes.fromhex(meta)), portable=portable)
    return {}


if __name__ == "__main__":
    snapshot_worker.main({"backup": _write_from_copy})
