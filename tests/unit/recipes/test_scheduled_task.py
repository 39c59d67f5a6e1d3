"""`ScheduledTask` runs each scheduled time once, also when leaders change, answers are lost and clocks differ.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` has the
node's keys. After `store.lose = n`, the next n writes are executed but raise OutcomeUnknown. `quiet()` sleeps for 60
ms, so that all pending work settles. The tasks' wall clock is the fixture `clock`, which starts one second after
midnight and moves only when a test moves it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftkv.client import ConditionFailed, ConfigError, LockLost
from raftkv.common.backoff import Backoff
from raftkv.recipes import ScheduledRun, ScheduledTask, Semaphore
from raftkv.recipes.coordination import scheduled_task
from raftkv.recipes.coordination.owing import Ledger
from raftkv.recipes.coordination.timetables import timetable
from raftkv.recipes.support import worker
from tests.support.waiting import eventually
from tests.unit.recipes.store import CountingClient, Store, quiet

Make = Callable[[], CountingClient]
Work = Callable[[ScheduledRun], Coroutine[Any, Any, object]]
# This key holds the last scheduled time that is done.
KEY = b"job/.schedule/done"
MIDNIGHT = datetime(2026, 1, 1, tzinfo=UTC)


class Clock:
    """The wall clock of all tasks. A sleeping task reads it every millisecond."""

    def __init__(self) -> None:
        self.now = MIDNIGHT + timedelta(seconds=1)

    async def advance(self, seconds: float) -> None:
        self.now += timedelta(seconds=seconds)
        await quiet()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(scheduled_task, "now", lambda: clock.now)
    monkeypatch.setattr(scheduled_task, "SLEEP_MAX_S", 0.001)
    monkeypatch.setattr(worker, "PAUSES", Backoff(0.001, 0.001))
    return clock


class SemaphoreElection:
    """An election in which the holder of a semaphore's only permit leads."""

    def __init__(self, client: CountingClient) -> None:
        self.client = client

    def campaign(self, value: object) -> object:
        return Semaphore(self.client, "boss", 1).permit()


@asynccontextmanager
async def running(client: CountingClient, work: Work, **settings: Any) -> AsyncIterator[asyncio.Task[None]]:
    """Run the task "job" during the block, with a scheduled time every 60 s."""
    client.election = lambda name, ttl: SemaphoreElection(client)  # type: ignore[assignment, method-assign, misc, return-value]
    task = asyncio.create_task(ScheduledTask(client, "job", work, every=60, **settings).run())
    await quiet()
    yield task
    task.cancel()
    await asyncio.wait((task,))


class Runs:
    """Work that only writes down its scheduled times, in seconds since midnight."""

    def __init__(self) -> None:
        self.times: list[float] = []

    async def __call__(self, run: ScheduledRun) -> None:
        self.times.append((run.time - MIDNIGHT).total_seconds())


async def test_each_time_is_done_once_by_one_of_all(make: Make, clock: Clock) -> None:
    runs = Runs()
    async with running(make(), runs, offset=10) as first, running(make(), runs, offset=10):
        # Times before the first start count as done.
        assert runs.times == []
        for count in (1, 2):
            await clock.advance(60)
            await eventually(lambda: len(runs.times) >= count)  # noqa: B023 - awaited in the loop
        first.cancel()
        # The second task takes over. Of the times 130, 190 and 250, only the latest is made up for.
        await clock.advance(180)
        await eventually(lambda: len(runs.times) >= 3)
    assert runs.times == [10, 70, 250]


async def test_a_schedule_that_is_moved_does_not_run_twice_in_one_period(make: Make, clock: Clock) -> None:
    """The schedule moves by 5 s after the run at second 60. Second 65 does not run, and second 125 does."""
    runs = Runs()
    async with running(make(), runs):
        await clock.advance(60)
        await eventually(lambda: runs.times)
    await clock.advance(10)
    async with running(make(), runs, offset=5):
        await clock.advance(60)
        await eventually(lambda: len(runs.times) == 2)
    assert runs.times == [60, 125]


async def test_a_new_leader_with_a_slower_clock_repeats_nothing(make: Make, clock: Clock) -> None:
    """The second leader's clock passes second 60 again, after the first leader has run that time."""
    runs = Runs()
    async with running(make(), runs):
        await clock.advance(60)
        await eventually(lambda: runs.times)
    clock.now -= timedelta(seconds=30)
    async with running(make(), runs):
        await clock.advance(29)
        await clock.advance(60)
        await eventually(lambda: len(runs.times) == 2)
    assert runs.times == [60, 120]


