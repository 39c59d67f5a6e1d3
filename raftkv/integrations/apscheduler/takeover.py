"""Decides how much of a run's lateness is due to a takeover, and does not count. This module reads no clock.

    on time --stands by, or waits for the cluster--> waiting --active again--> catching up --no run is left--> on time

While a process waits, a scheduler is ready to run the jobs, and only the election or the cluster holds it back. So the
end of that wait is excused, up to the length of one takeover. The time to start the runs that have piled up is excused
too, up to the same length. All other lateness counts, such as a time without any scheduler or the rest of an outage.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

# A takeover lasts for the TTL, plus this long if the cluster's own leader has died together with the active process.
ELECTION_MAX: Final = timedelta(seconds=5)
# A request that takes longer than this has waited for the cluster, as it does when the cluster's leader is replaced.
REQUEST_MAX: Final = timedelta(seconds=0.25)


@dataclass(slots=True)
class _Delay:
    """The excused part of a wait, and the time at which the process had caught up, which is None until then."""

    start: datetime
    end: datetime
    caught_up_at: datetime | None = None


class Takeover:
    """Remembers this process's last wait for the election or for the cluster."""

    def __init__(self, ttl_s: float) -> None:
        self._length_max = timedelta(seconds=ttl_s) + ELECTION_MAX
        self._standing_by_since: datetime | None = None
        self._delay: _Delay | None = None

    def note_standing_by(self, now: datetime) -> None:
        """Note that this process could run jobs, but is not the active one."""
        self._standing_by_since = self._standing_by_since or now

    def note_active(self, now: datetime) -> None:
        """Note that this process is the active one."""
        if self._standing_by_since is not None:
            self._add_wait(self._standing_by_since, now)
        self._standing_by_since = None

    def note_request(self, began: datetime, now: datetime) -> None:
        """Note that a request to the cluster, such as a claim, has lasted from `began` until `now`."""
        if now - began > REQUEST_MAX:
            self._add_wait(began, now)

    def note_caught_up(self, now: datetime) -> None:
        """Note that no due run is left to claim."""
        if self._delay is not None and self._delay.caught_up_at is None:
            self._delay.caught_up_at = now

    def note_resigned(self) -> None:
        """Note that this process cannot run jobs, for example because its scheduler is paused."""
        self._standing_by_since = None
        self._delay = None

    def excused_s(self, scheduled: datetime, now: datetime) -> float:
        """Return the seconds for which the last wait has delayed the run for the time `scheduled`."""
        if (delay := self._delay) is None:
            return 0.0
        end = min(delay.caught_up_at or now, delay.end + self._length_max)
        return max(0.0, (end - max(delay.start, scheduled)).total_seconds())

    def _add_wait(self, start: datetime, end: datetime) -> None:
        # A wait that begins before the process has caught up prolongs the earlier wait.
        if self._delay is not None and self._delay.caught_up_at is None:
            start = self._delay.start
        self._delay = _Delay(max(start, end - self._length_max), end)
