"""The times at which a `ScheduledTask` runs: at a fixed interval, or by a cron expression."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from typing import Final, NamedTuple, TypeAlias
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from raftkv.client import ConfigError, Duration
from raftkv.client.options import check_seconds

UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)  # intervals are counted from here
EVERY_MIN_S: Final = 0.01


class Times(NamedTuple):
    """The scheduled times around a moment, in UTC: `previous < latest <= moment < next`."""

    previous: datetime
    latest: datetime
    next: datetime


Timetable: TypeAlias = Callable[[datetime], Times]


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
    times = partial(_cron_times, expression, zone)
    try:
        times(datetime.now(UTC))
    except (CronSimError, StopIteration, AttributeError) as error:
        raise ConfigError(
            "cron", f"{expression!r} is not like '30 2 * * MON-FRI': {str(error) or 'never due'}"
        ) from None
    return times


def _cron_times(expression: str, zone: tzinfo, moment: datetime) -> Times:
    # Search forwards from an earlier time. In the hour that the clocks repeat, a search from `moment` can miss a time.
    backwards = CronSim(expression, moment.astimezone(zone), reverse=True)
    latest, previous = next(backwards), next(backwards)
    forwards = CronSim(expression, latest)
    while (following := next(forwards)).astimezone(UTC) <= moment:
        previous, latest = latest, following
    return Times(previous.astimezone(UTC), latest.astimezone(UTC), following.astimezone(UTC))
