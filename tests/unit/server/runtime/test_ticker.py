"""The clock of a node, on a loop whose time the test moves.

`Ticker` calls back with the number of ticks that have passed. After a stall, it first waits DELAY_AFTER_STALL_S, so
that sockets are read, and then delivers at most TICKS_AT_ONCE_MAX (5) ticks. `sleep(n)` makes the next n ticks arrive
together. `wake` ends a sleep, and returns the ticks slept so far, at most n - 1, instead of delivering them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

from raftkv.server.observe.measures import Histogram
from raftkv.server.runtime.ticker import DELAY_AFTER_STALL_S, TICKS_AT_ONCE_MAX, Ticker


class FakeLoop:
    """A loop with one timer at most."""

    def __init__(self) -> None:
        self.now = 100.0
        self.timer: tuple[float, Callable[[], None]] | None = None

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, call: Callable[[], None]) -> FakeLoop:
        self.timer = (when, call)
        return self

    def cancel(self) -> None:
        self.timer = None

    def move(self, to: float) -> None:
        """Let time pass while nothing runs, and then run the timer if it is due."""
        self.now = to
        if self.timer is not None and self.timer[0] <= to:
            _, call = self.timer
            self.timer = None
            call()


def begun() -> tuple[FakeLoop, Ticker, list[int]]:
    """Start a ticker at time 100 that ticks every 0.5 s. The returned list receives the count of each callback."""
    ticks: list[int] = []
    loop = FakeLoop()
    ticker = Ticker(cast(asyncio.AbstractEventLoop, cast(Any, loop)), 0.5, ticks.append, Histogram())
    ticker.start()
    return loop, ticker, ticks


def test_ticks_come_at_their_times_and_do_not_drift() -> None:
    loop, _, ticks = begun()
    loop.move(100.25)
    assert ticks == []
    # The timer fires a little late.
    loop.move(100.6)
    assert ticks == [1]
    assert loop.timer is not None
    assert loop.timer[0] == 101.0
    loop.move(101.0)
    assert ticks == [1, 1]


def test_a_loop_that_was_held_up_catches_up_within_bounds() -> None:
    loop, _, ticks = begun()
    loop.move(101.7)
    assert ticks == [], "first it hears what has come meanwhile"
    loop.move(101.7 + DELAY_AFTER_STALL_S)
    assert ticks == [3]
    loop.move(200.0)
    loop.move(200.0 + DELAY_AFTER_STALL_S)
    assert ticks == [3, TICKS_AT_ONCE_MAX]
    assert loop.timer is not None
    assert 200.0 < loop.timer[0] <= 200.5 + DELAY_AFTER_STALL_S


def test_a_loop_that_is_always_late_has_its_ticks_all_the_same() -> None:
    loop, _, ticks = begun()
    for round_ in range(1, 11):
        loop.move(100.0 + 1.2 * round_)
    # These 12 s have 24 ticks. A ticker that postponed them at every late wake-up would deliver none.
    assert sum(ticks) > 15


def test_a_stopped_clock_stands_still() -> None:
    loop, ticker, ticks = begun()
    ticker.stop()
    ticker.stop()
    loop.move(200.0)
    assert ticks == []


def test_the_ticks_of_a_sleep_come_together_at_its_end() -> None:
    loop, ticker, ticks = begun()
    ticker.sleep(7)
    loop.move(103.4)
    assert ticks == []
    loop.move(103.5)
    loop.move(104.0)
    assert ticks == [7, 1]


def test_waking_early_neither_loses_nor_repeats_a_tick() -> None:
    loop, ticker, ticks = begun()
    ticker.sleep(7)
    loop.move(100.2)
    assert ticker.wake() == 0
    ticker.sleep(7)
    loop.move(101.7)
    assert ticker.wake() == 3
    assert ticker.wake() == 0
    loop.move(102.0)
    assert ticks == [1]


def test_a_process_that_was_suspended_in_its_sleep_counts_only_the_sleep_before_it_reads() -> None:
    loop, ticker, ticks = begun()
    ticker.sleep(7)
    loop.move(200.0)
    assert ticks == []
    assert ticker.wake() == 6
    loop.move(200.0 + DELAY_AFTER_STALL_S)
    assert ticks == [TICKS_AT_ONCE_MAX]


def test_a_stopped_clock_is_not_restarted_by_sleeping_or_waking() -> None:
    loop, ticker, _ = begun()
    ticker.sleep(7)
    ticker.stop()
    ticker.wake()
    ticker.sleep(7)
    assert loop.timer is None


def test_messages_that_are_read_first_after_a_stall_do_not_bring_back_its_ticks() -> None:
    loop, ticker, ticks = begun()
    ticker.sleep(7)
    # The loop reads a heartbeat, which wakes the ticker, before it runs the overdue timer.
    loop.now = 200.0
    assert ticker.wake() == 6
    ticker.sleep(7)
    loop.move(200.0)
    loop.move(200.0 + DELAY_AFTER_STALL_S)
    assert ticks == [TICKS_AT_ONCE_MAX]
