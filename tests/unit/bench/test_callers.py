"""What the benchmark's callers count, on a virtual clock.

`closed_loop(operation, callers, seconds)` lets each caller send its next request as soon as it has a response, and at
least one. `fixed_rate(operation, callers, seconds, rate)` makes requests due at that rate, and measures each latency
from the time at which the request was due. Both return the successes per second. A request is `queued` if no caller was
free when it was due, and `unfinished` if it was unsent or unanswered at the end. `Measurement(errors)` counts those
exceptions as failures.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import selectors
from collections.abc import Awaitable, Iterator

import pytest

from raftkv.bench import callers
from raftkv.bench.callers import EndedAt, Measurement, Operation


class VirtualTime(selectors.SelectSelector):
    """A selector that jumps to the next timer instead of waiting. Like epoll, it rounds up to a millisecond."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list:
        self.now += math.ceil(timeout * 1000 - 1e-6) / 1000 + 1e-9
        return []


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Iterator[asyncio.AbstractEventLoop]:
    clock = VirtualTime()
    with contextlib.closing(asyncio.SelectorEventLoop(clock)) as loop:
        loop.time = lambda: clock.now
        monkeypatch.setattr(callers, "perf_counter", loop.time)
        yield loop


def server(paused_from: float = math.inf, until: float = math.inf, *, timeout_s: float | None = None) -> Operation:
    """Return an operation that takes 5 ms. A request that is sent during the pause is answered at the pause's end."""

    async def request(_: int) -> None:
        now = asyncio.get_running_loop().time()
        async with asyncio.timeout(timeout_s):
            await asyncio.sleep(until - now if paused_from <= now < until else 0.005)

    return request


def counts(result: Measurement) -> tuple[int, int, int]:
    """Return the succeeded, failed and unfinished requests, and check that each of them has a latency."""
    assert result.latency.count == result.succeeded + result.failed + result.unfinished
    return result.succeeded, result.failed, result.unfinished


def test_a_closed_loop_omits_a_pause_that_a_fixed_rate_shows(loop: asyncio.AbstractEventLoop) -> None:
    closed = Measurement()
    fixed = Measurement()
    loop.run_until_complete(fixed.fixed_rate(server(4, 6), 20, 10, 100))
    assert counts(fixed) == (1000, 0, 0)
    # A fifth of the requests were due during the pause, and waited from 0 to 2 s.
    assert [fixed.latency.percentile_s(each) for each in (50, 90, 99)] == pytest.approx([0.005, 1, 1.9], rel=0.04)
    # Of the 200 requests that were due during the pause, the first 20 found a free caller.
    assert 180 <= fixed.queued <= 190

    start = loop.time()
    rate = loop.run_until_complete(closed.closed_loop(server(start + 4, start + 6), 2, 10))
    # Two callers make 400 requests a second for 8 of the 10 seconds. Only two requests see the pause.
    assert rate == closed.per_second == pytest.approx(320, rel=0.01)
    assert (closed.latency.percentile_s(99.9), closed.latency.max_s) == pytest.approx((0.005, 2), rel=0.02)


def test_late_timers_are_not_counted_as_latency(loop: asyncio.AbstractEventLoop) -> None:
    """At 7 requests a second, the due times are no whole milliseconds, so the timers fire late."""

    async def answer_at_once(_: int) -> None: ...

    result = Measurement()
    assert loop.run_until_complete(result.fixed_rate(answer_at_once, 4, 2, 7)) == pytest.approx(7, rel=0.001)
    assert counts(result) == (14, 0, 0)
    assert result.queued == 0
    assert result.latency.max_s < 1e-6


def test_failed_and_unsent_requests_are_counted(loop: asyncio.AbstractEventLoop) -> None:
    """A single caller makes 500 requests, and then the server stops for good. The next two time out at 9 s and 13 s."""
    result = Measurement(TimeoutError)
    loop.run_until_complete(result.fixed_rate(server(4.995, 100, timeout_s=4), 1, 10, 100))
    assert counts(result) == (500, 2, 498)
    assert result.errors == {"TimeoutError": 2}
    # The unsent requests were due from 5 s to 10 s and waited until 13 s, so the slower half took from 3 s to 8 s.
    assert (result.latency.percentile_s(75), result.latency.max_s) == pytest.approx((5.5, 8), rel=0.02)


@pytest.mark.parametrize(("paused_from", "expected"), [(0.995, (100, 0, 201)), (math.inf, (301, 0, 0))])
def test_a_cancelled_round_counts_exactly_what_was_due(
    loop: asyncio.AbstractEventLoop, paused_from: float, expected: tuple[int, int, int]
) -> None:
    """At 100 requests a second, 301 are due by 3.007 s. If the server pauses at 0.995 s, it has answered 100."""
    result = Measurement()
    with pytest.raises(TimeoutError):
        loop.run_until_complete(asyncio.wait_for(result.fixed_rate(server(paused_from, 100), 8, 60, 100), 3.007))
    assert counts(result) == expected
    assert result.elapsed_s == pytest.approx(3.007, abs=0.002)


def test_callers_limit_the_concurrency_under_overload(loop: asyncio.AbstractEventLoop) -> None:
    """Two callers manage 400 requests a second. Of a million due requests, all but the first two are queued."""
    result = Measurement()
    assert loop.run_until_complete(result.fixed_rate(server(), 2, 1, 1_000_000)) == pytest.approx(400, rel=0.01)
    assert sum(counts(result)) == 1_000_000
    assert result.queued >= 999_998


def test_an_operation_may_end_before_it_returns(loop: asyncio.AbstractEventLoop) -> None:
    """The operation takes 3 s, but its result `EndedAt` says that the measured part ended after 1 s."""

    def operation(_: int) -> Awaitable[EndedAt]:
        return asyncio.sleep(3, EndedAt(loop.time() + 1))

    result = Measurement()
    loop.run_until_complete(result.closed_loop(operation, 3, 0))
    assert counts(result) == (3, 0, 0)
    assert result.latency.max_s == pytest.approx(1)


def test_an_unexpected_error_ends_all_callers(loop: asyncio.AbstractEventLoop) -> None:
    """Caller 0 raises after 2.5 s. Caller 1 has then finished two requests, and is cancelled in its third."""

    async def operation(caller: int) -> None:
        await asyncio.sleep(1 if caller else 2.5)
        if not caller:
            raise KeyError

    result = Measurement(TimeoutError)
    with pytest.raises(KeyError):
        loop.run_until_complete(result.closed_loop(operation, 2, 60))
    assert counts(result) == (2, 0, 1)
    assert asyncio.all_tasks(loop) == set()
