"""The files of a resumable snapshot transfer, on the sending and on the receiving node.

    sender      SnapshotSpool.create      writes the state to snapshots/<index>-<term>.snap
                SnapshotFile.read         reads that file in chunks

    receiver    IncomingSnapshot.write    appends the chunks to incoming/<id>.part
                IncomingSnapshot.finish   turns that file into a new state directory, state-<n>/

The *state* is the state machine's database. A *state directory* holds one such database, and each new directory gets a
higher number n. The node switches to the new directory afterwards, in `LogStore.install`.

A snapshot's key-value pairs are grouped into *blocks* (see the module `format`). A *chunk* is any range of its bytes.

`IncomingSnapshot` receives a whole snapshot sequentially, which is how older versions of raftkv send it. For delta
transfers, which fetch only what the receiver lacks, see the module `assembly`.

The sender uses one file for all followers.

The receiver records how much of the file is durable and resumes from there. A snapshot's id (index, term, digest
prefix) identifies its exact bytes, so any sender with the same snapshot id can resume the transfer. With a different
id, the transfer restarts.

All methods do blocking I/O, so call them from a worker thread. Only `SnapshotFile.read` is thread-safe.
"""

from __future__ import annotations

import hashlib
import io
import os
import struct
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.file_sync import sync_descriptor
from raftkv.common.node_files import INCOMING, SNAPSHOTS
from raftkv.common.own_files import entries, own_file_opener, remove_own_files, write_own_file
from raftkv.raft.types import SnapshotMeta
from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import ChunkRefused, SnapshotFailed, SyncFailed
from raftkv.storage.snapshots.blocks import list_blocks, make_recipe
from raftkv.storage.snapshots.format import BLOCK_HEADER, DIGEST_BYTES, Records, write_snapshot
from raftkv.storage.snapshots.large_files import WritebackFile, close_gradually
from raftkv.storage.snapshots.received_file import DISK_RESERVE_BYTES as DISK_RESERVE_BYTES
from raftkv.storage.snapshots.received_file import (
    BuildStateFunction,
    ReceivedFile,
    build_state,
    validated_snapshot_id,
)

SYNC_BYTES = 4 << 20
"""The receiver syncs its file after this many bytes. After a power loss, the unsynced bytes are sent again."""

_VERIFY_BYTES = 256 << 10

# The receiver's progress file holds the number of durable bytes, the snapshot's size, and a CRC32C of both numbers.
_PROGRESS = struct.Struct(">QQI")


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


class IncomingSnapshot(ReceivedFile):
    """A snapshot that is received sequentially. Only one is kept: `open` deletes the files of any other snapshot.

    The base class manages the .part file, and its `build_state_dir` method turns that file into a state directory.
    """

    def __init__(self, data_dir: Path, snapshot_id: str, meta: SnapshotMeta, total: int) -> None:
        super().__init__(data_dir, snapshot_id, meta, total)
        self._progress_path = self._part_path.with_suffix(".offset")
        self.offset = self._load_progress()
        """How many bytes were received. The next chunk begins there."""
        # The number of received bytes that are synced.
        self._synced_offset = self.offset
        os.ftruncate(self._descriptor, self.offset)

    @classmethod
    def open(cls, data_dir: Path, snapshot_id: bytes, meta: SnapshotMeta, total: int) -> IncomingSnapshot:
        """Start or resume a transfer. The `offset` of the returned object is where the next chunk must begin.

        Args:
            data_dir: the node's data directory.
            snapshot_id: the sender's `SnapshotFile.snapshot_id`.
            meta: the index, term and conf state of the snapshot.
            total: size of the snapshot in bytes.
        Raises:
            SnapshotFailed: the id or size is invalid, or the disk fails.
        """
        name = validated_snapshot_id(snapshot_id, meta, total)
        directory = data_dir / "incoming"
        try:
            directory.mkdir(parents=True, exist_ok=True)
            for other_path in entries(directory, INCOMING).files:
                if other_path.stem != name:
                    other_path.unlink()
            return cls(data_dir, name, meta, total)
        except OSError as error:
            raise SnapshotFailed(f"{directory}: {error}") from error

    def write(self, offset: int, data: bytes, checksum: int) -> None:
        """Write the next chunk. A chunk that was received before is skipped.

        Raises:
            ChunkRefused: the chunk is damaged or out of order. Nothing was written.
            SnapshotFailed: the disk is full.
            SyncFailed: the disk fails.
        """
        if crc32c(data) != checksum:
            raise ChunkRefused("the chunk's checksum does not match", self.offset)
        if offset + len(data) <= self.offset:
            return
        if offset != self.offset or offset + len(data) > self._total_bytes:
            raise ChunkRefused(
                f"a chunk of {len(data)} bytes at offset {offset} is not the expected chunk", self.offset
            )
        self.write_at(offset, data)
        self.offset += len(data)
        if self.offset - self._synced_offset >= SYNC_BYTES or self.offset == self._total_bytes:
            self._sync()

    def finish(self, builder: BuildStateFunction = build_state) -> str:
        """After the last chunk, verify the snapshot and build the state. Return the name of the state's directory.

        Args:
            builder: writes the state directory. It runs `build_state`, in this process or in another one.
        Raises:
            SnapshotFailed: chunks are missing, or `build_state_dir` failed.
        """
        if self.offset != self._total_bytes:
            raise SnapshotFailed(f"only {self.offset} of {self._total_bytes} bytes have arrived")
        # Building the state destroys the received file, so the transfer cannot be resumed from here on.
        self._progress_path.unlink(missing_ok=True)
        return self.build_state_dir(builder)

    def close(self) -> None:
        """Sync and close the file. The transfer can be resumed later."""
        try:
            # `alive` means that the file is open.
            if self._close.alive and self.offset > self._synced_offset:
                self._sync()
        finally:
            # Close the file, but keep it on disk.
            self.release()

    def _load_progress(self) -> int:
        try:
            raw = self._progress_path.read_bytes()
        except FileNotFoundError:
            return 0
        if len(raw) != _PROGRESS.size:
            return 0
        offset, total, checksum = _PROGRESS.unpack(raw)
        size = os.fstat(self._descriptor).st_size
        if checksum != crc32c(raw[:-4]) or total != self._total_bytes or offset > min(size, total):
            return 0
        return int(offset)

    def _sync(self) -> None:
        try:
            sync_descriptor(self._descriptor)
        except OSError as error:
            raise SyncFailed(f"{self._part_path}: sync failed: {error}; the node stops; check the disk") from error
        self._synced_offset = self.offset
        progress = struct.pack(">QQ", self.offset, self._total_bytes)
        try:
            # Writing the progress after the sync ensures that it never overstates the durable data. The progress file
            # is not synced, so it may lag after a power loss.
            write_own_file(self._progress_path, progress + struct.pack(">I", crc32c(progress)))
        except OSError as error:
            self.discard()
            raise SnapshotFailed(f"{self._progress_path}: {error}") from error
