"""The scale of a run, and when what happens."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field

YEAR_DAYS, WEEK_DAYS = 365, 7
DAYS_MIN = 14
"""A shorter run would fill the quota before a week's notice can be given."""
DAY_S_MIN = 5.5
"""A year then takes 33.5 minutes. Elections and the start of a process do not scale, and take hours at this pace."""
DAY_VARIABLE = "SOAK_DAY_S"
"""Tells a node how long a day is."""
SIZE_DIVISOR = 128
QUOTA_BYTES = (2 << 30) // SIZE_DIVISOR
DISK_BYTES = 256 << 20
"""More than its share, because LevelDB's buffers and tables do not scale."""
FULL_AT = 0.85
"""The fraction of the run at which the records that are kept for ever would fill the quota."""
BACKUP_PAUSE_S_MIN = 8.0
"""A backup starts a process, so it is hourly only if an hour is at least this long."""


@dataclass(frozen=True)
class Calendar:
    days: int
    day_s: float
    began: float = field(default_factory=time.monotonic)

    @property
    def today(self) -> float:
        return (time.monotonic() - self.began) / self.day_s

    @property
    def full_day(self) -> float:
        return FULL_AT * self.days

    @property
    def backup_days(self) -> float:
        return max(1 / 24, BACKUP_PAUSE_S_MIN / self.day_s)

    async def wait(self, days: float) -> None:
        await asyncio.sleep(days * self.day_s)

    async def until(self, day: float) -> None:
        await self.wait(max(0, day - self.today))