@pytest.mark.parametrize("at_least_once", [False, True])
async def test_work_that_was_interrupted(at_least_once: bool, make: Make, clock: Clock, store: Store) -> None:
    """The leader is stopped during the run for second 60. Its successor repeats it only with `at_least_once`."""
    started = Runs()

    async def endless(run: ScheduledRun) -> None:
        await started(run)
        await asyncio.sleep(60)

    async with running(make(), endless, at_least_once=at_least_once):
        await clock.advance(60)
        await eventually(lambda: started.times)
    runs = Runs()
    async with running(make(), runs, at_least_once=at_least_once):
        await clock.advance(60 if not at_least_once else 0)
        await eventually(lambda: runs.times)
    assert started.times == [60]
    assert runs.times == [60 if at_least_once else 120]


async def test_a_failure_is_logged_and_its_time_counts_as_done(
    make: Make, clock: Clock, caplog: pytest.LogCaptureFixture, store: Store
) -> None:
    runs = Runs()

    async def fail(run: ScheduledRun) -> None:
        await runs(run)
        if len(runs.times) == 2:
            # The answers to the next two writes of the key are lost, so the task marks the same time three times.
            store.lose = 2
        raise ZeroDivisionError

    async with running(make(), fail, at_least_once=True):
        await clock.advance(60)
        # The key is written once at the start, and once after the first run.
        await eventually(lambda: store.items[KEY].version == 2)
        await clock.advance(60)
        await eventually(lambda: store.items[KEY].version == 5)
    assert runs.times == [60, 120]
    assert caplog.text.count("the work for 2026-01-01 00:01:00+00:00 failed") == 1
    assert "ZeroDivisionError" in caplog.text


async def test_writes_of_a_former_leader_are_refused(make: Make, clock: Clock) -> None:
    refused: list[bool] = []
    client = make()

    async def work(run: ScheduledRun) -> None:
        await make().delete(run.guard.key)
        try:
            await client.put("result", "late", guards=[run.guard])
        except LockLost:
            refused.append(True)
            raise

    async with running(client, work):
        await clock.advance(60)
        await eventually(lambda: refused)


async def test_a_key_with_another_value_is_not_overwritten(make: Make, clock: Clock) -> None:
    await make().put(KEY, "yesterday")
    async with running(make(), Runs()) as task:
        with pytest.raises(ConditionFailed) as caught:
            await task
    assert caught.value.code == "NOT_A_TIME"
    assert (await make().get(KEY)).text == "yesterday"


async def test_a_time_in_the_future_is_reported(make: Make, clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    await make().put(KEY, (MIDNIGHT + timedelta(days=400)).isoformat())
    async with running(make(), Runs()):
        await eventually(lambda: "whose clock was ahead" in caplog.text)


@pytest.mark.parametrize(
    ("settings", "field"),
    [({"every": 0}, "every"), ({"every": 0.001}, "every"), ({"every": 60, "offset": 60}, "offset")],
)
async def test_invalid_times_are_refused(settings: dict[str, float], field: str, make: Make) -> None:
    with pytest.raises(ConfigError) as caught:
        ScheduledTask(make(), "job", Runs(), **settings)
    assert caught.value.field == field


def times_run(cron, start, hours, last_done=None):
    """Poll a schedule in Berlin's time zone every ten minutes, and return the day and UTC time of each run."""
    times, done = timetable(None, 0, cron, "Europe/Berlin"), [last_done or start]
    for now in (start + timedelta(minutes=10 * step) for step in range(hours * 6)):
        done += filter(None, [Ledger(done[-1]).due(times, now)])
        assert Ledger(done[-1]).next(times) > now
    return [f"{time:%d %H:%M}" for time in done[1:]]


def test_cron_runs_once_a_day_when_the_clocks_change():
    # On 29 March, the clocks skip 02:30, so the job runs at the change, which is 01:00 UTC.
    assert times_run("30 2 * * *", datetime(2026, 3, 28, tzinfo=UTC), 52, datetime(2026, 3, 27, 1, 30, tzinfo=UTC)) == [
        "28 01:30",
        "29 01:00",
        "30 00:30",
    ]
    # On 25 October, 02:30 occurs twice, at 00:30 and 01:30 UTC, and only the first runs.
    assert times_run(
        "30 2 * * *", datetime(2026, 10, 24, 12, tzinfo=UTC), 40, datetime(2026, 10, 24, 0, 30, tzinfo=UTC)
    ) == ["25 00:30", "26 01:30"]
    # An hourly job also runs in the repeated hour.
    assert times_run("0 * * * *", datetime(2026, 10, 24, 23, tzinfo=UTC), 4) == ["25 00:00", "25 01:00", "25 02:00"]


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ((None, 0, None, None), "every"),
        ((60, 0, "* * * * *", None), "cron"),
        ((60, 0, None, "UTC"), "timezone"),
        ((None, 0, "0 0 30 2 *", None), "cron"),
        ((None, 0, 5, None), "cron"),
        ((None, 0, "* * * * *", "Berlin"), "timezone"),
    ],
)
def test_a_wrong_schedule_names_its_argument(arguments, field):
    """The arguments are `every`, `offset`, `cron` and `timezone`."""
    with pytest.raises(ConfigError) as caught:
        timetable(*arguments)
    assert caught.value.field == field
