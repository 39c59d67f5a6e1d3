"""The *marker*: an empty file whose name holds the number of a durable batch of the Raft log.

When an older copy of the data directory is put back in place, as by `cp -a copy/. data/`, the files are overwritten but
keep their birth (creation) times, which therefore do not reveal the copy. However, the current marker survives, because
the copy's marker has another name. A marker that is ahead of the log thus shows that the directory was rolled back.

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
"""The time between two renames of the marker under steady load. Most writes thus avoid the cost of a rename."""
BURST = 50
"""The number of renames that may follow each other without waiting for `INTERVAL_S`, after the log has been idle.
Without this allowance, the marker would miss the last of a few quick writes.
"""


def marked_batches(data_dir: Path) -> dict[Path, int]:
    """Return the batch number of each marker file. There can be two markers if an older copy was put back."""
    return {path: int(path.name.rpartition("-")[2]) for path in entries(data_dir, LOG_MARKERS).files}


def remove_markers(data_dir: Path) -> None:
    """Durably remove all markers."""
    if markers := marked_batches(data_dir):
        for path in markers:
            path.unlink()
        sync_directory(data_dir)


class LogMarker:
    """Keeps the number of a recent durable batch of the open Raft log in the name of the file `log.reached-<n>`."""

    def __init__(self, data_dir: Path, batch: int) -> None:
        """Replace all marker files by a single marker for `batch`, which must be durable."""
        remove_markers(data_dir)
        self._path = data_dir / f"log.reached-{batch}"
        self._due_at = float("-inf")
        self.move_to(batch)

    def advance(self, batch: int) -> None:
        """Rename the marker to the durable `batch`, unless that would exceed the rate limit for renames."""
        if (now := time.monotonic()) >= self._due_at:
            self._due_at = max(self._due_at, now - BURST * INTERVAL_S) + INTERVAL_S
            self.move_to(batch)

    def move_to(self, batch: int) -> None:
        """Rename the marker to the durable `batch`, regardless of the rate limit."""
        path = self._path.with_name(f"log.reached-{batch}")
        # A failed rename only makes the marker lag behind the log, which is no reason to stop the node.
        with contextlib.suppress(OSError):
            try:
                self._path.replace(path)
            except FileNotFoundError:
                write_own_file(path, b"")
            self._path = path
