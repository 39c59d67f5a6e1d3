"""What a change of schedule owes, case by case. Times are hours since a Monday's midnight."""

from datetime import UTC, datetime, timedelta

import pytest

from raftkv.recipes.coordination.owing import Ledger, settle
from raftkv.recipes.coordination.timetables import Settings, timetable

MONDAY = datetime(2026, 3, 2, tzinfo=UTC)


def at(hours):
    return MONDAY + timedelta(hours=hours)


def daily(hours, days="*"):
    return timetable(None, 0, f"0 {hours} * * {days}", None)


@pytest.mark.parametrize(
    ("old", "new", "done", "now", "options", "next_run", "not_run"),
    [
        (daily(9), daily(13), 9, 10, {}, 37, [13]),
        (daily(9), daily(21), 9, 10, {}, 45, [21]),  # exactly half a period
        (daily(9), daily(22), 9, 10, {}, 22, []),
        (daily(9), daily(13), 9, 10, {"skip_after_change": False}, 13, []),
        (daily(9), daily(13), 9, 10, {"last_run": None}, 13, []),  # it has never run
        (daily("*"), daily(13), 9, 9.5, {}, 13, []),  # the old period is the shorter one
        (daily(9), daily("9,13"), 9, 10, {}, 13, []),  # and here the new one
        (daily("9,10"), daily(10), 9, 9.5, {}, 10, []),
        (daily(9, "MON"), daily(9), 9, 40, {}, 57, []),  # Tuesday's time was never scheduled
        (daily(9), daily("9,10"), 9, 34.5, {}, 33, []),  # on both, although a later time has passed
        (daily("9,13,17"), daily(13), 9, 42, {}, 37, [33, 41]),  # an entry stands for consecutive times
        (daily(9), daily(8), 9, 34, {}, 56, [33]),  # lost in an outage
        (daily(9), daily(8), 9, 32.5, {"known_since": at(31)}, 56, [32]),  # while the old version led
        (daily(9), daily(8), 9, 32.01, {"known_since": at(31)}, 32, []),  # in the handover
        (daily(9), daily(9), 9, 40, {"was_removed": True}, 57, [33]),
        (daily(9), daily(9), 9, 40, {"was_removed": True, "known_since": at(30)}, 33, []),
        (None, daily(9), 9, 40, {}, 33, []),
        (None, daily(13), 9, 10, {}, 37, [13]),
    ],
)
def test_a_change(old, new, done, now, options, next_run, not_run):
    options = {"last_run": at(done), "known_since": at(now)} | options
    ledger, entries = settle(Ledger(at(done)), old, new, at(now), **options)
    assert (ledger.next(new), [each.scheduled for each in entries]) == (at(next_run), list(map(at, not_run)))
    assert ledger.due(new, at(now)) == (at(next_run) if next_run <= now else None)


@pytest.mark.parametrize(("third", "next_run"), [(daily(9), 33), (daily("*"), 11), (daily("13,23"), 23)])
def test_a_skip_that_lies_ahead_does_not_block_a_third_schedule(third, next_run):
    options = {"last_run": at(9), "known_since": at(10.5)}
    ledger, _ = settle(Ledger(at(9)), daily(9), daily(13), at(10.5), **options)
    ledger, _ = settle(ledger, daily(13), third, at(10.5), **options)
    assert ledger.next(third) == at(next_run)


def test_celery_needs_both_days_to_match():
    fridays_the_13th = Settings(cron="0 0,23 13 * 5", timezone="Europe/Berlin").timetable(days_must_both_match=True)
    times = fridays_the_13th(datetime(2026, 6, 1, tzinfo=UTC))
    assert [f"{time:%m-%d %H}" for time in times] == ["03-12 23", "03-13 22", "11-12 23"]
