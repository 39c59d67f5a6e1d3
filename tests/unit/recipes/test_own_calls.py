"""Deadlines, retries, breakers and the safe mode around a user's own calls. No cluster is involved.

The tests rely on these defaults. `retry()` makes 5 attempts, with random waits whose bound starts at 0.1 s and doubles,
whereas `Retry()` sets no limit on the attempts. A breaker opens after 5 failures, stays open for 30 s, and closes after
3 successful trials. The safe mode begins after 3 consecutive calls that fail or take more than 2 s, lets one call a
second through, and ends after 10 s of good calls.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator

import pytest

from raftkv import BreakerConfig, BreakerState, ConfigError, OutcomeUnknown, Overloaded, Retry, Unavailable
from raftkv.recipes.resilience import circuit_breaker, deadlines, retrying, safe_mode
from raftkv.recipes.resilience.circuit_breaker import BreakerOpen, CircuitBreaker
from raftkv.recipes.resilience.deadlines import TimeIsUp, deadline, time_left
from raftkv.recipes.resilience.retrying import retry
from raftkv.recipes.resilience.safe_mode import SafeMode

QUICK = Retry(backoff_initial_s=0.001, attempts_max=3)


class Clock:
    """Stands for the module `time`. It records each sleep, and advances only by sleeps or when a test sets `now`."""

    def __init__(self) -> None:
        self.now = 0.0
        self.waits: list[float] = []

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        self.waits.append(seconds)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (circuit_breaker, deadlines, retrying, safe_mode):
        monkeypatch.setattr(module, "time", clock)
    return clock


class Failing:
    """A function that always raises `error`, and counts its calls."""

    def __init__(self, error: Exception) -> None:
        self.error = error
        self.calls = 0

    def __call__(self) -> None:
        self.calls += 1
        raise self.error


def fail(guard: CircuitBreaker | SafeMode, times: int = 1) -> None:
    """Make calls that raise ValueError through the breaker or the safe mode."""
    for _ in range(times):
        with contextlib.suppress(ValueError), guard.call():
            raise ValueError


async def hang() -> None:
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("error", "rules", "calls"),
    [
        (Unavailable(""), retry(), 5),
        (ConnectionRefusedError(), retry(), 5),
        (ConnectionResetError(), retry(), 1),
        (TimeoutError(), retry(), 1),
        (TimeoutError(), retry(idempotent=True), 5),
        (OutcomeUnknown(""), retry(on=Exception), 1),
        (OutcomeUnknown(""), retry(idempotent=True), 5),
        (KeyError(), retry(idempotent=True), 1),
        (KeyError(), retry(on=(KeyError, OSError)), 5),
        (KeyError(503), retry(on=lambda error: error.args == (503,)), 5),
        (BreakerOpen(""), retry(), 1),
    ],
)
def test_only_what_may_be_repeated_is(clock: Clock, error: Exception, rules: retrying.Retrying, calls: int) -> None:
    """A function that always raises `error` is called 5 times if `rules` retry that error, and otherwise once."""
    function = Failing(error)
    with pytest.raises(type(error)):
        rules(function)()
    assert function.calls == calls


def test_waits_grow_and_have_jitter(clock: Clock) -> None:
    for _ in range(100):
        with pytest.raises(Unavailable):
            retry()(Failing(Unavailable("")))()
    # Each of the 100 calls has waited four times, between its five attempts.
    for number, bound in enumerate((0.1, 0.2, 0.4, 0.8)):
        waits = clock.waits[number::4]
        assert min(waits) < bound / 2 < max(waits) <= bound


def test_a_block_is_repeated_after_the_wait_that_its_error_asks_for(clock: Clock) -> None:
    """The first two attempts fail, and each is followed by the error's `retry_after_s` instead of a short backoff."""
    busy = Overloaded("")
    busy.retry_after_s = 7
    for attempt in retry():
        with attempt:
            if attempt.number < 3:
                raise busy
    assert clock.waits == [7, 7]


def test_layers_of_retries_end_by_one_deadline(clock: Clock) -> None:
    """Three nested retries of 100 s each use most of an outer deadline of 3 s, and never sleep beyond it."""
    layer, function = retry(Retry(), timeout=100), Failing(Unavailable(""))
    with pytest.raises(Unavailable), deadline(3):
        layer(layer(layer(function)))()
    assert 2 <= clock.now < 3


def test_an_inner_deadline_only_shortens(clock: Clock) -> None:
    with deadline(2):
        assert deadline(9)(time_left)() == 2
        assert deadline(1)(time_left)() == 1
        clock.now = 2
        with pytest.raises(TimeIsUp):
            deadline(9)(Failing(ValueError()))()
    assert time_left() is None


async def test_a_task_that_outlives_its_block_has_no_deadline() -> None:
    async def later() -> float | None:
        return time_left()

    async with deadline(60):
        task = asyncio.create_task(later())
    assert await task is None


