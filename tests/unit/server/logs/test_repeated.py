"""A repeated problem gets a few log lines, which say since when and how often it occurs."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import structlog
from structlog.testing import capture_logs

from raftkv.server.logs.repeated import CHECK_S, QUIET_S, REMIND_S_MAX, RateLimitedLog

Pass = Callable[[float], None]


@pytest.fixture
def lines() -> Iterator[list[Any]]:
    with capture_logs() as found:
        yield found


class Time:
    """The event loop's clock, which the test moves; timers run when they are due."""

    def __init__(self, loop: asyncio.AbstractEventLoop, monkeypatch: pytest.MonkeyPatch) -> None:
        self._now = 1000.0
        self._timers: list[tuple[float, asyncio.TimerHandle, Callable[[], object]]] = []
        self._loop = loop
        monkeypatch.setattr(loop, "time", lambda: self._now)
        monkeypatch.setattr(loop, "call_later", self._call_later)

    def _call_later(self, delay: float, call: Callable[[], object]) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(self._now + delay, call, (), self._loop)
        self._timers.append((self._now + delay, handle, call))
        return handle

    def go_on(self, seconds: float) -> None:
        end = self._now + seconds
        while due := sorted([timer for timer in self._timers if timer[0] <= end], key=lambda timer: timer[0]):
            self._timers.remove(due[0])
            self._now = due[0][0]
            if not due[0][1].cancelled():
                due[0][2]()
        self._now = end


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
    time.go_on(1)  # it occurred only once, and that counts
    assert [(line["reason"], line["count"]) for line in lines] == [("connection refused", 1)]
    trouble.add(reason="connection refused")
    assert len(lines) == 1


async def test_trouble_that_stays_away_is_over_and_nothing_of_it_is_lost(lines: list[Any], time: Time) -> None:
    trouble = RateLimitedLog(structlog.get_logger(), "apply_slow")
    for _ in range(5):
        trouble.add(took_s=0.2)
    time.go_on(QUIET_S + CHECK_S)
    assert [line["count"] for line in lines] == [1, 5]
    assert trouble.end() == {}
    trouble.add(took_s=0.3)
    assert lines[-1]["count"] == 1
