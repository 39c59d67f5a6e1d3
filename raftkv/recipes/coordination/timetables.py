"""The times at which a `ScheduledTask` runs: at a fixed interval, or by a cron expression."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from datetime import timezone as fixed_zone
from functools import partial
from typing import Final, NamedTuple, TypeAlias
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from raftkv.client import ConfigError, Duration
from raftkv.client.for_recipes import check_seconds

# The scheduled times of a fixed interval are counted from this time.
UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
EVERY_MIN_S: Final = 0.01
# The longest interval of a schedule, which is over 300 years. A much longer interval would put scheduled times outside
# the range of `datetime`.
EVERY_MAX_S: Final = 1e10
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
    """The arguments of `timetable`, as the cluster stores them. `str()` returns a description of the schedule."""

    every: float | None = None
    offset: float = 0.0
    cron: str | None = None
    timezone: str | None = None

    @classmethod
    def of(cls, every: Duration | None, offset: Duration, cron: str | None, timezone: str | tzinfo | None) -> Settings:
        """Create the settings from arguments that the function `timetable` has already validated."""
        if cron is not None:
            return cls(cron=" ".join(cron.split()), timezone=_zone_text(timezone))
        return cls(check_seconds("every", every), check_seconds("offset", offset, allow_zero=True))

    def timetable(self, *, days_must_both_match: bool = False) -> Timetable:
        """Return the timetable for these settings. Raise ConfigError if this machine cannot compute its times.

        Args:
            days_must_both_match: require both the day of the month and the day of the week to match, as Celery does. In
                cron, it is enough that one of them matches.
        """
        fields = (self.cron or "").split()
        if days_must_both_match and "*" not in (fields[2], fields[4]):
            by_date = timetable(None, 0, " ".join([*fields[:4], "*"]), self.timezone)
            return partial(_weekday_times, by_date, set(map(int, fields[4].split(","))), _zone(self.timezone or UTC))
        return timetable(self.every, self.offset, self.cron, self.timezone)

    @property
    def has_private_zone(self) -> bool:
        """Whether the time zone is an object without a name, which only the job's own processes know."""
        # `_zone_text` stores a zone without a name in angle brackets. Earlier releases stored its `repr`, which may
        # have parentheses instead.
        return any(sign in (self.timezone or "") for sign in "(<")

    def __str__(self) -> str:
        if self.every is None:
            return f"{self.cron} ({self.timezone or 'UTC'})"
        return f"every {self.every:.10g} s" + (f", offset {self.offset:.10g} s" if self.offset else "")


def times_between(times_around: Timetable, after: datetime, until: datetime) -> list[datetime]:
    """Return the scheduled times in (`after`, `until`], latest first, but at most `MISSED_COUNT_MAX`."""
    found: list[datetime] = []
    while len(found) < MISSED_COUNT_MAX and (times := times_around(until)).latest > after:
        found.append(times.latest)
        until = times.previous
    return found


def timetable(every: Duration | None, offset: Duration, cron: str | None, timezone: str | tzinfo | None) -> Timetable:
    """Validate the scheduling arguments of `ScheduledTask`, and return the timetable that they describe."""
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
    return partial(interval_times, UNIX_EPOCH + timedelta(seconds=offset_s), timedelta(seconds=every_s))


def interval_times(first: datetime, interval: timedelta, moment: datetime) -> Times:
    """Return the scheduled times around `moment`, for a schedule that includes `first` and repeats every `interval`."""
    latest = first + (moment - first) // interval * interval
    return Times(latest - interval, latest, latest + interval)


def _zone_text(timezone: str | tzinfo | None) -> str | None:
    """Return the text under which `timezone` is stored, or None for UTC.

    `_zone` turns the text back into the same time zone. If no such text exists, return a description in angle brackets.
    """
    if not isinstance(timezone, tzinfo):
        return timezone or None
    if path := re.fullmatch(r"tzfile\('.*/zoneinfo/(.+)'\)", str(timezone)):  # a zone from dateutil
        return path[1]
    # Store a fixed offset as a number, because its name, such as CET, may also name a zone with daylight saving time.
    if not isinstance(timezone, ZoneInfo) and (offset := _fixed_offset(timezone)) is not None:
        return str(fixed_zone(offset)) if offset else None
    text = re.sub(" at 0x[0-9a-fA-F]+", "", str(timezone))
    try:
        _zone(text)
    except ConfigError:
        return f"<{text.strip('<>')}>"
    return text