@pytest.mark.parametrize(("idempotent", "calls"), [(True, 3), (False, 1)])
async def test_an_attempt_that_hangs_is_ended_and_counts_for_the_breaker(idempotent: bool, calls: int) -> None:
    breaker = CircuitBreaker("it", BreakerConfig(failures_max=3))
    made = []

    @retry(QUICK, idempotent=idempotent, attempt_timeout=0.01, breaker=breaker)
    async def call() -> None:
        made.append(1)
        await hang()

    with pytest.raises(TimeIsUp):
        await call()
    assert len(made) == calls
    assert (breaker.state is BreakerState.OPEN) == idempotent


async def test_cancelling_is_neither_repeated_nor_a_failure_and_frees_the_trial() -> None:
    breaker = CircuitBreaker("it", BreakerConfig(trials_max=1))
    breaker.trip()
    breaker.allow_trials()
    task = asyncio.create_task(retry(on=Exception, idempotent=True, breaker=breaker)(hang)())
    await asyncio.sleep(0)
    with pytest.raises(BreakerOpen):
        fail(breaker)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    # The cancelled call has given the only trial back, so this call is admitted, and its success closes the breaker.
    assert breaker(int)() == 0
    assert breaker.state is BreakerState.CLOSED


def test_a_breaker_ends_the_retries_and_recovers(clock: Clock) -> None:
    breaker = CircuitBreaker("it")
    function = Failing(ConnectionRefusedError())
    states: list[BreakerState] = []
    # A listener that raises must not keep the next listener from being called.
    breaker.on_change(lambda _: 1 / 0)
    breaker.on_change(states.append)
    call = retry(Retry(), breaker=breaker)(function)
    with pytest.raises(ConnectionRefusedError):
        call()
    with pytest.raises(BreakerOpen) as refused:
        call()
    assert function.calls == 5
    assert refused.value.retry_after_s == pytest.approx(30)
    clock.now += 31
    for _ in range(3):
        breaker(int)()
    assert [state.value for state in states] == ["open", "half-open", "closed"]


def test_a_slow_call_from_before_the_outage_is_no_trial() -> None:
    """A call that began while the breaker was closed succeeds when it is half-open. That does not close it."""
    breaker = CircuitBreaker("it", BreakerConfig(trials_max=1))
    with breaker.call():
        fail(breaker, 5)
        breaker.allow_trials()
    assert breaker.state is BreakerState.HALF_OPEN


def test_errors_that_are_answers_are_no_failures() -> None:
    """Only OSError counts as a failure here, so a ValueError trips nothing and triggers no fallback."""
    breaker, mode = CircuitBreaker("it", on=OSError), SafeMode("it", on=OSError)
    fail(breaker, 9)
    fail(mode, 9)
    assert breaker.state == BreakerState.CLOSED
    assert mode.active is False
    with pytest.raises(ValueError):
        mode.fallback(int)(Failing(ValueError()))()


def test_three_slow_calls_begin_the_safe_mode_and_ten_healthy_seconds_end_it(clock: Clock) -> None:
    mode = SafeMode("it")
    changes: list[tuple[float, bool]] = []
    mode.on_change(lambda active: changes.append((clock.now, active)))
    # `call(seconds)` takes that long and returns None, unless the fallback answers with "safe".
    call = mode.fallback(lambda seconds: "safe")(clock.sleep)
    # The fast call resets the count, so the safe mode begins only with the last call, at second 15.
    for seconds in (3, 3, 0, 3, 3, 3):
        assert call(seconds) is None
    # The time without calls before second 100 does not count as healthy, and the failure restarts the 10 s.
    for second in range(100, 130):
        clock.now = second
        if second == 105:
            fail(mode)
        # In the safe mode, only the first call of each second is let through.
        assert call(0) is None
        assert call(0) == ("safe" if second < 115 else None)
    assert changes == [(15, True), (115, False)]


def test_calls_that_never_return_begin_the_safe_mode(clock: Clock) -> None:
    mode = SafeMode("it")
    with mode.call(), mode.call(), mode.call():
        assert mode.should_try()
        clock.now = 2.1
        assert mode.active


@pytest.mark.parametrize(("apart_s", "active"), [(4, True), (6, False)])
def test_bad_calls_within_a_time(clock: Clock, apart_s: int, active: bool) -> None:
    """With `within=10`, three failures count despite good calls in between, if they span 8 s but not 12 s."""
    mode = SafeMode("it", within=10)
    for _ in range(3):
        fail(mode)
        mode(int)()
        clock.now += apart_s
    assert mode.active is active


def test_what_would_run_unprotected_is_refused() -> None:
    def generator() -> Iterator[int]:
        yield 1

    with pytest.raises(TypeError, match="generator"):
        retry()(generator)
    with pytest.raises(TypeError, match="async def"):
        retry()(lambda: hang())()


@pytest.mark.parametrize(
    ("field", "make"),
    [
        ("policy", lambda: retry(hang)),
        ("on", lambda: retry(on=[OSError])),
        ("on", lambda: retry(on=hang)),
        ("listener", lambda: CircuitBreaker("it").on_change(hang)),
        ("timeout", lambda: retry(timeout=0)),
        ("seconds", lambda: deadline(float("nan"))),
        ("bad_calls", lambda: SafeMode("it", bad_calls=0)),
    ],
)
def test_wrong_settings_are_named(field: str, make: Callable[[], object]) -> None:
    with pytest.raises(ConfigError, match=f"^{field}: "):
        make()
