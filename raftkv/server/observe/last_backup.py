"""Remembers when the last backup was taken from this node, so that an operator notices if backups stop."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path

from raftkv._pb.maintenance_pb2 import UnconfirmedBackup
from raftkv.common.own_files import write_own_file
from raftkv.storage.data_dir import LAST_BACKUP_NAME


class LastBackup:
    """Tracks the time of the last backup that was taken from this node.

    The time is also saved in a file, so that it survives a restart. If that file is lost, the node only forgets the
    time.
    """

    def __init__(
        self, data_dir: Path, age_max_s: float, clock: Callable[[], float], wall_clock: Callable[[], float]
    ) -> None:
        self._path = data_dir / LAST_BACKUP_NAME
        self._age_max_s = age_max_s
        self._clock = clock
        self._wall_clock = wall_clock
        self._started_at = clock()
        self._unconfirmed_since: float | None = None
        self.time = 0
        """The time of the last backup in seconds since 1970, or 0 if no backup is known."""
        with contextlib.suppress(OSError, ValueError):
            self.time = int(self._path.read_text()[:12])

    def await_confirmation(self) -> None:
        """Note that a backup has been sent to a client that will confirm it."""
        self._unconfirmed_since = self._clock()

    def unconfirmed(self) -> UnconfirmedBackup:
        """Describe the last backup that has been sent and still awaits its confirmation."""
        if self._unconfirmed_since is None:
            return UnconfirmedBackup()
        return UnconfirmedBackup(exists=True, age_seconds=self._clock() - self._unconfirmed_since)

    async def confirm(self) -> None:
        """Record the backup that a client has confirmed."""
        self._unconfirmed_since = None
        await self.record()

    async def record(self) -> None:
        """Record the current time as the time of the last backup, in memory and in the file."""
        self.time = int(self._wall_clock())
        # Ignore a failure to save the time, because backups must also work on a full disk.
        with contextlib.suppress(OSError):
            await asyncio.to_thread(write_own_file, self._path, b"%d\n" % self.time)

    def overdue(self) -> str:
        """Return a description of how old the last backup is if --backup-max-age is exceeded, and "" otherwise."""
        if not self.time:
            age_s = self._clock() - self._started_at
            text = "it has run for {} s without a backup"
        elif (age_s := self._wall_clock() - self.time) >= 0:
            text = "its last backup is {} s old"
        else:
            # The backup is dated in the future, because the clock was once ahead. That must not silence the alert.
            age_s = -age_s
            text = "its last backup is dated {} s in the future"
        if not 0 < self._age_max_s < age_s:
            return ""
        return f"{text.format(int(age_s))}, and the limit is {self._age_max_s:.0f} s"
