"""The file of a snapshot that is being received, and the state directory built from it.

A *state directory* holds the state machine's LevelDB database.

If the disk fills up during the transfer, the node removes the received data and keeps running. If a write fails later,
while the state directory is being built, the node stops, as after every failed LevelDB write.
"""

from __future__ import annotations

import contextlib
import os
import re
import weakref
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.node_files import DATABASE, INCOMING
from raftkv.common.own_files import claim_folder, entries, private_file_opener, remove_folder
from raftkv.raft.types import SnapshotMeta
from raftkv.storage.data_dir import next_state_name
from raftkv.storage.errors import SnapshotFailed, SyncFailed
from raftkv.storage.snapshots.format import ALIGNMENT_BYTES, SnapshotParser
from raftkv.storage.snapshots.large_files import close_gradually, start_writeback
from raftkv.storage.snapshots.sparse import punch_hole_at_start
from raftkv.storage.state_store import STATE_OPTIONS, StateStore

DISK_RESERVE_BYTES = 64 << 20
"""The disk space that the recovery of a lost cluster leaves free for the Raft log."""

FREE_STEP_BYTES = 2 << 20
"""`build_state` frees the consumed part of the received file in steps of this size."""

BUILD_OPTIONS = replace(STATE_OPTIONS, write_buffer_bytes=1 << 20)
"""While LevelDB syncs a full write buffer, other syncs on the same disk must wait. A small buffer keeps these waits
short. The small buffer causes no extra LevelDB compactions, because a snapshot's records arrive in key order."""

BuildStateFunction = Callable[[Path, Path], tuple[SnapshotMeta, bytes]]
"""A function with the contract of `build_state`."""

# A snapshot id consists of the index, the term, and the first 8 bytes of the snapshot's SHA-256.
_SNAPSHOT_ID_PATTERN = re.compile(rb"[0-9a-f]{16}-[0-9a-f]{16}-[0-9a-f]{16}")


