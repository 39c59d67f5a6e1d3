"""Simulates a power cut by discarding a killed node's unsynced writes.

The simulation truncates the newest write-ahead log of each LevelDB database to its size at the last sync, and restores
the earlier content of the file log.watermark. It assumes that LevelDB syncs its other files correctly, and it does not
simulate torn sectors or lost renames.
"""

from __future__ import annotations

import json
import os
from collections import defaultdict
from pathlib import Path

from raftkv.common.node_files import DATABASE
from raftkv.common.own_files import entries, write_own_file

TRACKING_WINDOW_S = 1.0
"""Write tracking starts this long before the node is killed. Older writes are assumed to be on disk."""


class UnsyncedWrites:
    """Tracks a node's unsynced writes, starting when this object is created.

    The node must append two kinds of JSON lines to the file `self.journal`:

    - {"database": PATH} when it first writes to a LevelDB database after tracking has started.
    - {"inode": N, "size": BYTES} whenever it syncs a file. Before that first write to a database, the node also records
      the database's existing data as synced.
    """

    def __init__(self, data_directory: Path) -> None:
        self.journal = data_directory.parent / "syncs.jsonl"
        write_own_file(self.journal, b"")
        # In the file log.watermark, the node notes its last synced write to the Raft log. It overwrites that file in
        # place without syncing it, so a power cut may undo the update. Save the content for `discard` to restore.
        self._watermark = data_directory / "log.watermark"
        self._old_watermark = self._watermark.read_bytes() if self._watermark.exists() else None

    def discard(self) -> None:
        """Discard the unsynced writes. The node must have exited."""
        # The size of each file at its last sync, by inode.
        durable_bytes: dict[int, int] = defaultdict(int)
        databases = []
        # The last line is skipped, because it may be unfinished.
        for record in map(json.loads, self.journal.read_text().split("\n")[:-1]):
            if "database" in record:
                databases.append(Path(record["database"]))
            else:
                durable_bytes[record["inode"]] = max(durable_bytes[record["inode"]], record["size"])
        for database in databases:
            # Truncate only LevelDB's newest write-ahead log. LevelDB syncs its other files before relying on them.
            logs = [file for file in entries(database, DATABASE).files if file.suffix == ".log"]
            if newest_log := max(logs, key=lambda log: int(log.stem), default=None):
                log_stat = newest_log.stat()
                os.truncate(newest_log, min(log_stat.st_size, durable_bytes[log_stat.st_ino]))
        if self._old_watermark is not None and self._watermark.exists():
            self._watermark.write_bytes(self._old_watermark)
        self.journal.unlink()
