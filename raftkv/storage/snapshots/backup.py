"""Reads backup files. A backup is a snapshot of a raftkv cluster, followed by the SHA-256 of that snapshot.

This is what `raftkv snapshot save` writes. For what `etcdctl snapshot save` gets from raftkv, see
`raftkv.server.snapshots.portable`; for snapshots of an etcd cluster, `raftkv.storage.etcd.bolt`.

`Backup` streams the file once, in bounded memory. It checks two digests: the one in the snapshot's trailer, and the
SHA-256 that follows the snapshot. Both are at the end of the file. The content must therefore not be trusted until the
whole file has been read.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO

from raftkv.raft.types import SnapshotMeta
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.files import SequentialReader
from raftkv.storage.snapshots.format import ALIGNMENT_BYTES, DIGEST_BYTES, SnapshotParser

ShowProgress = Callable[[int, int], None]
"""A progress callback, called with (bytes read, file size). The trailing SHA-256 is counted as read from the start,
so progress reaches 100% at the end of the snapshot.
"""


class _SnapshotReader:
    """A file-like reader that shows its progress, and stops before the backup's trailing SHA-256."""

    def __init__(self, file: IO[bytes], size: int, show_progress: ShowProgress | None) -> None:
        self._file = file
        self._size = size
        self._show_progress = show_progress
        self._unread_bytes = max(0, size - DIGEST_BYTES)

    def read(self, length: int, /) -> bytes:
        data = self._file.read(min(length, self._unread_bytes))
        self._unread_bytes -= len(data)
        if self._show_progress is not None:
            self._show_progress(self._size - self._unread_bytes, self._size)
        return data


class Backup:
    """An open backup. Iteration yields its state as (key, value) pairs, block by block, in key order."""

    def __init__(self, path: Path, file: IO[bytes], show_progress: ShowProgress | None = None) -> None:
        self.path = path
        self.size = os.fstat(file.fileno()).st_size
        self.digest = b""
        """The SHA-256 that follows the snapshot; empty until an iteration has reached the end of the file."""
        self._file = file
        with self._file_name_in_errors():
            self._parser = SnapshotParser(_SnapshotReader(file, self.size, show_progress))
            # The snapshot is padded to a multiple of ALIGNMENT_BYTES, so the remainder must be the trailing SHA-256.
            if self.size % ALIGNMENT_BYTES != DIGEST_BYTES:
                raise SnapshotFailed(
                    f"invalid backup size ({self.size} bytes): the file is truncated or has extra data"
                )

    @property
    def meta(self) -> SnapshotMeta:
        """The index and term of the last entry in the backup, and the cluster's membership as of that entry."""
        return self._parser.meta

    def __iter__(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Read the file to its end and check both digests.

        Raises:
            SnapshotFailed: the file is damaged. The caller must discard the blocks that it has already read.
        """
        blocks = iter(self._parser)
        while True:
            with self._file_name_in_errors():
                block = next(blocks, None)
                if block is None:
                    break
            yield block
        with self._file_name_in_errors():
            if self._file.read(DIGEST_BYTES) != self._parser.whole_digest:
                raise SnapshotFailed("the checksum at the end of the backup does not match its content")
        self.digest = self._parser.whole_digest

    def preview(self) -> Iterator[list[tuple[bytes, bytes]]]:
        """Yield the blocks from the start, without affecting the main iteration. The caller may stop early."""
        with self._file_name_in_errors():
            yield from SnapshotParser(SequentialReader(self._file.fileno(), 0, self.size - DIGEST_BYTES))

    @contextlib.contextmanager
    def _file_name_in_errors(self) -> Iterator[None]:
        """Re-raise read and format errors as SnapshotFailed, with the file's name in the message."""
        try:
            yield
        except (SnapshotFailed, OSError) as error:
            raise SnapshotFailed(f"{self.path}: {error}") from error


@contextlib.contextmanager
def open_backup(path: Path, show_progress: ShowProgress | None = None) -> Iterator[Backup]:
    """Open a backup file.

    Raises:
        SnapshotFailed: the file cannot be read, or is not a backup.
    """
    try:
        file = path.open("rb", buffering=1 << 20)
    except OSError as error:
        raise SnapshotFailed(str(error)) from error
    with file:
        yield Backup(path, file, show_progress)
