"""`ScheduledTask`: a periodic job that runs once per scheduled time across all processes.

    async def report(run: ScheduledRun) -> None:
        await client.put("report", await build_report(run.time), guards=[run.guard])

    await ScheduledTask(client, "report", report, every=3600).run()     # in each process

The processes elect a leader, which runs the job. If the leader dies or hangs, another process takes over after the
seconds given in the argument `ttl`. If the old leader then reaches the put above, `run.guard` makes the put fail.

The key `<name>/.schedule/done` holds the scheduled time of the last run that was marked as done. A new leader continues
from that time. So even if its clock differs from the old leader's, it neither repeats that run nor forgets the next.

If the leader dies during a run, the next leader cannot know how far the run got. The argument `at_least_once` decides
what happens:

    False: a run is marked as done before it starts, so the next leader skips it
    True:  a run is marked as done after it ends, so the next leader repeats it
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from typing import Final, NoReturn, Self, TypeVar

from raftkv.client import (
    AsyncClient,
    ConditionFailed,
    Duration,
    Guard,
    Leadership,
    LockLost,
    OutcomeUnknown,
    Text,
    Unavailable,
)
from raftkv.client.cancelling import being_cancelled
from raftkv.recipes.coordination.leader_task import LeaderTask  # runs a function while this process leads an election
from raftkv.recipes.coordination.timetables import Timetable, timetable
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
WORK_FAILED_LOG_FORMAT: Final = "raftkv schedule: the work for %s failed"
RETRY_DELAY_S: Final = 0.5  # delay before retrying a call that got no response
SLEEP_MAX_S: Final = 10.0  # recheck the clock this often, in case it was adjusted or the machine was suspended


@dataclass(frozen=True, slots=True)
class ScheduledRun:
    """The argument that a `ScheduledTask` passes to its `work` function."""

    time: datetime
    """The scheduled time, in UTC. The run may start much later if no process was available."""
    guard: Guard
    """Makes a write fail with LockLost if another process has become leader: `client.put(..., guards=[run.guard])`."""


class Schedule:
    """Computes a task's scheduled times and records which one was done last.

    The thread-based version of `ScheduledTask` uses this class too.

    A `guard` argument is the leader's guard, as in `ScheduledRun`.

    Attributes:
        election_name: the name of the election whose leader does the work.
    """

    def __init__(self, client: AsyncClient, name: Text, times_around: Timetable) -> None:
        prefix = recipe_key_prefix(name, kind="schedule")
        self.election_name: Final = prefix + b"leader"
        self._client = client
        self._name = name
        self._key = prefix + b"done"
        self._times_around = times_around

    def time_to_run(self, last_done_time: datetime) -> datetime | None:
        """Return the most recent scheduled time, or None if it is already done. Earlier missed times are skipped."""
        times = self._times_around(now())
        # After a schedule has moved, the nearest scheduled time stands for the run that was done.
        return times.latest if times.latest - last_done_time > (times.latest - times.previous) / 2 else None

    def seconds_until_next_check(self) -> float:
        """Return how long to sleep before the next call of `time_to_run`."""
        return min(SLEEP_MAX_S, (self._times_around(now()).next - now()).total_seconds())

    async def read_last_done_time(self, guard: Guard) -> datetime:
        """Return the last time marked as done. For a new schedule, all past times count as done.

        Raises:
            ConditionFailed: the key does not hold a time (code NOT_A_TIME).
            LockLost: another process has become leader.
        """
        item = await _retry_until_response(lambda: self._client.get(self._key, serializable=False))
        if item is None:
            last_done_time = self._times_around(now()).latest
            await self.mark_done(last_done_time, guard)
            return last_done_time
        try:
            last_done_time = datetime.fromisoformat(item.text).astimezone(UTC)
        except ValueError:
            text = f"schedule {self._name!r}: {self._key!r} holds {item.value[:40]!r}, which is not a timestamp"
            error = ConditionFailed(text, code="NOT_A_TIME")
            error.key = self._key
            error.current = item
            raise error from None
        if last_done_time > self._times_around(now()).next:
            LOG.warning(
                "raftkv schedule %r: nothing will run before %s, because a process whose clock was ahead marked that "
                "time as done; delete the key %r to resume immediately", self._name, last_done_time, self._key
            )  # fmt: skip
        return last_done_time

    async def mark_done(self, time: datetime, guard: Guard) -> None:
        """Mark a time as done. Raise LockLost if another process has become leader."""
        # Only the leader writes this key, so it is safe to retry the put after an unknown outcome.
        await _retry_until_response(lambda: self._client.put(self._key, time.isoformat(), guards=[guard]))


class ScheduledTask(Named):
    """Work that is done once per scheduled time by one of many processes.

    Await `run`, or use `async with ScheduledTask(...):` to run the task in the background until the block ends.

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the schedule.
        work: called with a `ScheduledRun`. Cancelled if another process has become leader.
        every: seconds from one scheduled time to the next. The times are counted from 1970-01-01 00:00 UTC, so
            `every=3600` runs on the hour.
        offset: shifts all scheduled times by this many seconds. `every=86400, offset=9000` is daily at 02:30 UTC.
        cron: a cron expression instead of `every`, such as "30 2 * * MON-FRI".
        timezone: of `cron`, such as "Europe/Berlin"; the default is UTC. A fixed time that the clocks skip runs right
            after the change, and one that they repeat runs once.
        at_least_once: applies if the leader dies, stops or loses leadership during a run. If False, the run stays
            incomplete. If True, the next leader repeats the whole run.
        owner: the label that this process publishes in the election `<name>/.schedule/leader`.
        ttl: seconds after which another process takes over from an unresponsive leader.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        work: Callable[[ScheduledRun], Awaitable[object]],
        *,
        every: Duration | None = None,
        offset: Duration = 0.0,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        at_least_once: bool = False,
        owner: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, AsyncClient)
        self._schedule = Schedule(client, name, timetable(every, offset, cron, timezone))
        self._name = name
        check_runs_when_called("work", work)
        self._work = work
        self._at_least_once = at_least_once
        self._leader_task: LeaderTask[NoReturn] = LeaderTask(
            client, self._schedule.election_name, self._run_as_leader, value=owner, ttl=ttl
        )

    async def __aenter__(self) -> Self:
        await self._leader_task.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._leader_task.__aexit__()

    async def run(self) -> NoReturn:
        """Run `work` at each scheduled time while this process is the leader, until cancelled.

        Runs never overlap. Scheduled times are missed if a run takes too long, or if no process is available
        for a while. `work` then runs only once, for the latest missed time.

        If `work` raises LockLost, this process campaigns again before it does any more work. Any other exception is
        logged, and the run counts as completed.

        Raises:
            Closed: the client was closed.
            ConditionFailed: the key `<name>/.schedule/done` does not hold a time (code NOT_A_TIME).
        """
        await self._leader_task.run()

    async def _run_as_leader(self, leadership: Leadership) -> NoReturn:
        schedule, guard = self._schedule, leadership.guard()
        last_done_time = await schedule.read_last_done_time(guard)
        while True:
            scheduled_time = schedule.time_to_run(last_done_time)
            if scheduled_time is None:
                await asyncio.sleep(schedule.seconds_until_next_check())
                continue
            if not self._at_least_once:
                await schedule.mark_done(scheduled_time, guard)
            try:
                await self._work(ScheduledRun(scheduled_time, guard))
            except LockLost:
                raise
            except (Exception, asyncio.CancelledError):
                if being_cancelled():  # an error in the cleanup of `work` may have replaced the cancellation
                    raise
                LOG.exception(WORK_FAILED_LOG_FORMAT, scheduled_time)
            if self._at_least_once:
                await schedule.mark_done(scheduled_time, guard)
            last_done_time = scheduled_time


async def _retry_until_response(call: Callable[[], Awaitable[T]]) -> T:
    """Retry `call` until the cluster responds. `LeaderTask` cancels the retries if leadership is lost."""
    while True:
        try:
            return await call()
        except (OutcomeUnknown, Unavailable):
            await asyncio.sleep(RETRY_DELAY_S)


def now() -> datetime:
    """Return the time by this machine's clock."""
    return datetime.now(UTC)
