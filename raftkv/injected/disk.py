"""Lets the disk of this process be slow or full, and records what was synced before a power cut."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import time
from pathlib import Path
from typing import Any

from raftkv.storage.engine import Engine

_STEP_S = 0.02  # a slow sync sleeps in steps, so that it ends when the fault does


class Disk:
    """Replaces `Engine.write`, `os.fsync` and `shutil.disk_usage`."""

    def __init__(self) -> None:
        self._sync_s = 0.0
        self._is_full = False
        self._journal: _SyncJournal | None = None
        engine_write, os_fsync, disk_usage = Engine.write, os.fsync, shutil.disk_usage

        def write(engine: Engine, batch: Any, *, sync: bool) -> None:
            if self._journal is not None:
                self._journal.before_write(engine.path)
            if sync and self._sync_s:
                self._wait()
            engine_write(engine, batch, sync=sync)
            if sync and self._journal is not None:
                self._journal.database_synced(engine.path)

        def fsync(descriptor: Any) -> None:
            self._wait()
            os_fsync(descriptor)
            if self._journal is not None:
                self._journal.file_synced(os.fstat(descriptor))

        def usage(path: Any) -> Any:
            true = disk_usage(path)
            return true._replace(used=true.total, free=0) if self._is_full else true

        Engine.write = write  # type: ignore[method-assign, assignment]
        os.fsync = fsync  # type: ignore[assignment]
        shutil.disk_usage = usage

    def set(self, sync_s: float, is_full: bool, journal: str | None) -> None:
        """Let each sync take `sync_s` longer. If `journal` is given, record syncs in this file."""
        self._sync_s, self._is_full = sync_s, is_full
        self._journal = None if journal is None else self._journal or _SyncJournal(Path(journal))

    def _wait(self) -> None:
        began = time.perf_counter()
        while (left_s := began + self._sync_s - time.perf_counter()) > 0:
            time.sleep(min(left_s, _STEP_S))


class _SyncJournal:
    """Says how much of LevelDB's logs is durable. `raftkv.local.faults.power` reads it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._databases: set[Path] = set()

    def before_write(self, database: Path) -> None:
        if database not in self._databases:
            self._databases.add(database)
            self.database_synced(database)  # the system may have written all earlier data by itself
            self._add(database=str(database))

    def database_synced(self, database: Path) -> None:
        for log in database.glob("*.log"):
            with contextlib.suppress(FileNotFoundError):  # LevelDB has replaced it by a table
                self.file_synced(log.stat())

    def file_synced(self, file: os.stat_result) -> None:
        self._add(inode=file.st_ino, size=file.st_size)

    def _add(self, **record: object) -> None:
        with self._path.open("a") as journal:
            journal.write(json.dumps(record) + "\n")
