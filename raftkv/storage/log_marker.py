"""The *marker*: an empty file whose name holds the number of a durable batch of the Raft log.

An older copy that is put back in place, as by `cp -a copy/. data/`, overwrites every file and keeps its birth time. But
it leaves newer names behind. A marker that is ahead of the log therefore shows that the directory was set back.

The marker is renamed only after its batch is durable, so it needs no sync: a power cut can only make it lag.
"""

from __future__ import annotations

import contextlib
import time
from pathlib import Path

from raftkv.common.file_sync import sync_directory
from raftkv.common.node_files import LOG_MARKERS
from raftkv.common.own_files import entries, write_own_file

INTERVAL_S = 0.1
"""The time between two renames under steady load, which keeps their cost away from most writes."""
BURST = 50
"""How many renames a quiet log saves up. Without them, the last of a few quick writes would stay unmarked."""


def marked_batches(data_dir: Path) -> dict[Path, int]:
    """Return the markers with their batch numbers. A copy that was put back has brought a second one."""
    return {path: int(path.name.rpartition("-")[2]) for path in entries(data_dir, LOG_MARKERS).files}


def remove_markers(data_dir: Path) -> None:
    """Durably remove all markers."""
    if markers := marked_batches(data_dir):
        for path in markers:
            path.unlink()
        sync_directory(data_dir)


class LogMarker:
    """The marker of an open log."""

    def __init__(self, data_dir: Path, batch: int) -> None:
        """Replace all markers by one for the durable `batch`."""
        remove_markers(data_dir)
        self._path = data_dir / f"log.reached-{batch}"
        self._due_at = float("-inf")
        self.move_to(batch)

    def advance(self, batch: int) -> None:
        """Note that `batch` is durable, unless the marker has been moved too often lately."""
        if (now := time.monotonic()) >= self._due_at:
            self._due_at = max(self._due_at, now - BURST * INTERVAL_S) + INTERVAL_S
            self.move_to(batch)

    def move_to(self, batch: int) -> None:
        """Note that `batch` is durable."""
        path = self._path.with_name(f"log.reached-{batch}")
        with contextlib.suppress(OSError):  # a marker that lags is no reason to stop the node
            try:
                self._path.replace(path)
            except FileNotFoundError:
                write_own_file(path, b"")
            self._path = path
