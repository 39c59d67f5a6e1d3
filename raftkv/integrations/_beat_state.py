"""The stored state of one entry of Celery beat, and how it changes with the entry. No I/O.

Celery decides when an entry is due, from `last_run_at`. After a change, `owing.settle` decides what that must be.
The stored JSON has the fields of `State` that are neither None nor False, and a random `claim`.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import uuid
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta, tzinfo
from functools import partial
from typing import Any, Final

from celery import schedules

from raftkv import ConfigError
from raftkv.recipes.coordination import owing, timetables
from raftkv.recipes.coordination.job_records import DAMAGE, JobRun, decode_settings, decode_time, entry_for
from raftkv.recipes.coordination.timetables import Settings, Times, Timetable

_CRON_FIELDS: Final = {"minute": 60, "hour": 24, "day_of_month": 31, "month_of_year": 12, "day_of_week": 7}
_OPTIONAL_TIMES: Final = ("added_at", "last_run", "skip_until", "kept")
_INSTANT: Final = timedelta(seconds=1)


@dataclass(frozen=True, slots=True)
class State:
    """The value of an entry's key."""

    last_run_at: datetime
    total_run_count: int
    crontab: str | None  # a digest; "" for another kind of schedule, and None if release 0.4.0 has written the state
    times: Settings | None  # of a crontab or an interval
    added_at: datetime | None = None
    is_moved: bool = False  # whether `last_run_at` was set without a run
    last_run: datetime | None = None  # the scheduled time of the last real run, if `last_run_at` does not tell
    is_awaited: bool = False  # the entry is retired, but only by an instance that is older than the entry
    skip_until: datetime | None = None  # these two are as in `owing.Ledger`, until the next claim
    kept: datetime | None = None

    @classmethod
    def of_new(cls, entry: Any) -> State:
        """Return the first state of an entry, which counts from now."""
        return cls(_now(entry), 0, _digest(entry), _settings(entry), datetime.now(UTC), is_moved=True)

    @classmethod
    def decode(cls, value: bytes) -> State | None:
        """Parse a stored state. Return None if it is damaged."""
        try:
            members = json.loads(value)
            count = int(members["total_run_count"])
            times = members.get("times")
            moments = {name: decode_time(members[name]) for name in _OPTIONAL_TIMES if name in members}
            return cls(
                decode_time(members["last_run_at"]),
                count,
                members.get("crontab"),
                decode_settings(times) if times else None,
                is_moved=bool(members.get("is_moved")) or not count,
                is_awaited=bool(members.get("is_awaited")),
                **moments,
            )
        except DAMAGE:
            return None

    def encode(self) -> str:
        """Return a value that differs from all others, as `JobGroup.claim` needs it."""
        members = {name: value for name, value in asdict(self).items() if value is not None and value is not False}
        return json.dumps(members | {"claim": uuid.uuid4().hex}, default=datetime.isoformat)

    def describes(self, entry: Any) -> bool:
        """Return whether this state was written for the entry's schedule."""
        return self.crontab == _digest(entry) and self.times == _settings(entry)

    def copy_to(self, entry: Any) -> None:
        """Make Celery count from this state."""
        # A crontab compares hours and days, so the time must be in the schedule's zone.
        entry.last_run_at = self.last_run_at.astimezone(entry.default_now().tzinfo or entry.app.timezone)
        entry.total_run_count = self.total_run_count

    def owed(self, entry: Any) -> tuple[datetime | None, JobRun | None]:
        """For a crontab that is due, return its scheduled time, and an entry for the earlier ones that it replaces."""
        # An interval has no fixed times, and a subclass may leave some out.
        if type(entry.schedule) is not schedules.crontab or (timetable := self._timetable()) is None:
            return None, None
        time = self._ledger().due(timetable, _now(entry))
        missed = self._ledger().missed(timetable, time) if time else None
        return time, entry_for(missed) if missed else None

    def after_time(self, entry: Any, scheduled: datetime | None, *, is_sent: bool) -> State:
        """Return the state once the due time is claimed. A paused entry is not sent."""
        count = self.total_run_count + is_sent
        last_run = scheduled if is_sent else self._last_run(self._timetable())
        state = replace(self, last_run_at=_now(entry), total_run_count=count, is_moved=not is_sent, last_run=last_run)
        return replace(state, skip_until=None, kept=None)

    def retired_by(self, started_at: datetime) -> State:
        """Return the state for an instance that lacks the entry, and has started at this time."""
        return replace(self, is_awaited=self.added_at is not None and started_at < self.added_at)

    def adapted_to(
        self, entry: Any, started_at: datetime, *, is_retired: bool, skip_after_change: bool
    ) -> tuple[State, list[JobRun]]:
        """Return the state for an entry that has changed or come back, and the times that this cancels."""
        was_removed = is_retired and not self.is_awaited
        added_at = datetime.now(UTC) if was_removed or self.added_at is None else self.added_at
        state = replace(self, crontab=_digest(entry), times=_settings(entry), added_at=added_at, is_awaited=False)
        is_changed = self.crontab not in (None, state.crontab)
        if not (was_removed or is_changed):  # another interval counts from the same last run
            return state, []

        now = _now(entry)
        old = self._timetable() if is_changed else state._timetable()
        known_since = now - (datetime.now(UTC) - started_at)  # the entry may have a clock of its own
        last_run = self._last_run(old)
        ledger = self._ledger()
        if self.is_moved and self.last_run_at > now:
            ledger = owing.Ledger(now, skip_until=self.last_run_at)
        state = replace(state, last_run_at=ledger.done, is_moved=True, last_run=last_run, skip_until=None, kept=None)
        new = state._timetable() if state.crontab or was_removed else None
        began = known_since if was_removed else now - owing.HANDOVER
        if new is None:
            return replace(state, last_run_at=max(ledger.done, began)) if was_removed or state.crontab else state, []

        ledger, not_run = owing.settle(
            ledger,
            old or partial(_never, ledger.done),
            new,
            now,
            last_run=last_run if old else None,  # without the old period, no time can be called too soon
            known_since=known_since if was_removed else known_since - owing.HANDOVER,  # a restart is a handover too
            skip_after_change=skip_after_change,
            was_removed=was_removed,
        )
        # Celery's times may differ from `new`, as in a subclass. None from before the change must become due.
        state = replace(state, last_run_at=max(ledger.settled, began) if state.crontab else ledger.settled)
        if ledger.kept:
            state = replace(state, last_run_at=ledger.kept - _INSTANT, skip_until=ledger.settled, kept=ledger.kept)
        return state, list(map(entry_for, not_run))

    def _ledger(self) -> owing.Ledger:
        return owing.Ledger(self.last_run_at, self.skip_until, self.kept)

    def _last_run(self, timetable: Timetable | None) -> datetime | None:
        if self.is_moved or self.last_run:
            return self.last_run
        return timetable(self.last_run_at).latest if timetable else self.last_run_at

    def _timetable(self) -> Timetable | None:
        if (times := self.times) is not None:
            with contextlib.suppress(ConfigError, IndexError, *DAMAGE):
                if times.every is not None:
                    return partial(timetables.interval_times, self.last_run_at, timedelta(seconds=times.every))
                return times.timetable(days_must_both_match=True)
        return None


