"""A repeated problem gets a few log lines, which say since when and how often it occurs.

`RateLimitedLog.add` reports one occurrence. A line's `count` is the number of all occurrences so far. `end` returns the
fields for a line about the recovery, or {} if nothing was logged. `Time.go_on` advances a fake clock.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any

import pytest
import structlog
from structlog.testing import capture_logs

from raftkv.server.logs.repeated import CHECK_S, QUIET_S, REMIND_S_MAX, RateLimitedLog
from tests.unit.server.logs.moved_time import Time


@pytest.fixture
def lines() -> Iterator[list[Any]]:
    with capture_logs() as found:
        yield found


@pytest.fixture
async def time(monkeypatch: pytest.MonkeyPatch) -> Time:
    return Time(asyncio.get_running_loop(), monkeypatch)


async def test_each_new_kind_gets_a_line_at_once_and_the_rest_is_counted(lines: list[Any], time: Time) -> None:
    trouble = RateLimitedLog(
        structlog.get_logger().bind(peer="ab"), "peer_unreachable", distinct_by=("address", "reason")
    )
    for _ in range(3):
        trouble.add(address="a:1", reason="connection refused", took_s=1)
        trouble.add(address="b:1", reason="no route", took_s=2)
        time.go_on(0.3)
    assert [(line["event"], line["address"], line["reason"], line["count"]) for line in lines] == [
        ("peer_unreachable", "a:1", "connection refused", 1),
        ("peer_unreachable", "b:1", "no route", 2),
    ]
    assert {line["log_level"] for line in lines} == {"warning"}
    assert {line["peer"] for line in lines} == {"ab"}
    story = trouble.end()
    assert story == {"after": "peer_unreachable", "since": lines[0]["since"], "count": 6}
    assert trouble.end() == {}


async def test_reminders_come_at_growing_intervals(lines: list[Any], time: Time) -> None:
    trouble = RateLimitedLog(structlog.get_logger(), "disk_slow")
    seconds = 86_400
    for _ in range(seconds):
        trouble.add()
        time.go_on(1)
    counts = [line["count"] for line in lines]
    # There is one occurrence a second, so the differences between the counts are the seconds between the lines.
    gaps = [after - before for before, after in itertools.pairwise(counts)]
    assert gaps == sorted(gaps)
    assert gaps[-1] == pytest.approx(REMIND_S_MAX, abs=CHECK_S)
    assert len(lines) < seconds / REMIND_S_MAX + 10


async def test_what_is_over_soon_enough_gets_no_line(lines: list[Any], time: Time) -> None:
    trouble = RateLimitedLog(structlog.get_logger(), "peer_unreachable", grace_period_s=1)
    trouble.add(reason="connection refused")
    time.go_on(0.9)
    assert trouble.end() == {}
    time.go_on(5)
    assert lines == []
    trouble.add(reason="connection refused")
    # A single occurrence is logged too, if the problem has not ended within the grace period.
    time.go_on(1)
    assert [(line["reason"], line["count"]) for line in lines] == [("connection refused", 1)]
    trouble.add(reason="connection refused")
    assert len(lines) == 1


async def test_trouble_that_stays_away_is_over_and_nothing_of_it_is_lost(lines: list[Any], time: Time) -> None:
    """After QUIET_S without an occurrence, a last line gives the total, and the count starts again."""
    trouble = RateLimitedLog(structlog.get_logger(), "apply_slow")
    for _ in range(5):
        trouble.add(took_s=0.2)
    time.go_on(QUIET_S + CHECK_S)
    assert [line["count"] for line in lines] == [1, 5]
    assert trouble.end() == {}
    trouble.add(took_s=0.3)
    assert lines[-1]["count"] == 1
