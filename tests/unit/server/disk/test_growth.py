"""The forecast warns a week ahead of steady growth, and stays quiet about data that will not fill the quota.

`Growth` takes hourly samples of two sizes: the live keys, and the history that the retention setting protects from
compaction. It warns if their sum will reach the quota within 14 days. A forecast needs a day of steady growth, but
above 80% of the quota the pace of the last hour is enough.
"""

from __future__ import annotations

import math
import random

import pytest

from raftkv.server.disk import growth
from raftkv.server.disk.growth import DAY_S, Growth, Sample
from raftkv.server.settings.retention import Retention

QUOTA = 2 << 30
START = 1_800_000_000


def run(live, days, history=lambda day: 0, retention=None, is_up=lambda day: True):
    """Simulate `days`, and return {day of a warning: day on which the warning expects the quota to be full}.

    `live` and `history` map a day to a fraction of the quota. The revision grows by 1000 a day. The forecast is
    consulted eight times a day, while `is_up(day)` is true.
    """
    tracker = Growth(QUOTA, retention)
    warnings = {}
    for hour in range(int(days * 24)):
        # Each measurement comes a little late.
        day = hour / 24 * 1.001
        if is_up(day):
            now = START + day * DAY_S
            tracker.add(Sample(now, int(day * 1000), int(live(day) * QUOTA), int(history(day) * QUOTA)))
            if hour % 3 == 0 and (forecast := tracker.forecast()).is_due(now):
                warnings[day] = (forecast.full_at - START) / DAY_S
    return warnings


def assert_warns_throughout(warnings, first_day, last_day):
    """Assert that all of the eight daily forecasts between these days warn, except at most one."""
    assert sum(first_day <= day < last_day for day in warnings) >= (last_day - first_day) * 8 - 1


def working_days(day):
    """Return the working days up to `day`, where work takes the first third of five days in each week."""
    weeks, rest = divmod(day, 7)
    return 5 * weeks + min(5, int(rest) + min(1, rest % 1 * 3))


@pytest.mark.parametrize("full_day", [8.5, 33, 60])
def test_steady_growth_is_announced_with_its_date(full_day):
    warnings = run(lambda day: day / full_day, full_day)
    assert_warns_throughout(warnings, full_day - 7, full_day)
    assert min(warnings) >= full_day - 14.1
    assert all(named == pytest.approx(full_day, abs=0.1) for named in warnings.values())


@pytest.mark.parametrize(
    "live",
    [
        pytest.param(lambda day: working_days(day) / working_days(33), id="office hours"),
        pytest.param(lambda day: 0.8 * day / 33 + 0.2 * (day % 1), id="on top of a daily cycle"),
        pytest.param(lambda day: 0.3 + max(0, day - 24) * 0.7 / 9, id="after a long rest"),
        pytest.param(lambda day: 0.5 * day / 33 + 0.5 * (day > 22), id="with an import"),
        pytest.param(lambda day: 1 + (day - 33) * 0.04 + 0.3 * (day < 22) if day > 8 else 0.3, id="with a clean-up"),
        pytest.param(lambda day: 0.95 * day / 33 + random.Random(day).uniform(0, 0.05), id="with noise"),
    ],
)
def test_uneven_growth_is_announced_a_week_ahead(live):
    """Each curve reaches the quota at about day 33."""
    assert_warns_throughout(run(live, 33), 26, 33)


def test_a_node_that_is_often_down_warns_too():
    warnings = run(lambda day: day / 33, 26, is_up=lambda day: day % 2 < 0.5)
    assert warnings[max(warnings)] == pytest.approx(33, abs=0.5)


@pytest.mark.parametrize(
    "live",
    [
        pytest.param(lambda day: 0.7 * (day > 0.01), id="an import at once"),
        pytest.param(lambda day: min(0.7, day * 1.4), id="an import of twelve hours"),
        pytest.param(lambda day: day / 1000 + min(0.7, max(0, day - 9.9) * 2), id="an import and slow growth"),
        pytest.param(lambda day: day / 1000 + 0.7 * (10 < day < 10.02), id="a mistake that was undone"),
        pytest.param(lambda day: 0.9, id="nearly full, but stable"),
        pytest.param(lambda day: 0.6 * (day % 1), id="a nightly clean-up"),
        pytest.param(lambda day: 0.4 + 0.3 * math.sin(day * math.tau), id="a daily wave"),
        pytest.param(lambda day: random.Random(day).uniform(0.2, 0.5), id="a queue that fills and drains"),
    ],
)
def test_no_warning_without_lasting_growth(live):
    assert not run(live, 25)


def test_an_import_during_a_downtime_is_no_growth():
    assert not run(lambda day: 0.7 * (day > 5), 12, is_up=lambda day: not 2 < day < 8)


def test_a_weekly_clean_up_is_recognized_once_it_has_recurred():
    """The data grows for a week and is then deleted. After two such weeks, the forecast no longer warns."""
    assert max(run(lambda day: 0.06 * (day % 7), 30), default=0) < 14


def test_near_the_quota_a_burst_warns_only_while_it_lasts():
    """The data grows to 90% of the quota in a quarter of a day, and then stays there."""
    warnings = run(lambda day: min(0.9, day * 3.6), 3)
    assert len(warnings) == 1
    assert warnings[min(warnings)] < 0.3


def test_a_deletion_ends_the_warning():
    assert max(run(lambda day: day / 33 if day < 25 else 0.3, 30)) < 25


@pytest.mark.parametrize("retention", [Retention("periodic", 7 * DAY_S), Retention("revision", 7000)])
def test_protected_history_counts_only_if_it_will_not_fit(retention):
    """Both settings keep seven days of history. At 8% of the quota a day that fits, and at 18% it does not."""
    assert not run(lambda day: 0.1, 20, lambda day: 0.08 * min(day, 7), retention)
    assert_warns_throughout(run(lambda day: 0.1, 5, lambda day: 0.18 * day, retention), 1.25, 5)


def test_history_that_is_kept_for_ever_is_growth():
    """A retention of 0 turns compaction off."""
    assert_warns_throughout(run(lambda day: 0, 33, lambda day: day / 33, Retention("periodic", 0)), 26, 33)


def test_samples_outlast_a_clock_that_is_set_back_and_their_number_is_bounded():
    """The quota fills in 1200 hours. After 990 hours, the clock is set back by 100 days."""
    tracker = Growth(QUOTA, None)
    for hour in range(1000):
        now = START + hour * 3600 - 100 * DAY_S * (hour > 990)
        tracker.add(Sample(now, hour, QUOTA * hour // 1200, 0))
    # Only the samples of the last 24 days (576 hours) are kept.
    assert len(tracker.samples) < 600
    # The last sample is that of hour 999, which leaves 201 hours.
    assert (tracker.forecast().full_at - now) / 3600 == pytest.approx(201, abs=10)


def test_a_damaged_file_costs_only_its_damaged_lines():
    samples = [Sample(START + 0.5, 7, 100, 20), Sample(START + 3600, 9, 200, 0)]
    assert growth.decode(growth.encode(samples)) == samples
    # The file has three lines of garbage, and its last line has lost its newline.
    assert growth.decode(f"\0\0\nnan 1 1 1\n{'9' * 5000} 1 1 1\n{growth.encode(samples)}"[:-1]) == samples[:1]