def _never(done: datetime, _: datetime) -> Times:
    """A timetable with no time after `done`."""
    return Times(done - _INSTANT, done, datetime.max.replace(tzinfo=UTC))


def _now(entry: Any) -> datetime:
    now: datetime = entry.schedule.maybe_make_aware(entry.default_now())
    return now.astimezone(UTC)


def _settings(entry: Any) -> Settings | None:
    schedule = entry.schedule
    if not isinstance(schedule, schedules.crontab):
        every = schedule.run_every if type(schedule) is schedules.schedule else None  # a subclass may vary it
        return Settings(every.total_seconds()) if isinstance(every, timedelta) and every >= _INSTANT / 100 else None
    sets = ((getattr(schedule, name), size) for name, size in _CRON_FIELDS.items())
    fields = ("*" if len(values) == size else ",".join(map(str, sorted(values))) for values, size in sets)
    return Settings.of(None, 0, " ".join(fields), _zone(schedule))


def _zone(crontab: Any) -> tzinfo:
    """Ask Celery in which zone it reads a crontab. Some releases take that of `nowfun`, and others `tz`."""
    every_minute = schedules.crontab(nowfun=crontab.now, app=crontab.app)  # `crontab` itself may have no next time
    every_minute.tz = crontab.tz
    *_, now = every_minute.remaining_delta(crontab.now())
    zone: tzinfo = now.tzinfo
    return zone


def _digest(entry: Any) -> str:
    if not isinstance(crontab := entry.schedule, schedules.crontab):
        return ""
    fields = crontab.minute, crontab.hour, crontab.day_of_week, crontab.day_of_month, crontab.month_of_year
    return hashlib.sha256(repr([*map(sorted, fields), str(crontab.tz)]).encode()).hexdigest()[:16]
