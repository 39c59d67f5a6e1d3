"""The state that the cluster stores for one entry of Celery beat's schedule, and its transitions. This does no I/O.

Celery decides from `last_run_at` when an entry is due. After the entry's schedule has changed, `owing.settle` decides
which runs are still due, and `last_run_at` is set accordingly.

The stored JSON has the fields of `State` that are neither None nor False, and a random value named `claim`.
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
from raftkv.recipes.coordination import owing, restores, timetables
from raftkv.recipes.coordination.job_records import DAMAGE, JobRun, decode_settings, decode_time, entry_for
from raftkv.recipes.coordination.timetables import Settings, Times, Timetable

_CRON_FIELDS: Final = {"minute": 60, "hour": 24, "day_of_month": 31, "month_of_year": 12, "day_of_week": 7}
_OPTIONAL_TIMES: Final = ("added_at", "last_run", "skip_until", "kept")
_INSTANT: Final = timedelta(seconds=1)


@dataclass(frozen=True, slots=True)
class State:
    """The state of one entry of beat's schedule, as stored in the entry's key in the cluster."""

    last_run_at: datetime
    total_run_count: int
    # A digest of the entry's crontab. It is "" for other kinds of schedule, and None if release 0.4.0 wrote the state.
    crontab: str | None
    # The settings of the entry's crontab or fixed interval. None for other kinds of schedule.
    times: Settings | None
    added_at: datetime | None = None
    # True if `last_run_at` was set without a run, for example for a new, changed or paused entry.
    is_moved: bool = False
    # The scheduled time of the last real run, for cases in which it cannot be derived from `last_run_at`.
    last_run: datetime | None = None
    # True if the entry is missing from the schedule of a beat instance that started before the entry was added, as in a
    # rolling deployment. That absence does not count as a deliberate removal.
    is_awaited: bool = False
    # After a change of the schedule, the scheduled times up to `skip_until` are skipped, except for the time `kept`
    # (see `owing.Ledger`). Both fields are cleared when the next run is claimed.
    skip_until: datetime | None = None
    kept: datetime | None = None
    # If the state was rewritten since its last claim, as for a changed entry, the revision of that claim. The rewrite
    # would otherwise hide that `last_run_at` comes from a backup.
    claim_revision: int | None = None

    @classmethod
    def of_new(cls, entry: Any) -> State:
        """Return the state of a new entry, whose schedule starts at the current time."""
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
                claim_revision=int(members.get("claim_revision", 0)) or None,
                **moments,
            )
        except DAMAGE:
            return None

    def encode(self) -> str:
        """Encode the state as JSON, adding a random field because `JobGroup.claim` requires a unique value."""
        members = {name: value for name, value in asdict(self).items() if value is not None and value is not False}
        return json.dumps(members | {"claim": uuid.uuid4().hex}, default=datetime.isoformat)

    def describes(self, entry: Any) -> bool:
        """Return whether this state was written for the schedule that the entry has now."""
        return self.crontab == _digest(entry) and self.times == _settings(entry)

    def copy_to(self, entry: Any) -> None:
        """Copy the last run time and the run count into Celery's `entry`, which computes its next run from them."""
        # A crontab compares hours and days, so the time must be in the schedule's zone.
        entry.last_run_at = self.last_run_at.astimezone(entry.default_now().tzinfo or entry.app.timezone)
        entry.total_run_count = self.total_run_count

    def owed(self, entry: Any) -> tuple[datetime | None, JobRun | None]:
        """Return the scheduled time of a crontab entry's due run, and a record of the earlier runs that were missed.

        Each value is None if there is no such run. Both are None unless the schedule is a plain crontab.
        """
        # Only a plain crontab has known run times. An interval has no fixed times, and a subclass of crontab may skip
        # some times.
        if type(entry.schedule) is not schedules.crontab or (timetable := self._timetable()) is None:
            return None, None
        time = self._ledger().due(timetable, _now(entry))
        missed = self._ledger().missed(timetable, time) if time else None
        return time, entry_for(missed) if missed else None

    def after_time(self, entry: Any, scheduled: datetime | None, *, is_sent: bool) -> State:
        """Return the state to store when the due run is claimed. `is_sent` is False if the entry is paused."""
        count = self.total_run_count + is_sent
        last_run = scheduled if is_sent else self._last_run(self._timetable())
        state = replace(self, last_run_at=_now(entry), total_run_count=count, is_moved=not is_sent, last_run=last_run)
        return replace(state, skip_until=None, kept=None, claim_revision=None)

    def after_restore(self, entry: Any, restored_at: datetime) -> tuple[State, JobRun] | None:
        """Return the state that skips the runs that were due by `restored_at`, and their record; None if none was."""
        # Convert the time to the entry's clock, which may differ from the system clock.
        restored_at += _now(entry) - datetime.now(UTC)
        timetable = self._timetable()
        is_plain = type(entry.schedule) in (schedules.crontab, schedules.schedule)
        if timetable is not None and is_plain and not getattr(entry.schedule, "relative", False):
            ledger, not_run = self._ledger().after_restore(timetable, restored_at)
        else:
            ledger, first = owing.Ledger(restored_at), self._first_due(entry)
            not_run = owing.NotRun(first, restores.REASON, by_change=False) if first < restored_at else None
        if not_run is None:
            return None
        state = replace(self, last_run_at=ledger.settled, is_moved=True, last_run=self._last_run(timetable))
        return replace(state, skip_until=None, kept=None, claim_revision=None), entry_for(not_run)

    def retired_by(self, started_at: datetime) -> State:
        """Return the state to store when the active beat instance does not have this entry in its schedule.

        `started_at` is the time at which that instance started.
        """
        return replace(self, is_awaited=self.added_at is not None and started_at < self.added_at)

    def adapted_to(
        self, entry: Any, started_at: datetime, *, is_retired: bool, skip_after_change: bool
    ) -> tuple[State, list[JobRun]]:
        """Return the new state of an entry that was changed or added again, and records of the runs that it skips."""
        was_removed = is_retired and not self.is_awaited
        added_at = datetime.now(UTC) if was_removed or self.added_at is None else self.added_at
        state = replace(self, crontab=_digest(entry), times=_settings(entry), added_at=added_at, is_awaited=False)
        is_changed = self.crontab not in (None, state.crontab)
        # A changed interval needs no adjustment, because the new interval counts from the same last run.
        if not (was_removed or is_changed):
            return state, []

        now = _now(entry)
        old = self._timetable() if is_changed else state._timetable()
        # Convert the instance's start time to the entry's clock, which may differ from the system clock.
        known_since = now - (datetime.now(UTC) - started_at)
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
            # If the old schedule is unknown, its period is unknown too, so no run is skipped for coming too soon after
            # the last run.
            last_run=last_run if old else None,
            # A changed schedule may take effect up to `owing.HANDOVER` before this instance started, so that a run that
            # fell due while beat was restarting is not lost.
            known_since=known_since if was_removed else known_since - owing.HANDOVER,
            skip_after_change=skip_after_change,
            was_removed=was_removed,
        )
        # Celery may compute other run times than the timetable `new` does, for example for a subclass of crontab. So
        # for a crontab, raise `last_run_at` to at least `began`, the earliest time at which the new schedule may take
        # effect. This keeps Celery from treating earlier times as due, except for the overdue time `ledger.kept`.
        state = replace(state, last_run_at=max(ledger.settled, began) if state.crontab else ledger.settled)
        if ledger.kept:
            state = replace(state, last_run_at=ledger.kept - _INSTANT, skip_until=ledger.settled, kept=ledger.kept)
        return state, list(map(entry_for, not_run))

    def _first_due(self, entry: Any) -> datetime:
        """Return Celery's estimate of the first time after `last_run_at`, or `last_run_at` if the schedule has none."""
        try:
            remaining: timedelta = entry.schedule.remaining_estimate(entry.last_run_at)
        except NotImplementedError:
            return self.last_run_at
        return _now(entry) + remaining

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
    """Act as a timetable that has no run times after `done`."""
    return Times(done - _INSTANT, done, datetime.max.replace(tzinfo=UTC))


