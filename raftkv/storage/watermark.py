"""The watermark: a file outside LevelDB that records the last durable write to the Raft log.

LevelDB opens a database without error even if its own write-ahead file (the newest `.log` file) was truncated or
deleted. To detect such a loss, the write batches of the Raft log are numbered. The watermark holds the number of the
last synced batch. If the Raft log ends with a lower number, the node has lost writes that it acknowledged.

The file has one slot for even batch numbers and one for odd numbers. The slots are in different sectors and have their
own checksums, so a torn write damages only one slot.

A slot is written after its batch is durable, so the watermark is never ahead of the Raft log. The slot itself is not
synced, because that would cost a second fdatasync per batch. So after a power loss, the watermark may lag behind the
Raft log by a few seconds. If the Raft log also loses batches from those seconds, that loss goes undetected.

The even slot is at offset 0, and the odd slot is at offset 4096. Each slot has this layout:

    magic | cluster id | node id | batch number | CRC32C
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import DAMAGED_STORE_ADVICE, StoreDamaged, StoreForeign, SyncFailed
from raftkv.storage.leveldb.bad_sectors import is_unreadable

# The layout of each of the file's two slots: magic, cluster id, node id and batch number. A checksum follows.
_SLOT = struct.Struct(">8sQQQ")
_CHECKSUM = struct.Struct(">I")
_MAGIC = b"rkvWMRK1"
# The file's two slots are this far apart, because that is the largest common disk sector size.
_SLOT_SPACING = 4096
_FILE_BYTES = 2 * _SLOT_SPACING


class Watermark:
    """The watermark file, open for writing."""

    def __init__(self, path: Path, descriptor: int, cluster_id: int, node_id: int, batch: int) -> None:
        self.path = path
        self.batch = batch
        """The number of the last batch that is known to be durable."""
        self._descriptor = descriptor
        self._cluster_id = cluster_id
        self._node_id = node_id

    @classmethod
    def create(cls, path: Path, cluster_id: int, node_id: int) -> Watermark:
        """Atomically create or replace the file, with batch number 0. The caller syncs the directory."""
        temp_path = path.with_name(f"{path.name}.tmp")
        # An existing file with this name may be a symbolic link, which must not be followed.
        temp_path.unlink(missing_ok=True)
        descriptor = os.open(temp_path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o640)
        try:
            os.pwrite(descriptor, bytes(_FILE_BYTES), 0)
            watermark = cls(path, descriptor, cluster_id, node_id, batch=0)
            watermark._write(batch=0)
            sync_descriptor(descriptor)
            temp_path.replace(path)
        except BaseException:
            os.close(descriptor)
            raise
        return watermark

    @classmethod
    def open(cls, path: Path, cluster_id: int, node_id: int) -> Watermark:
        """Open an existing watermark file.

        Raises:
            FileNotFoundError: there is no such file.
            StoreDamaged: neither slot is valid, or a slot lies in a bad sector, where a write would fail too.
            StoreForeign: the file belongs to another node.
        """
        with _reporting_bad_sectors(path):
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            slots = [slot for offset in (0, _SLOT_SPACING) if (slot := _read_slot(path, descriptor, offset))]
            if not slots:
                raise StoreDamaged(
                    path,
                    "neither of its two records is readable, so the log beside it cannot be verified as complete",
                    DAMAGED_STORE_ADVICE,
                )
            # Use the slot with the higher batch number.
            cluster, node, batch = max(slots, key=lambda slot: slot[2])
            if (cluster, node) != (cluster_id, node_id):
                raise StoreForeign(
                    path,
                    f"belongs to node {node:x} of cluster {cluster:x}, not to {node_id:x} of {cluster_id:x}",
                    "point --data-dir at this node's own directory",
                )
        except BaseException:
            os.close(descriptor)
            raise
        return cls(path, descriptor, cluster_id, node_id, batch)

    @staticmethod
    def owner(path: Path) -> tuple[int, int] | None:
        """Return (cluster id, node id) from the file, or None if the file is missing or neither slot is readable."""
        try:
            with _reporting_bad_sectors(path):
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError, StoreDamaged:
            return None
        try:
            for offset in (0, _SLOT_SPACING):
                with suppress(StoreDamaged):
                    if slot := _read_slot(path, descriptor, offset):
                        return slot[:2]
        finally:
            os.close(descriptor)
        return None

    def advance(self, batch: int) -> None:
        """Record that all batches up to number `batch` are durable.

        Raises:
            SyncFailed: the file could not be written.
        """
        try:
            self._write(batch)
        except OSError as error:
            raise SyncFailed(f"{self.path}: write failed: {error}; the node stops; check the disk") from error
        self.batch = batch

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)

    def _write(self, batch: int) -> None:
        slot = _SLOT.pack(_MAGIC, self._cluster_id, self._node_id, batch)
        written = os.pwrite(self._descriptor, slot + _CHECKSUM.pack(crc32c(slot)), (batch & 1) * _SLOT_SPACING)
        if written != _SLOT.size + _CHECKSUM.size:
            raise OSError(f"only {written} bytes were written")


@contextmanager
def _reporting_bad_sectors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if is_unreadable(path):
            raise StoreDamaged(path, f"cannot be read: {error}", DAMAGED_STORE_ADVICE) from error
        raise


def _read_slot(path: Path, descriptor: int, offset: int) -> tuple[int, int, int] | None:
    """Return (cluster id, node id, batch number) from the slot at `offset`, or None if the slot is invalid."""
    with _reporting_bad_sectors(path):
        raw = os.pread(descriptor, _SLOT.size + _CHECKSUM.size, offset)
    if len(raw) != _SLOT.size + _CHECKSUM.size or _CHECKSUM.unpack_from(raw, _SLOT.size)[0] != crc32c(
        raw[: _SLOT.size]
    ):
        return None
    magic, cluster, node, batch = _SLOT.unpack_from(raw)
    return (cluster, node, batch) if magic == _MAGIC else None
