"""Remembers when the last backup was taken from this node, so that backups which have stopped get noticed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from raftkv.common.own_files import write_own_file
from raftkv.storage.data_dir import LAST_BACKUP_NAME


class LastBackup:
    """The time is also kept in a file, for the next start. Losing that file costs nothing but the time."""

    def __init__(
        self, data_dir: Path, age_max_s: float, clock: Callable[[], float], wall_clock: Callable[[], float]
    ) -> None:
        self._path = data_dir / LAST_BACKUP_NAME
        self._age_max_s = age_max_s
        self._clock = clock
        self._wall_clock = wall_clock
        self._started_at = clock()
        self.time = 0
        """In seconds since 1970; 0 if no backup is known."""
        with contextlib.suppress(OSError, ValueError):
            self.time = int(self._path.read_text()[:12])

    async def record(self) -> None:
        """Note that a backup has just been saved."""
        self.time = int(self._wall_clock())
        with contextlib.suppress(OSError):  # backups also work on a full disk
            await asyncio.to_thread(write_own_file, self._path, b"%d\n" % self.time)

    def overdue(self) -> str:
        """Describe by how much --backup-max-age is exceeded, or return "" if it is not."""
        if not self.time:
            age_s = self._clock() - self._started_at
            text = "it has run for {} s without a backup"
        elif (age_s := self._wall_clock() - self.time) >= 0:
            text = "its last backup is {} s old"
        else:  # a clock that was once ahead must not silence the alert
            age_s = -age_s
            text = "its last backup is dated {} s in the future"
        if not 0 < self._age_max_s < age_s:
            return ""
        return f"{text.format(int(age_s))}, and the limit is {self._age_max_s:.0f} s"
