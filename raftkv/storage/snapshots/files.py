"""The file of a snapshot on the node that sends it. The module `assembly` has the receiving side.

`SnapshotSpool.create` writes the *state*, which is the state machine's database, to snapshots/<index>-<term>.snap.
`SnapshotFile.read` reads that file in chunks.

A snapshot's key-value pairs are grouped into *blocks* (see the module `format`). A *chunk* is any range of its bytes.

The sender uses one file for all followers.

All methods do blocking I/O, so call them from a worker thread. Only `SnapshotFile.read` is thread-safe.
"""

from __future__ import annotations

import hashlib
import io
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.node_files import SNAPSHOTS
from raftkv.common.own_files import entries, own_file_opener, remove_own_files
from raftkv.raft.types import SnapshotMeta
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.blocks import list_blocks, make_recipe
from raftkv.storage.snapshots.format import BLOCK_HEADER, DIGEST_BYTES, Records, write_snapshot
from raftkv.storage.snapshots.large_files import WritebackFile, close_gradually
from raftkv.storage.snapshots.received_file import DISK_RESERVE_BYTES as DISK_RESERVE_BYTES

_VERIFY_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class Chunk:
    """A part of a snapshot."""

    offset: int
    data: bytes
    crc32c: int


class SnapshotFile:
    """A complete snapshot on the sender's disk. It stays readable after `SnapshotSpool` has removed the file."""

    def __init__(self, path: Path, meta: SnapshotMeta, size: int, digest: bytes) -> None:
        self.path = path
        self.meta = meta
        self.size = size
        """In bytes; a multiple of 512."""
        self.digest = digest  # SHA-256 of the snapshot
        self.snapshot_id = f"{meta.index:016x}-{meta.term:016x}-{digest[:8].hex()}".encode()
        # `close_gradually` needs write access. If the file has been deleted, that function truncates it in steps before
        # closing it, to avoid disk stalls.
        self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._close = weakref.finalize(self, close_gradually, self._descriptor)
        # The cached result of `blocks`.
        self._blocks = b""

    def read(self, offset: int, length: int) -> Chunk:
        """Return the `length` bytes from `offset` on, or fewer at the end of the snapshot.

        Raises:
            SnapshotFailed: the offset is beyond the end, or the disk fails.
        """
        if not 0 <= offset < self.size:
            raise SnapshotFailed(f"offset {offset} is not within the {self.size} bytes of the snapshot")
        try:
            data = os.pread(self._descriptor, length, offset)
        except OSError as error:
            raise SnapshotFailed(f"{self.path}: {error}") from error
        if len(data) != min(length, self.size - offset):
            raise SnapshotFailed(f"{self.path}: ends at {offset + len(data)}, not at {self.size}")
        return Chunk(offset, data, crc32c(data))

    def verify(self) -> None:
        """Read the whole file, and raise `SnapshotFailed` if it has changed or cannot be read."""
        digest = hashlib.sha256()
        end = self.size - DIGEST_BYTES
        for offset in range(0, end, _VERIFY_BYTES):
            digest.update(self.read(offset, min(_VERIFY_BYTES, end - offset)).data)
        if not digest.digest() == self.read(end, DIGEST_BYTES).data == self.digest:
            raise SnapshotFailed(f"{self.path}: the file has changed since it was written")

    def blocks(self) -> bytes:
        """Return the encoded list of the snapshot's blocks and their digests, for a delta transfer. The list is cached.

        Raises:
            SnapshotFailed: the file is damaged, or the disk fails.
        """
        if not self._blocks:
            try:
                self._blocks = list_blocks(SequentialReader(self._descriptor))
            except OSError as error:
                raise SnapshotFailed(f"{self.path}: {error}") from error
        return self._blocks

    def recipe(self, offset: int, length: int, pieces: bytes) -> tuple[list[int], bytes]:
        """Return (recipe, missing bytes) for one block of a delta transfer.

        The receiver has split its own version of the block into *pieces*. The recipe says how to combine those pieces
        with the missing bytes. See `blocks.make_recipe` for the format.

        Args:
            offset: the offset of the block's header.
            length: the length of the block with its header.
            pieces: the digests of the receiver's pieces.
        Raises:
            SnapshotFailed: there is no such block, or the disk fails.
        """
        return make_recipe(self.read(offset, length).data[BLOCK_HEADER.size :], pieces)

    def close(self) -> None:
        """Close the file. Without this call, the file is closed when this object is garbage-collected."""
        self._close()


class SequentialReader:
    """Reads a file, or `length` bytes of it from `offset` on, independently of other readers of the same descriptor."""

    def __init__(self, descriptor: int, offset: int = 0, length: int = 1 << 62) -> None:
        self._descriptor = descriptor
        self._offset = offset
        self._end = offset + length

    def read(self, length: int, /) -> bytes:
        data = os.pread(self._descriptor, min(length, self._end - self._offset), self._offset)
        self._offset += len(data)
        return data


class SnapshotSpool:
    """The sender's directory of snapshots. It keeps only the newest."""

    def __init__(self, directory: Path) -> None:
        """Create the directory, or remove the snapshots that an earlier process has left in it."""
        self._directory = directory
        self._latest: SnapshotFile | None = None
        directory.mkdir(parents=True, exist_ok=True)
        remove_own_files(directory, SNAPSHOTS)

    def latest(self) -> SnapshotFile | None:
        """Return the newest snapshot, if there is one."""
        return self._latest

    def create(self, view: Records, meta: SnapshotMeta) -> SnapshotFile:
        """Write a snapshot of `view` and delete all other snapshots.

        Args:
            view: a consistent view of the state.
            meta: the applied index of that state, its term, and the conf state (the cluster's membership).
        Raises:
            SnapshotFailed: the disk is full or fails. No file is left.
        """
        return self.create_with(meta, lambda path: write_file(path, view, meta))

    def create_with(self, meta: SnapshotMeta, write: Callable[[Path], tuple[int, bytes]]) -> SnapshotFile:
        """Create a snapshot like `create`, but let `write(path)` produce the file.

        `write` must return (size, digest) or raise OSError, like `write_file`.
        """
        path = self._directory / f"{meta.index:016x}-{meta.term:016x}.snap"
        temp_path = path.with_suffix(".tmp")
        try:
            size, digest = write(temp_path)
            # The rename is not synced, because a restart deletes the snapshot anyway.
            temp_path.replace(path)
            snapshot = SnapshotFile(path, meta, size, digest)
        except OSError as error:
            temp_path.unlink(missing_ok=True)
            raise SnapshotFailed(f"{temp_path}: {error}") from error
        except BaseException:
            temp_path.unlink(missing_ok=True)
            raise
        for other_path in entries(self._directory, SNAPSHOTS).files:
            if other_path != path:
                other_path.unlink()
        # This assignment may drop the last reference to the previous snapshot, which closes its file. The file must be
        # deleted by then, because `close_gradually` frees the space in small steps only for a deleted file.
        self._latest = snapshot
        return snapshot

    def discard(self) -> None:
        """Delete the snapshot. Transfers in progress continue to read from the open file."""
        if self._latest is not None:
            self._latest.path.unlink(missing_ok=True)
            self._latest = None


def write_file(path: Path, view: Records, meta: SnapshotMeta) -> tuple[int, bytes]:
    """Write a snapshot of `view` to a file, and return its size and its digest.

    Raises:
        OSError: the disk is full or fails.
    """
    with io.BufferedWriter(WritebackFile(path, "w", opener=own_file_opener), buffer_size=512 << 10) as file:
        digest = write_snapshot(file, view, meta)
        return file.tell(), digest
