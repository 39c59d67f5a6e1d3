"""Injects disk faults into this process: slow syncs and a full disk. Also tracks syncs for simulated power cuts."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

from raftkv.raft.room import UNREPORTED, Capacity, Room, Space
from raftkv.storage.leveldb.engine import Engine

# A delayed sync sleeps in short steps, so that it finishes soon after the fault is removed.
_SLEEP_STEP_S = 0.02


class Disk:
    """Monkey-patches `Engine.write` (raftkv's LevelDB wrapper), `os.fsync`, `shutil.disk_usage` and `Room`."""

    def __init__(self) -> None:
        self._sync_delay_s = 0.0
        self._is_full = False
        # The journal records which data would survive a power cut.
        self._journal: _SyncJournal | None = None
        engine_write = Engine.write
        os_fsync = os.fsync
        disk_usage = shutil.disk_usage
        set_own = Room.set_own

        def write(engine: Engine, batch: Any, *, sync: bool) -> None:
            if self._journal is not None:
                self._journal.before_write(engine.path)
            if sync and self._sync_delay_s:
                self._delay_sync()
            engine_write(engine, batch, sync=sync)
            if sync and self._journal is not None:
                self._journal.database_synced(engine.path)

        def fsync(descriptor: Any) -> None:
            self._delay_sync()
            os_fsync(descriptor)
            if self._journal is not None:
                self._journal.file_synced(os.fstat(descriptor))

        def usage(path: Any) -> Any:
            real_usage = disk_usage(path)
            return real_usage._replace(used=real_usage.total, free=0) if self._is_full else real_usage

        def set_space(room: Room, space: Space, capacity: Capacity = UNREPORTED) -> None:
            # The full-disk fault is meant to raise the NOSPACE alarm, so hide the full disk from the Raft layer.
            # Otherwise the leader would stop sending entries to this node, and the cluster would continue without an
            # alarm.
            set_own(room, Space.AMPLE if self._is_full else space, capacity)

        Room.set_own = set_space  # type: ignore[method-assign, assignment]
        Engine.write = write  # type: ignore[method-assign, assignment]
        os.fsync = fsync  # type: ignore[assignment]
        shutil.disk_usage = usage

    def set(self, sync_delay_s: float, is_full: bool, journal_path: str | None) -> None:
        """Set the extra delay per sync and whether the disk appears full. Record syncs in `journal_path`, if given."""
        self._sync_delay_s = sync_delay_s
        self._is_full = is_full
        self._journal = None if journal_path is None else self._journal or _SyncJournal(Path(journal_path))

    def _delay_sync(self) -> None:
        started_at = time.perf_counter()
        while (remaining_s := started_at + self._sync_delay_s - time.perf_counter()) > 0:
            time.sleep(min(remaining_s, _SLEEP_STEP_S))


class _SyncJournal:
    """A JSON-lines file that records how much of each file is synced. It has two kinds of records:

        {"database": PATH}             the LevelDB database in this directory is tracked from here on
        {"inode": N, "size": BYTES}    a file, such as a LevelDB write-ahead log, was synced at this size

    To simulate a power cut, `raftkv.local.faults.power` reads this journal and discards unsynced log data.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._tracked_databases: set[Path] = set()

    def before_write(self, database: Path) -> None:
        if database not in self._tracked_databases:
            self._tracked_databases.add(database)
            # The OS may already have flushed the data written before tracking began, so record that data as synced.
            self.database_synced(database)
            self._append_record(database=str(database))

    def database_synced(self, database: Path) -> None:
        for log in database.glob("*.log"):
            # LevelDB may just have compacted and deleted this log.
            with contextlib.suppress(FileNotFoundError):
                self.file_synced(log.stat())

    def file_synced(self, file_stat: os.stat_result) -> None:
        self._append_record(inode=file_stat.st_ino, size=file_stat.st_size)

    def _append_record(self, **record: object) -> None:
        with self._path.open("a") as journal:
            journal.write(json.dumps(record) + "\n")
