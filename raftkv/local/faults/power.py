"""Takes from a killed node's files what a power cut would take: the writes that were not synced."""

from __future__ import annotations

import json
import os
from collections import defaultdict
from pathlib import Path

WINDOW_S = 1.0
"""Writes of this last time are lost unless they were synced. Older ones count as written by the system."""


class UnsyncedWrites:
    """What one node writes from now on without a sync. The node must record its syncs in `journal`."""

    def __init__(self, data: Path) -> None:
        self.journal = data.parent / "syncs.jsonl"
        self.journal.write_bytes(b"")
        # A node overwrites the watermark in place, and never syncs it.
        self._watermark = data / "log.watermark"
        self._old_watermark = self._watermark.read_bytes() if self._watermark.exists() else None

    def lose(self) -> None:
        """Undo these writes. The node must have ended."""
        durable_bytes: dict[int, int] = defaultdict(int)  # by inode
        databases = []
        for record in map(json.loads, self.journal.read_text().split("\n")[:-1]):  # the last line may be unfinished
            if "database" in record:
                databases.append(Path(record["database"]))
            else:
                durable_bytes[record["inode"]] = max(durable_bytes[record["inode"]], record["size"])
        for database in databases:
            # LevelDB syncs its other files by itself, before it relies on them.
            if newest := max(database.glob("*.log"), key=lambda log: int(log.stem), default=None):
                file = newest.stat()
                os.truncate(newest, min(file.st_size, durable_bytes[file.st_ino]))
        if self._old_watermark is not None and self._watermark.exists():
            self._watermark.write_bytes(self._old_watermark)
        self.journal.unlink()