class ReceivedFile:
    """The file of an incoming snapshot. A node receives only one snapshot at a time."""

    def __init__(self, data_dir: Path, snapshot_id: str, meta: SnapshotMeta, total: int) -> None:
        self._data_dir = data_dir
        # The metadata that the sender has announced.
        self._meta = meta
        self._total_bytes = total  # the snapshot's size
        self._part_path = data_dir / "incoming" / f"{snapshot_id}.part"
        self._descriptor = private_file_opener(self._part_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
        # A second call of `_close` does nothing.
        self._close = weakref.finalize(self, os.close, self._descriptor)

    def build_state_dir(self, builder: BuildStateFunction) -> str:
        """Verify the snapshot and build a durable state directory from it.

        Args:
            builder: runs `build_state`, in this process or in another one.
        Returns:
            The directory's name. Pass it to `LogStore.install` to switch to the new state.
        Raises:
            SnapshotFailed: the snapshot is incomplete, or not the one announced. The received data was dropped, so
                the transfer must start again.
            NodeFatal: the new state could not be written. `SyncFailed` is one of its subclasses.
        """
        name = next_state_name(self._data_dir)
        build_dir = self._data_dir / f"{name}.tmp"
        try:
            meta, digest = builder(self._part_path, build_dir)
            if meta != self._meta:
                raise SnapshotFailed("the snapshot's metadata differs from what was announced")
            if not self._part_path.name.endswith(f"-{digest[:8].hex()}.part"):
                raise SnapshotFailed("the snapshot's digest is not the one that was announced")
        except (SnapshotFailed, OSError) as error:
            remove_folder(build_dir, DATABASE)
            self.discard()
            if isinstance(error, OSError):
                raise SnapshotFailed(f"{self._part_path}: {error}") from error
            raise
        claim_folder(self._data_dir / name)
        try:
            # A directory name without .tmp means a complete state, so rename last.
            build_dir.rename(self._data_dir / name)
            sync_directory(self._data_dir)
        except OSError as error:
            raise SyncFailed(f"{self._data_dir / name}: {error}; the node stops; check the disk") from error
        self.discard()
        return name

    def discard(self) -> None:
        """Close the file and remove it, along with the files that lie beside it to resume the transfer."""
        self.release()
        for path in received_files(self._data_dir):
            if path.stem == self._part_path.stem:
                path.unlink(missing_ok=True)

    def release(self) -> None:
        """Close the file but keep it on disk, so that the transfer can be resumed."""
        self._close()
        # Forget the descriptor, because its number may be reused for another file.
        self._descriptor = -1

    def write_at(self, offset: int, data: bytes) -> None:
        """Write bytes at `offset`.

        Raises:
            SnapshotFailed: the disk is full or fails; the received data was dropped.
        """
        view = memoryview(data)
        try:
            while view:
                written = os.pwrite(self._descriptor, view, offset)
                offset += written
                view = view[written:]
            start_writeback(self._descriptor, offset - len(data), len(data))  # flush in the background
        except OSError as error:
            self.discard()
            raise SnapshotFailed(f"{self._part_path}: {error}") from error


def build_state(received_path: Path, directory: Path) -> tuple[SnapshotMeta, bytes]:
    """Build a durable state directory from a received snapshot, and return the snapshot's metadata and digest.

    The file's disk space is freed as the file is read, so peak disk usage is little more than one copy of the data.
    This requires a file system that can punch holes in files. If the node exits, the freed part is sent again.

    Args:
        received_path: the received file; unusable afterwards.
        directory: where to build the state; an earlier database there is removed.
    Raises:
        SnapshotFailed: the snapshot is damaged.
        NodeFatal: the new state could not be written.
    """
    remove_folder(directory, DATABASE)
    with received_path.open("r+b", buffering=1 << 20) as file:
        parser = SnapshotParser(file)
        store = StateStore.open(directory, create=True, options=BUILD_OPTIONS)
        freed_bytes = 0
        try:
            for records in parser:
                # Put the records, and delete nothing.
                store.write(records, ())
                if file.tell() - freed_bytes >= FREE_STEP_BYTES:
                    freed_bytes = file.tell()
                    punch_hole_at_start(file.fileno(), freed_bytes)
            store.sync()
        finally:
            store.close()
    return parser.meta, parser.digest


def validated_snapshot_id(snapshot_id: bytes, meta: SnapshotMeta, total: int) -> str:
    """Validate the id and size that the sender announced for a snapshot, and return the id as a string.

    Raises:
        SnapshotFailed: no valid snapshot has such an id or size.
    """
    expected_start = f"{meta.index:016x}-{meta.term:016x}".encode()
    if not _SNAPSHOT_ID_PATTERN.fullmatch(snapshot_id) or not snapshot_id.startswith(expected_start):
        raise SnapshotFailed(
            f"{snapshot_id[:80]!r} is not a valid id for a snapshot at index {meta.index}, term {meta.term}"
        )
    # Every snapshot is padded to a multiple of `ALIGNMENT_BYTES`.
    if total < ALIGNMENT_BYTES or total % ALIGNMENT_BYTES:
        raise SnapshotFailed(f"total of {total} bytes is not a positive multiple of {ALIGNMENT_BYTES}")
    return snapshot_id.decode()


def received_files(data_dir: Path) -> list[Path]:
    """Return the files of unfinished transfers."""
    return entries(data_dir / "incoming", INCOMING).files


def received_bytes(data_dir: Path) -> int:
    """Return the disk space that unfinished transfers take. This counts blocks, because the files are sparse."""
    return sum(path.stat().st_blocks * 512 for path in received_files(data_dir))


def remove_received(data_dir: Path) -> None:
    """Delete the files of unfinished transfers. Their space is freed in the background."""
    for path in received_files(data_dir):
        # If a file cannot be deleted, the next transfer or start tries again.
        with contextlib.suppress(OSError):
            descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            try:
                path.unlink()
            finally:
                close_gradually(descriptor)
