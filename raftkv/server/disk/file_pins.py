"""Keeps LevelDB's files open, so that deleting them does not block the event loop.

LevelDB 1.22, unlike 1.23, deletes obsolete files while it holds the lock that every read and write needs.
Freeing the blocks of those files can take 100 ms. But the kernel frees a deleted file only when its last descriptor is
closed. So this module *pins* each recent file by holding an extra descriptor. LevelDB's deletion then only removes the
name. The blocks are freed later, when a background thread closes the descriptor.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from raftkv.server.tasks import Clock, Spawn, to_thread_uncancellable

START_BYTES = 1 << 20
"""Pinning starts after this many bytes have been written. Until then, LevelDB has little to delete."""
IDLE_S = 5.0
"""Pinning stops after this long without a write, so that an idle node does not keep listing its directories."""
REFRESH_S = 0.25
"""The interval at which new files are pinned and deleted files are released."""
# The pattern must not match LevelDB's file LOCK. Closing any descriptor of that file would release the
# database's POSIX lock.
_DATA_FILE = re.compile(r"(\d+)\.(log|ldb)")


class FilePins:
    """Keeps the newest files of the given LevelDB databases open (*pinned*) while those databases receive writes."""

    def __init__(
        self, get_directories: Callable[[], Sequence[Path]], pins_max: int, spawn: Spawn, clock: Clock
    ) -> None:
        """
        Args:
            get_directories: returns the current directories of the databases.
            pins_max: how many descriptors may be used in total.
            spawn: starts a background task, given its coroutine and name.
        """
        self._get_directories = get_directories
        self._pins_max = pins_max
        self._spawn = spawn
        self._clock = clock
        self._descriptors: dict[str, int] = {}  # by file path
        self._written_bytes = 0  # since pinning last stopped
        self._last_write_at = 0.0
        self._is_running = False

    def on_written(self, byte_count: int) -> None:
        """Record a write to the databases, and start pinning if necessary."""
        self._written_bytes += byte_count
        self._last_write_at = self._clock()
        if not self._is_running and self._written_bytes >= START_BYTES and self._pins_max:
            self._is_running = True
            self._spawn(self._pin_until_idle(), "file-pins")

    async def _pin_until_idle(self) -> None:
        try:
            while self._clock() - self._last_write_at < IDLE_S:
                # If this task is cancelled, it still waits for the thread to finish.
                await to_thread_uncancellable(self._pin_newest_files, self._get_directories())
                await asyncio.sleep(REFRESH_S)
        finally:
            # The empty set releases all pins.
            await to_thread_uncancellable(self._pin_exactly, set())
        self._is_running = False
        self._written_bytes = 0

    def _pin_newest_files(self, directories: Sequence[Path]) -> None:
        count = self._pins_max // len(directories)
        self._pin_exactly({path for directory in directories for path in _list_newest_files(directory, count)})

    def _pin_exactly(self, paths: set[str]) -> None:
        for path in self._descriptors.keys() - paths:
            # A failed close loses no data, because the descriptor is read-only.
            with contextlib.suppress(OSError):
                os.close(self._descriptors.pop(path))
        for path in paths - self._descriptors.keys():
            # LevelDB may have deleted the file already.
            with contextlib.suppress(OSError):
                self._descriptors[path] = os.open(path, os.O_RDONLY)


def _list_newest_files(directory: Path, count: int) -> list[str]:
    """Return the paths of the `count` newest data files.

    LevelDB is most likely to delete these files, because it soon compacts new logs and tables into other tables.
    """
    try:
        # Use `os.listdir`, because creating a `Path` for each of many files is slow.
        names = os.listdir(directory)  # noqa: PTH208
    except OSError:
        # The directory is gone, because a received Raft snapshot has replaced the database.
        return []
    numbered_names = [(int(match[1]), name) for name in names if (match := _DATA_FILE.fullmatch(name))]
    return [f"{directory}/{name}" for _, name in sorted(numbered_names, reverse=True)[:count]]
