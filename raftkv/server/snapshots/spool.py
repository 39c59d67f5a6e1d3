"""Measures the parts of a backup before they are sent, and keeps them so that they need not be written twice."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from raftkv.storage.checksum import crc32c
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.format import Writable
from raftkv.storage.snapshots.large_files import WritebackFile

_CHUNK_BYTES: Final = 512 << 10


class Part[T](NamedTuple):
    """A measured part of a backup."""

    result: T
    """What the function that writes the part has returned."""
    size_bytes: int
    write: Callable[[Writable], object]
    """Writes the part to a stream."""


class Spool:
    """A temporary file for the parts of one backup. A part that does not fit is only measured, and written again."""

    def __init__(self, descriptor: int = -1, bytes_max: int = 0) -> None:
        """Use up to `bytes_max` of the empty file `descriptor`, which stays open. The default is to keep nothing."""
        self._descriptor = descriptor
        self._bytes_max = bytes_max
        self._size_bytes = 0
        self._unwritten = bytearray()
        # The CRC32C of the part that is being measured. etcd's format has no checksum of its own that would reveal a
        # fault of the disk between writing the file and reading it.
        self._checksum = 0

    def measure[T](self, write: Callable[[Writable], T]) -> Part[T]:
        """Run `write`, which must produce the same bytes whenever it runs, and return the part that it has written.

        Raises:
            OSError: the disk is full or fails.
        """
        start = self._size_bytes
        self._checksum = 0
        result = write(self)
        self._flush()
        if self._size_bytes <= self._bytes_max:
            return Part(result, self._size_bytes - start, partial(self._copy, start, self._size_bytes, self._checksum))
        return Part(result, self._size_bytes - start, write)

    def write(self, data: bytes, /) -> None:
        """Append to the part that is being measured."""
        self._size_bytes += len(data)
        if self._size_bytes <= self._bytes_max:
            self._checksum = crc32c(data, self._checksum)
            self._unwritten += data
            if len(self._unwritten) >= _CHUNK_BYTES:
                self._flush()

    def _flush(self) -> None:
        while self._unwritten:
            with WritebackFile(self._descriptor, "w", closefd=False) as file:
                del self._unwritten[: file.write(self._unwritten)]

    def _copy(self, start: int, stop: int, expected_checksum: int, stream: Writable) -> None:
        checksum = 0
        for offset in range(start, stop, _CHUNK_BYTES):
            chunk = os.pread(self._descriptor, min(_CHUNK_BYTES, stop - offset), offset)
            checksum = crc32c(chunk, checksum)
            stream.write(chunk)
        if checksum != expected_checksum:
            raise SnapshotFailed("its temporary file has changed on the disk")
