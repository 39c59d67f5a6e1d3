"""What a schedule owes. `ScheduledTask`, Celery beat and `Jobs` all ask here. No I/O, and no clock.

The latest time that is not done is owed, however late. When the timetable changes, `settle` applies these rules:

- A time on both timetables stays owed.
- Any other time counts only from the moment when the new timetable took effect.
- The first such time is skipped if the last run was at most half a period before it, by the shorter of the two periods.
  So a daily job that moves by a few hours does not run twice that day.
- A job that was removed owes nothing for the time until it came back.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final, NamedTuple

from raftkv.recipes.coordination.timetables import Timetable, times_between

HANDOVER: Final = timedelta(seconds=60)  # a new timetable reaches back this far, so that a handover loses no time


@dataclass(frozen=True, slots=True)
class Ledger:
    """How far a schedule has got."""

    done: datetime
    """The last time that must not run again."""
    skip_until: datetime | None = None
    """A change has cancelled the times up to this one, except for `kept`. It may lie in the future."""
    kept: datetime | None = None

    @property
    def settled(self) -> datetime:
        """The times after this one are all owed."""
        return max(self.done, self.skip_until or self.done)

    @property
    def pending(self) -> datetime | None:
        """`kept`, unless it is done."""
        return self.kept if self.kept is not None and self.kept > self.done else None

    def due(self, timetable: Timetable, now: datetime) -> datetime | None:
        """Return the time to run now, if any. Earlier missed times are not run."""
        if (latest := timetable(now).latest) > self.settled:
            return latest
        return self.pending if self.pending is not None and self.pending <= now else None

    def next(self, timetable: Timetable) -> datetime:
        """Return the first time that is owed. It lies in the past if the job is late."""
        return self.pending or timetable(self.settled).next

    def missed(self, timetable: Timetable, time: datetime, recorded: datetime | None = None) -> NotRun | None:
        """Return the owed times that a run for `time` replaces. The history has those up to `recorded` already."""
        times = times_between(timetable, max(self.settled, recorded or self.done), timetable(time).previous)
        if times := times or [each for each in (self.pending,) if each and each < time]:
            return NotRun(times[0], "no process was free to run it", len(times), by_change=False)
        return None


class NotRun(NamedTuple):
    """What the history has to say about consecutive times that are not run. See `JobRun`."""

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
    """Decide what is owed when `new` replaces `old`.

    Args:
        old: None if it is not known. It may then be the same as `new`, and so every time counts as being on both.
        last_run: the scheduled time of the last run that has started.
        known_since: from when on the deciding process has had `new`.
        was_removed: the job had no timetable between `old` and `known_since`.
    """
    began = min(now, known_since if was_removed else max(known_since, now - HANDOVER))
    settled = ledger.settled if ledger.settled <= now else ledger.done  # a skip that lies ahead is decided anew
    skip_until = settled
    kept = None
    not_run = []

    if old is not None:
        unfinished = times_between(old, settled, began if was_removed else now)
        unfinished += filter(None, [ledger.pending])
        passed = new(began).latest
        if not was_removed and new(now).latest <= began:  # or else a later time is due, and replaces any earlier one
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
            return time == ledger.skip_until  # an earlier change has skipped it
        period = min(period, old(last_run).next - old(last_run).latest)
    return time - last_run <= period / 2


def _is_on(timetable: Timetable, time: datetime) -> bool:
    return timetable(time).latest == time
