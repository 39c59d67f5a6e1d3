"""Decides how much of a run's lateness is due to a takeover, and does not count. This module reads no clock.

    not campaigning --campaign--> standing by --elected--> active --leadership lost--> standing by

While a process stands by, a scheduler is ready to run the jobs, and only the election holds it back. So the end of that
wait is excused, up to the length of one takeover. All other lateness counts, such as a time without any scheduler or
the rest of a long outage.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

# A takeover lasts for the TTL, plus this long if the cluster's own leader has died together with the active process.
ELECTION_MAX: Final = timedelta(seconds=5)


class Takeover:
    """Remembers the wait that has ended when this process last became active."""

    def __init__(self, ttl_s: float) -> None:
        self._length_max = timedelta(seconds=ttl_s) + ELECTION_MAX
        self._standing_by_since: datetime | None = None
        # The start and the end of the excused time, or None before the first takeover.
        self._excused: tuple[datetime, datetime] | None = None

    def note_standing_by(self, now: datetime) -> None:
        """Note that this process could run jobs, but is not the active one."""
        self._standing_by_since = self._standing_by_since or now

    def note_active(self, now: datetime) -> None:
        """Note that this process is the active one."""
        if self._standing_by_since is not None:
            self._excused = max(self._standing_by_since, now - self._length_max), now
        self._standing_by_since = None

    def note_resigned(self) -> None:
        """Note that this process cannot run jobs, for example because its scheduler is paused."""
        self._standing_by_since = None

    def excused_s(self, scheduled: datetime) -> float:
        """Return the seconds for which the last takeover has delayed the run for the time `scheduled`."""
        if self._excused is None:
            return 0.0
        start, end = self._excused
        return max(0.0, (end - max(start, scheduled)).total_seconds())