def _now(entry: Any) -> datetime:
    now: datetime = entry.schedule.maybe_make_aware(entry.default_now())
    return now.astimezone(UTC)


def _settings(entry: Any) -> Settings | None:
    schedule = entry.schedule
    if not isinstance(schedule, schedules.crontab):
        # Subclasses of `schedule` are excluded, because they may vary the interval.
        every = schedule.run_every if type(schedule) is schedules.schedule else None
        return Settings(every.total_seconds()) if isinstance(every, timedelta) and every >= _INSTANT / 100 else None
    sets = ((getattr(schedule, name), size) for name, size in _CRON_FIELDS.items())
    fields = ("*" if len(values) == size else ",".join(map(str, sorted(values))) for values, size in sets)
    return Settings.of(None, 0, " ".join(fields), _zone(schedule))


def _zone(crontab: Any) -> tzinfo:
    """Return the time zone in which Celery evaluates the crontab.

    This asks Celery itself, because some of its releases use the zone of `nowfun`, and others use `tz`.
    """
    # Use a crontab that fires every minute, because the given crontab may have no next run time.
    every_minute = schedules.crontab(nowfun=crontab.now, app=crontab.app)
    every_minute.tz = crontab.tz
    *_, now = every_minute.remaining_delta(crontab.now())
    zone: tzinfo = now.tzinfo
    return zone


def _digest(entry: Any) -> str:
    if not isinstance(crontab := entry.schedule, schedules.crontab):
        return ""
    fields = crontab.minute, crontab.hour, crontab.day_of_week, crontab.day_of_month, crontab.month_of_year
    return hashlib.sha256(repr([*map(sorted, fields), str(crontab.tz)]).encode()).hexdigest()[:16]
