"""Writes and deletes large files in small steps, to avoid delaying syncs of the Raft log.

By default, the kernel buffers a new file and later writes it to disk all at once. The kernel also frees the space of a
deleted file all at once. With a snapshot of 200 MB, each of these operations can stall every sync on the same disk for
hundreds of milliseconds.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import threading
import time
from typing import Any, Final

SHRINK_BYTES: Final = 2 << 20
"""A file that is unlinked but still open is truncated by this much in each step."""
SHRINK_PAUSE_S: Final = 0.02
"""The pause after each step in truncating a deleted file."""


def start_writeback(descriptor: int, offset: int, length: int) -> None:
    """Ask the kernel to start writing a file range to disk. The call neither waits nor guarantees durability."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            # DONTNEED asks to drop the range from the page cache. To do so, Linux starts writing the dirty pages.
            os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)


class WritebackFile(io.FileIO):
    """A file that calls `start_writeback` after each write."""

    def write(self, data: Any, /) -> int:
        size = super().write(data)
        start_writeback(self.fileno(), self.tell() - size, size)
        return size


def close_gradually(descriptor: int) -> None:
    """Close a file. If it is large and already unlinked, a background thread first truncates it step by step.

    The descriptor must be writable. No other descriptor may still be reading the file, because truncation destroys
    the data.
    """
    # `RuntimeError` is raised while Python exits, because no thread can start then.
    with contextlib.suppress(OSError, RuntimeError):
        status = os.fstat(descriptor)
        if status.st_nlink == 0 and status.st_size > SHRINK_BYTES:
            threading.Thread(
                target=_shrink, args=(descriptor, status.st_size), name="raftkv-shrink", daemon=True
            ).start()
            return
    os.close(descriptor)


def _shrink(descriptor: int, size: int) -> None:
    with contextlib.suppress(OSError):
        for new_size in range(size - SHRINK_BYTES, 0, -SHRINK_BYTES):
            os.ftruncate(descriptor, new_size)
            time.sleep(SHRINK_PAUSE_S)
    os.close(descriptor)