def _fixed_offset(zone: tzinfo) -> timedelta | None:
    """Return the zone's offset from UTC if that offset is fixed, and otherwise None.

    For a zone with daylight saving time, `utcoffset(None)` should return None, but some classes return their standard
    offset or raise an error. So the offset is also checked in January and in July.
    """
    try:
        if (offset := zone.utcoffset(None)) is None:
            return None
    except AttributeError, TypeError:
        return None
    return offset if all(datetime(2026, month, 15, tzinfo=zone).utcoffset() == offset for month in (1, 7)) else None


def _zone(timezone: str | tzinfo) -> tzinfo:
    try:
        if isinstance(timezone, tzinfo):
            return timezone
        if offset := re.fullmatch(r"UTC([+-][0-9:]+)", timezone):
            return datetime.strptime(offset[1], "%z").tzinfo or UTC
        return ZoneInfo(timezone)
    except KeyError, ValueError, TypeError, OSError:
        text = f"{timezone!r} is not a time zone such as 'Europe/Berlin', or the package tzdata is missing"
        raise ConfigError("timezone", text) from None


def _cron_timetable(expression: str, timezone: str | tzinfo) -> Timetable:
    zone = _zone(timezone)
    try:
        times = partial(_cron_times, _for_cronsim(expression), zone)
        times(datetime.now(UTC))
    except (CronSimError, StopIteration, AttributeError) as error:
        raise ConfigError(
            "cron", f"{expression!r} is not like '30 2 * * MON-FRI': {str(error) or 'never due'}"
        ) from None
    return times


def _for_cronsim(expression: str) -> str:
    """Rewrite the cron syntax that cronsim lacks: nicknames such as "@daily", and ranges of days that end on Sunday."""
    fields = expression.split()
    if len(fields) == 1 and fields[0].startswith("@"):
        if fields[0].lower() not in NICKNAMES:
            raise ConfigError("cron", f"{expression!r} is none of {', '.join(NICKNAMES)}")
        return NICKNAMES[fields[0].lower()]
    if fields:
        fields[-1] = re.sub(r"(?i)\b(MON|TUE|WED|THU|FRI|SAT|[1-7])-(?:SUN|0)\b", r"\1-7", fields[-1])
    return " ".join(fields)


def _cron_times(expression: str, zone: tzinfo, moment: datetime) -> Times:
    # Search forwards from an earlier scheduled time. In the hour that is repeated when daylight saving time ends, a
    # search from `moment` can miss a time.
    backwards = CronSim(expression, moment.astimezone(zone), reverse=True)
    latest = next(backwards)
    previous = next(backwards)
    forwards = CronSim(expression, latest)
    while (following := next(forwards)).astimezone(UTC) <= moment:
        previous, latest = latest, following
    return Times(previous.astimezone(UTC), latest.astimezone(UTC), following.astimezone(UTC))


def _weekday_times(by_date: Timetable, weekdays: set[int], zone: tzinfo, moment: datetime) -> Times:
    """Return the times of `by_date` around `moment`, counting only the times on `weekdays`, where 0 is Sunday."""

    def on_weekday(time: datetime, *, forwards: bool) -> datetime:
        while (local := time.astimezone(zone)).isoweekday() % 7 not in weekdays:
            midnight = local.replace(hour=0, minute=0, second=0, fold=0) + timedelta(days=forwards)
            times = by_date(midnight.astimezone(UTC) - timedelta(seconds=1))
            time = times.next if forwards else times.latest
        return time

    latest = on_weekday(by_date(moment).latest, forwards=False)
    previous = on_weekday(by_date(latest).previous, forwards=False)
    return Times(previous, latest, on_weekday(by_date(moment).next, forwards=True))
