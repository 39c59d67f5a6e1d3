"""Which scheduled times still run after a job's schedule has changed. Times are hours since a Monday's midnight.

`settle` decides this, and returns a `Ledger` and the history entries for the times that will not run. A time on both
schedules stays due. A time only on the new schedule is due only if it comes after the change, and the first such time
is skipped if the last run was at most half a period before it. The shorter of the two periods counts.
"""

from datetime import UTC, datetime, timedelta

import pytest

from raftkv.recipes.coordination.owing import Ledger, settle
from raftkv.recipes.coordination.timetables import Settings, timetable

MONDAY = datetime(2026, 3, 2, tzinfo=UTC)


def at(hours):
    return MONDAY + timedelta(hours=hours)


def daily(hours, days="*"):
    """Return the timetable of a cron job that runs at these hours, on these days of the week."""
    return timetable(None, 0, f"0 {hours} * * {days}", None)


@pytest.mark.parametrize(
    ("old", "new", "done", "now", "options", "next_run", "not_run"),
    [
        # The new time is 4 hours, exactly half a period, and more than half a period after the last run.
        (daily(9), daily(13), 9, 10, {}, 37, [13]),
        (daily(9), daily(21), 9, 10, {}, 45, [21]),
        (daily(9), daily(22), 9, 10, {}, 22, []),
        # Nothing is skipped if the option is off, or if the job has never run.
        (daily(9), daily(13), 9, 10, {"skip_after_change": False}, 13, []),
        (daily(9), daily(13), 9, 10, {"last_run": None}, 13, []),
        # The shorter period counts, whether it is the old or the new one.
        (daily("*"), daily(13), 9, 9.5, {}, 13, []),
        (daily(9), daily("9,13"), 9, 10, {}, 13, []),
        # A time on both schedules is never skipped.
        (daily("9,10"), daily(10), 9, 9.5, {}, 10, []),
        # Tuesday's time, 33, passed before the change, and was not on the old schedule.
        (daily(9, "MON"), daily(9), 9, 40, {}, 57, []),
        # 33 is on both schedules and stays due, although the new schedule's 34 has passed too.
        (daily(9), daily("9,10"), 9, 34.5, {}, 33, []),
        # 37 stays due. One entry stands for the consecutive missed times up to 33, and another for 41.
        (daily("9,13,17"), daily(13), 9, 42, {}, 37, [33, 41]),
        # 33 passed in an outage, and is not on the new schedule.
        (daily(9), daily(8), 9, 34, {}, 56, [33]),
        # 32 passed while the new process stood by. It runs only if the takeover follows within a minute.
        (daily(9), daily(8), 9, 32.5, {"known_since": at(31)}, 56, [32]),
        (daily(9), daily(8), 9, 32.01, {"known_since": at(31)}, 32, []),
        # A job that was removed owes only the times since it was added again.
        (daily(9), daily(9), 9, 40, {"was_removed": True}, 57, [33]),
        (daily(9), daily(9), 9, 40, {"was_removed": True, "known_since": at(30)}, 33, []),
        # If the old schedule is unknown, an overdue time stays due, and a time that comes too soon is still skipped.
        (None, daily(9), 9, 40, {}, 33, []),
        (None, daily(13), 9, 10, {}, 37, [13]),
    ],
)
def test_a_change(old, new, done, now, options, next_run, not_run):
    """The job last ran at `done`, and its schedule changes from `old` to `new` at `now`.

    `next_run` is the next time that runs, and `not_run` has the times of the entries for missed runs. The option
    `known_since` says since when the deciding process has had the new schedule.
    """
    options = {"last_run": at(done), "known_since": at(now)} | options
    ledger, entries = settle(Ledger(at(done)), old, new, at(now), **options)
    assert ledger.next(new) == at(next_run)
    assert [each.scheduled for each in entries] == list(map(at, not_run))
    assert ledger.due(new, at(now)) == (at(next_run) if next_run <= now else None)


@pytest.mark.parametrize(("third", "next_run"), [(daily(9), 33), (daily("*"), 11), (daily("13,23"), 23)])
def test_a_skip_that_lies_ahead_does_not_block_a_third_schedule(third, next_run):
    """A move from 9 to 13 skips today's 13. A second change at the same moment is judged by the last run, at 9."""
    options = {"last_run": at(9), "known_since": at(10.5)}
    ledger, _ = settle(Ledger(at(9)), daily(9), daily(13), at(10.5), **options)
    ledger, _ = settle(ledger, daily(13), third, at(10.5), **options)
    assert ledger.next(third) == at(next_run)


def test_celery_needs_both_days_to_match():
    """In Celery, a day must match both the day of the month and the weekday, whereas in cron either is enough."""
    fridays_the_13th = Settings(cron="0 0,23 13 * 5", timezone="Europe/Berlin").timetable(days_must_both_match=True)
    times = fridays_the_13th(datetime(2026, 6, 1, tzinfo=UTC))
    # These are the two latest times before June 2026 and the next time, in UTC. Berlin is one hour ahead.
    assert [f"{time:%m-%d %H}" for time in times] == ["03-12 23", "03-13 22", "11-12 23"]
