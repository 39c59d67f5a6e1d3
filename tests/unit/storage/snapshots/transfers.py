"""Stands for the network in a snapshot transfer."""

from __future__ import annotations

from raftkv.storage.checksum import crc32c
from raftkv.storage.snapshots.assembly import AssembledSnapshot
from raftkv.storage.snapshots.files import SnapshotFile


def transfer(file: SnapshotFile, to: AssembledSnapshot, bytes_max: int = 1 << 60) -> int:
    """Send the requested data, or about `bytes_max` of it. Return the number of bytes sent, including digests."""
    sent = 0
    while to.has_more_wants or to.requested_bytes:
        for want in to.next_wants():
            if want.pieces is not None:
                recipe, data = file.recipe(want.offset, want.length, want.pieces.digests)
                to.add(want.offset, data, crc32c(data), recipe)
                sent += len(data) + len(want.pieces.digests)
            else:
                chunk = file.read(want.offset, want.length)
                to.add(chunk.offset, chunk.data, chunk.crc32c, ())
                sent += len(chunk.data)
            if sent >= bytes_max:
                return sent
    return sent
