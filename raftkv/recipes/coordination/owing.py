"""Decides which scheduled times a job *owes*, that is, which of them still have to run.

`ScheduledTask`, Celery beat and `Jobs` all use this module. It does no I/O, and reads no clock.

The latest time that is not done is owed, however late it is. But an at-most-once job owes no time that had come before
a restore; see `restores`. When the timetable changes, `settle` applies these rules:

- A time that is on both timetables stays owed.
- A time that is only on the new timetable is owed only if it comes after that timetable took effect.
- The first such time is skipped if the last run was at most half a period before it, by the shorter of the two periods.
  So a daily job that moves by a few hours does not run twice that day.
- A job that was removed and added again owes nothing for the time in between.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from raftkv.recipes.coordination import restores
from raftkv.recipes.coordination.timetables import Timetable, times_between

# A new timetable takes effect up to this long before the call of `settle`, so that no scheduled time is lost during a
# handover between processes.
HANDOVER: Final = timedelta(seconds=60)


@dataclass(frozen=True, slots=True)
class Ledger:
    """The scheduled times of a job that are done, and those that are skipped after a change of the schedule."""

    done: datetime
    """The last scheduled time that must not run again."""
    skip_until: datetime | None = None
    """After a change of the schedule, the scheduled times up to this time are skipped, except for `kept`.

    This time may lie in the future.
    """
    kept: datetime | None = None

    @property
    def settled(self) -> datetime:
        """The later of `done` and `skip_until`. All scheduled times after it still have to run."""
        return max(self.done, self.skip_until or self.done)

    @property
    def pending(self) -> datetime | None:
        """The scheduled time in `kept` if it is not done yet, and otherwise None."""
        return self.kept if self.kept is not None and self.kept > self.done else None

    def due(self, timetable: Timetable, now: datetime) -> datetime | None:
        """Return the scheduled time that should run now, or None. Of several overdue times, only the latest runs."""
        if (latest := timetable(now).latest) > self.settled:
            return latest
        return self.pending if self.pending is not None and self.pending <= now else None

    def next(self, timetable: Timetable) -> datetime:
        """Return the first scheduled time that still has to run. It lies in the past if the job is late."""
        return self.pending or timetable(self.settled).next

    def missed(self, timetable: Timetable, time: datetime, recorded: datetime | None = None) -> NotRun | None:
        """Return the overdue scheduled times that are dropped because the job runs for the later `time`, or None.

        The times up to `recorded` are left out, because they already have run records.
        """
        times = times_between(timetable, max(self.settled, recorded or self.done), timetable(time).previous)
        if times := times or [each for each in (self.pending,) if each and each < time]:
            return NotRun(times[0], "no process was free to run it", len(times), by_change=False)
        return None

    def after_restore(self, timetable: Timetable, restored_at: datetime) -> tuple[Ledger, NotRun | None]:
        """Count the times up to `restored_at` as done. Return the new ledger, and those of them that were not done."""
        if (time := self.due(timetable, restored_at)) is None:
            return self, None
        number = len(times_between(timetable, self.settled, time)) or 1
        return replace(self, done=time), NotRun(time, restores.REASON, number, by_change=False)


class NotRun(NamedTuple):
    """Consecutive scheduled times that are not run, and the reason. They become one `missed` `JobRun`."""

    scheduled: datetime
    reason: str
    number: int = 1
    by_change: bool = True


def settle(
    ledger: Ledger,
    old: Timetable | None,
    new: Timetable,
    now: datetime,
    *,
    last_run: datetime | None,
    known_since: datetime,
    skip_after_change: bool = True,
    was_removed: bool = False,
) -> tuple[Ledger, list[NotRun]]:
    """Decide which scheduled times still have to run when the timetable `new` replaces `old`.

    Return the new ledger, and the times that will not run.

    Args:
        old: the previous timetable, or None if it is not known. An unknown timetable may be the same as `new`, so every
            time then counts as being on both.
        last_run: the scheduled time of the last run that has started.
        known_since: the time since which the deciding process has had the timetable `new`.
        was_removed: whether the job had no timetable between the end of `old` and `known_since`.
    """
    began = min(now, known_since if was_removed else max(known_since, now - HANDOVER))
    # If an earlier change has skipped a time that is still in the future, decide on that time again.
    settled = ledger.settled if ledger.settled <= now else ledger.done
    skip_until = settled
    kept = None
    not_run = []

    if old is not None:
        unfinished = times_between(old, settled, began if was_removed else now)
        unfinished += filter(None, [ledger.pending])
        passed = new(began).latest
        # Keep an overdue time only if no time of the new timetable has come due since that timetable took effect
        # (`began`), because only the latest overdue time runs.
        if not was_removed and new(now).latest <= began:
            shared = (time for time in (passed, *unfinished) if _is_on(old, time) and _is_on(new, time))
            kept = next((time for time in shared if time > settled or time == ledger.pending), None)
        unfinished = [time for time in unfinished if time == kept or not (time > began and _is_on(new, time))]
        for lost in (list(times) for is_kept, times in groupby(unfinished, lambda time: time == kept) if not is_kept):
            is_outage = not was_removed and now - lost[-1] > HANDOVER
            reason = "no process was free to run it before the schedule changed"
            not_run.append(NotRun(lost[0], "the job was removed" if was_removed else reason, len(lost), not is_outage))
        if passed > max(known_since, last_run or known_since) and not _is_on(old, passed):
            not_run.append(NotRun(passed, "a process with another schedule was leading"))
        skip_until = max(settled, passed)

    first = new(skip_until).next
    if skip_after_change and kept is None and last_run is not None and _is_too_soon(first, last_run, old, new, ledger):
        skip_until = first
        not_run.append(NotRun(first, "the schedule has changed, and the last run was less than half a period earlier"))

    done = ledger.done if kept else max(ledger.done, min(skip_until, new(now).latest))
    return Ledger(done, skip_until if skip_until > done else None, kept), sorted(not_run)


def _is_too_soon(time: datetime, last_run: datetime, old: Timetable | None, new: Timetable, ledger: Ledger) -> bool:
    period = time - new(time).previous
    if old is not None:
        if _is_on(old, time):
            # A time that is on both timetables is skipped only if an earlier change has already skipped it.
            return time == ledger.skip_until
        period = min(period, old(last_run).next - old(last_run).latest)
    return time - last_run <= period / 2


def _is_on(timetable: Timetable, time: datetime) -> bool:
    return timetable(time).latest == time
