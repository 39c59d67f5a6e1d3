"""Compares the histogram, whose buckets are 1% apart, with the exact percentiles of a list."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.bench.histogram import Histogram
from raftkv.local.load import percentile

PERCENTS = (0.1, 50, 90, 99, 99.9, 100)
SECONDS = st.floats(1e-6, 1e6)


def assert_describes(histogram: Histogram, values: list[float]) -> None:
    assert histogram.count == len(values)
    assert histogram.max_s == max(values, default=0)
    assert histogram.mean_s * len(values) == pytest.approx(sum(values))
    for percent in PERCENTS:
        exact = percentile(values, percent / 100)
        assert exact * 0.999999 <= histogram.percentile_s(percent) <= exact * 1.010001


@given(st.lists(SECONDS))
def test_percentiles_are_at_most_one_percent_too_high(values: list[float]) -> None:
    histogram = Histogram()
    for value in values:
        histogram.add(value)
    assert_describes(histogram, values)


@given(SECONDS, st.floats(1e-6, 1), st.integers(0, 1000))
def test_a_series_counts_like_its_values(shortest_s: float, step_s: float, count: int) -> None:
    """`add_series` counts evenly spaced durations in one call, with the same result as adding them one by one."""
    histogram = Histogram()
    histogram.add_series(shortest_s, step_s, count)
    assert_describes(histogram, [shortest_s + index * step_s for index in range(count)])


def test_the_backlog_of_a_week_takes_little_memory() -> None:
    """A week has 604,800 s. One duration for each microsecond of it needs fewer than 2,800 buckets."""
    histogram = Histogram()
    histogram.add_series(0, 1e-6, 604_800_000_000)
    assert histogram.percentile_s(50) == pytest.approx(302_400, rel=0.01)
    assert len(histogram._buckets) < 2800
