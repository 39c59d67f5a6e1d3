"""The times at which a `ScheduledTask` runs: at a fixed interval, or by a cron expression."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from typing import Final, NamedTuple, TypeAlias
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from raftkv.client import ConfigError, Duration
from raftkv.client.options import check_seconds

UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)  # intervals are counted from here
EVERY_MIN_S: Final = 0.01
EVERY_MAX_S: Final = 1e10  # over 300 years; a datetime cannot lie much further from 1970
MISSED_COUNT_MAX: Final = 1000
NICKNAMES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}


class Times(NamedTuple):
    """The scheduled times around a moment, in UTC: `previous < latest <= moment < next`."""

    previous: datetime
    latest: datetime
    next: datetime


Timetable: TypeAlias = Callable[[datetime], Times]


@dataclass(frozen=True, slots=True)
class Settings:
    """The arguments of `timetable`, as the cluster stores them. `str` describes them."""

    every: float | None = None
    offset: float = 0.0
    cron: str | None = None
    timezone: str | None = None

    @classmethod
    def of(cls, every: Duration | None, offset: Duration, cron: str | None, timezone: str | tzinfo | None) -> Settings:
        """Convert arguments that `timetable` has accepted."""
        if cron is not None:
            return cls(cron=" ".join(cron.split()), timezone=str(timezone) if timezone and timezone != UTC else None)
        return cls(check_seconds("every", every), check_seconds("offset", offset, allow_zero=True))

    def timetable(self) -> Timetable:
        """Raise ConfigError if this machine cannot compute the times."""
        return timetable(self.every, self.offset, self.cron, self.timezone)

    def __str__(self) -> str:
        if self.every is None:
            return f"{self.cron} ({self.timezone or 'UTC'})"
        return f"every {self.every:.10g} s" + (f", offset {self.offset:.10g} s" if self.offset else "")


def is_far_from(times: Times, done: datetime) -> bool:
    """Return whether `done`, which may belong to an unknown schedule, is too early to stand for `times.latest`."""
    return times.latest - done > (times.latest - times.previous) / 2


def count_missed(times_around: Timetable, done: datetime, time: datetime) -> int:
    """Count the scheduled times between `done` and `time`, up to `MISSED_COUNT_MAX`."""
    count, times = 0, times_around(time)
    while count < MISSED_COUNT_MAX and (times := times_around(times.previous)).latest > done:
        count += 1
    return count


def timetable(every: Duration | None, offset: Duration, cron: str | None, timezone: str | tzinfo | None) -> Timetable:
    """Check the arguments of `ScheduledTask` that say when it runs."""
    offset_s = check_seconds("offset", offset, allow_zero=True)
    if cron is not None:
        if every is not None or offset_s:
            raise ConfigError("cron", "cannot be combined with `every` or `offset`")
        return _cron_timetable(cron, timezone or UTC)
    if every is None:
        raise ConfigError("every", "missing: give `every` or `cron`")
    if timezone is not None:
        raise ConfigError("timezone", "applies only to `cron`")
    every_s = check_seconds("every", every)
    if every_s < EVERY_MIN_S:
        raise ConfigError("every", f"{every!r} is less than {EVERY_MIN_S:g} s")
    if every_s > EVERY_MAX_S:
        raise ConfigError("every", f"{every!r} is more than {EVERY_MAX_S:.0f} s")
    if offset_s >= every_s:
        raise ConfigError("offset", f"{offset!r} must be at least 0 and less than `every`")
    return partial(_interval_times, UNIX_EPOCH + timedelta(seconds=offset_s), timedelta(seconds=every_s))


def _interval_times(first: datetime, interval: timedelta, moment: datetime) -> Times:
    latest = first + (moment - first) // interval * interval
    return Times(latest - interval, latest, latest + interval)


def _cron_timetable(expression: str, timezone: str | tzinfo) -> Timetable:
    try:
        zone = timezone if isinstance(timezone, tzinfo) else ZoneInfo(timezone)
    except (KeyError, ValueError, TypeError, OSError):
        text = f"{timezone!r} is not a time zone such as 'Europe/Berlin', or the package tzdata is missing"
        raise ConfigError("timezone", text) from None
    try:
        times = partial(_cron_times, _for_cronsim(expression), zone)
        times(datetime.now(UTC))
    except (CronSimError, StopIteration, AttributeError) as error:
        raise ConfigError(
            "cron", f"{expression!r} is not like '30 2 * * MON-FRI': {str(error) or 'never due'}"
        ) from None
    return times


def _for_cronsim(expression: str) -> str:
    """Rewrite what a crontab accepts and cronsim does not: nicknames, and ranges of days that end on Sunday."""
    fields = expression.split()
    if len(fields) == 1 and fields[0].startswith("@"):
        if fields[0].lower() not in NICKNAMES:
            raise ConfigError("cron", f"{expression!r} is none of {', '.join(NICKNAMES)}")
        return NICKNAMES[fields[0].lower()]
    if fields:
        fields[-1] = re.sub(r"(?i)\b(MON|TUE|WED|THU|FRI|SAT|[1-7])-(?:SUN|0)\b", r"\1-7", fields[-1])
    return " ".join(fields)


def _cron_times(expression: str, zone: tzinfo, moment: datetime) -> Times:
    # Search forwards from an earlier time. In the hour that the clocks repeat, a search from `moment` can miss a time.
    backwards = CronSim(expression, moment.astimezone(zone), reverse=True)
    latest, previous = next(backwards), next(backwards)
    forwards = CronSim(expression, latest)
    while (following := next(forwards)).astimezone(UTC) <= moment:
        previous, latest = latest, following
    return Times(previous.astimezone(UTC), latest.astimezone(UTC), following.astimezone(UTC))
