"""`ScheduledTask`: a periodic job that runs once per scheduled time across all processes.

The processes elect a leader, which runs the job. If the leader dies or hangs, another process takes over after the
seconds given in the argument `ttl`. If the old leader then writes with `run.guard`, the write fails.

The key `<name>/.schedule/done` holds the scheduled time of the last run that was marked as done. A new leader continues
from that time. So even if its clock differs from the old leader's, it neither repeats that run nor forgets the next.

If the leader dies during a run, the next leader cannot know how far the run got. The argument `at_least_once` decides
what happens:

    False: a run is marked as done before it starts, so the next leader skips it
    True:  a run is marked as done after it ends, so the next leader repeats it

The leader also records each run, and obeys requests to pause and to run now; see `job_records`. `owing` decides
which times are run.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, tzinfo
from functools import partial
from typing import Final, NoReturn, Self, TypeVar

from raftkv.client import (
    AsyncClient,
    BlockingLeadership,
    Branches,
    Closed,
    ConditionFailed,
    ConfigError,
    Delete,
    Duration,
    Guard,
    Key,
    KeyValue,
    Leadership,
    LockLost,
    NotLeading,
    PermissionDenied,
    Put,
    RaftkvError,
    Text,
    TxnResult,
)
from raftkv.client.for_recipes import body_of, check_seconds, has_close_begun
from raftkv.common.backoff import Backoff
from raftkv.common.cancelling import being_cancelled
from raftkv.host_process import ctrl_c
from raftkv.recipes.coordination import job_records, owing, restores, timetables
from raftkv.recipes.coordination.job_recorder import WAIT_MAX_S, Recorder, until_answered, with_room
from raftkv.recipes.coordination.job_records import DAMAGE, JobFailed, JobKeys, JobRun, Record
from raftkv.recipes.coordination.leader_task import (
    LeaderTask,
    candidate_value,
    is_closed,
    lease_in,
    log_failure,
    record_end,
)
from raftkv.recipes.support.background import BackgroundTasks, call_in_own_task, wait_until_set
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called
from raftkv.recipes.support.transactions import overwrite, write_timeout
from raftkv.recipes.support.worker import TryAgain, Worker

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
WORK_FAILED_LOG_FORMAT: Final = "raftkv schedule %r: the work for %s failed"
SKIPPED_LOG_FORMAT: Final = "raftkv schedule %r: the run for %s is skipped: %s"
# If the work has not ended this long after `max_runtime`, its process resigns.
OVERRUN_GRACE_S: Final = 5.0
# The time for which a stopping leader tries to mark a finished run as done. It outlasts a failover.
LATE_CLAIM_S: Final = 5.0
# Check the clock at least this often, in case it was adjusted or the machine was suspended.
SLEEP_MAX_S: Final = 10.0


class _Attached:
    """The attributes of a `ScheduledRun` that are not dataclass fields, and so are not compared, copied or pickled."""

    __slots__ = ("_leadership", "_lost")
    _leadership: Leadership | BlockingLeadership
    _lost: threading.Event


@dataclass(frozen=True, slots=True)
class ScheduledRun(_Attached):
    """The argument that a `ScheduledTask` passes to its `work` function.

    Work in a thread cannot be cancelled. It learns from `held`, `check` or `lost` that it should end, because this
    process is stopping or has lost leadership. While the process is stopping, `guard` stays valid.
    """

    time: datetime
    """The scheduled time, in UTC. The run may start much later if no process was available.

    For a run that `Jobs.run_now` has requested, it is the time of the request."""
    guard: Guard
    """The leadership's guard, for writes in other threads or on other clients: `put(..., guards=[run.guard])`."""

    @property
    def lost(self) -> threading.Event:
        """An event that is set when the work should end. `run.lost.wait(5)` is a sleep that ends early in that case."""
        if not hasattr(self, "_lost"):
            object.__setattr__(self, "_lost", ctrl_c.Event())
        return self._lost

    @property
    def held(self) -> bool:
        """Whether the work may continue: this process still leads, and the run was not stopped. Does not block."""
        return not self.lost.is_set() and (not hasattr(self, "_leadership") or self._leadership.held)

    def check(self) -> None:
        """Raise LockLost if this process may have lost the leadership, or if the run was stopped. Does not block."""
        if hasattr(self, "_leadership"):
            self._leadership.check()
        if self.lost.is_set():
            raise NotLeading("this run was stopped", code="LOCK_LOST")


class Schedule:
    """The validated scheduling arguments of a `ScheduledTask`, for both its asyncio and its blocking version."""

    def __init__(
        self,
        name: Text,
        every: Duration | None,
        offset: Duration,
        cron: str | None,
        timezone: str | tzinfo | None,
        *,
        at_least_once: bool = False,
        max_lateness: Duration | None = None,
        max_runtime: Duration | None = None,
        skip_after_change: bool = True,
    ) -> None:
        self.times_around: Final = timetables.timetable(every, offset, cron, timezone)
        self.settings: Final = timetables.Settings.of(every, offset, cron, timezone)
        self.name: Final = name
        self.keys: Final = JobKeys(name, "scheduled")
        self.at_least_once: Final = at_least_once
        self.max_lateness_s: Final = None if max_lateness is None else check_seconds("max_lateness", max_lateness)
        self.max_runtime_s: Final = None if max_runtime is None else check_seconds("max_runtime", max_runtime)
        self.skip_after_change: Final = skip_after_change
        self.known_since: Final = now()

    def take_over(
        self, done: datetime, record: Record | None, runs: Sequence[JobRun]
    ) -> tuple[owing.Ledger, list[JobRun]]:
        """Decide from the job's stored keys which scheduled times a new leader still has to run.

        Return the ledger, and the `missed` run records to add if the schedule has changed.
        """
        ledger = owing.Ledger(done) if record is None else owing.Ledger(done, record.skip_until, record.kept)
        if record is not None and record.schedule == self.settings:
            return ledger, []
        old = None
        with contextlib.suppress(ConfigError, StopIteration, *DAMAGE):
            old = record.schedule.timetable() if record and record.schedule else None
        runs = [*runs, *filter(None, [job_records.unrecorded_run(done, record, runs)])]
        entries = [(run.scheduled, run.outcome) for run in runs if run.scheduled and not run.manual]
        ledger, not_run = owing.settle(
            ledger,
            old,
            self.times_around,
            now(),
            last_run=max((time for time, outcome in entries if outcome != "missed" and time <= done), default=None),
            known_since=self.known_since,
            skip_after_change=self.skip_after_change,
        )
        # Leave out the scheduled times that already have a run record. They can come up again during a deployment, when
        # processes with two different schedules may lead alternately.
        recorded = {time for time, _ in entries}
        return ledger, [job_records.entry_for(each) for each in not_run if each.scheduled not in recorded]

    async def next_time(self, client: AsyncClient) -> datetime:
        """Return the first future time at which the job will run, assuming that this process is the leader by then."""
        settled = now()
        if (item := await client.get(self.keys.done)) is not None:
            with contextlib.suppress(PermissionDenied, *DAMAGE):
                history = await _read_history(client, self.keys)
                settled = max(settled, self.take_over(job_records.decode_time(item.value), *history)[0].settled)
        return self.times_around(settled).next


async def _read_history(client: AsyncClient, keys: JobKeys) -> tuple[Record | None, list[JobRun]]:
    item = await client.get(keys.record, serializable=False)
    found = await client.range(keys.runs, prefix=True, serializable=False)
    record = None
    with contextlib.suppress(*DAMAGE):
        record = None if item is None else job_records.decode_record(item.value)
    return record, [job_records.decode_run(each)[0] for each in found.items if keys.number_of(each.key) is not None]


class Shift:
    """Makes the decisions and the writes of a `ScheduledTask` during one leadership.

    Call `begin`, then `next_run`, `begin_run` and `end_run` for each run, and finally `close`, all in the client's
    event loop. `begin`, `next_run` and `end_run` raise LockLost if `leadership` has ended.
    """

    def __init__(self, client: AsyncClient, schedule: Schedule, leadership: Leadership, owner: Text) -> None:
        self._client = client
        self._schedule = schedule
        self._keys = schedule.keys
        self._leadership = leadership
        self._guard = leadership.guard()
        record = Record(self._guard.token, schedule.settings)
        self._recorder = Recorder(client, self._keys, self._guard, candidate_value(owner), record)
        # This ledger is a placeholder until `begin` has read the key `done`.
        self._ledger = owing.Ledger(timetables.UNIX_EPOCH)
        # The scheduled times up to this time already have run records.
        self._recorded = timetables.UNIX_EPOCH
        self._controls: dict[bytes, KeyValue] = {}
        self._controls_revision = 0
        # The request from `Jobs.run_now` that has caused the current run, or None for a scheduled run.
        self._request: KeyValue | None = None
        # The mod revision of the last request from `Jobs.run_now` that this leader has claimed.
        self._served_revision = 0
        # The write that undoes the claim on the current run. It is set from the claim until the work begins.
        self._undo: Put | None = None
        # This event is clear while there is an `_undo`, for which the client's `close` must wait.
        self._is_settled = asyncio.Event()
        # The task that enforces `max_runtime` on the current run.
        self._limit: asyncio.Task[None] | None = None
        # The error to record if the current run has exceeded `max_runtime`, and otherwise None.
        self._overrun: JobFailed | None = None
        self._trouble = TroubleLog(f"raftkv schedule {schedule.name!r}")
        self._worker = Worker(self._trouble.add, has_caller=True)
        self._woken = asyncio.Event()
        self._background = BackgroundTasks(f"raftkv schedule {schedule.name!r}")

    async def begin(self) -> None:
        """Read the last scheduled time that is done, and take over the job.

        For a new job, all past times count as done.

        Raises:
            ConditionFailed: the key `done` does not hold a time (code NOT_A_TIME).
        """
        name = self._schedule.name
        key = self._keys.done
        found = await self._until_response(lambda: self._client.range(key, serializable=False))
        if (item := next(iter(found.items), None)) is None:
            await self._mark_done(self._schedule.times_around(now()).latest)
        else:
            try:
                self._ledger = owing.Ledger(done := job_records.decode_time(item.value))
            except DAMAGE:
                text = f"schedule {name!r}: {key!r} holds {item.value[:40]!r}, which is not a timestamp"
                error = ConditionFailed(text, code="NOT_A_TIME")
                error.key = key
                error.current = item
                raise error from None
            if done > self._schedule.times_around(now()).next:
                LOG.warning(
                    "raftkv schedule %r: nothing will run before %s, because a process whose clock was ahead marked "
                    "that time as done; delete the key %r to resume immediately", name, done, key
                )  # fmt: skip
            await self._take_over(self._restore_time(item, found.revision))
        await self._recorder.update(self._ledger.done)
        self._background.start(self._watch_controls())

    def _restore_time(self, item: KeyValue, revision: int) -> datetime | None:
        """Return the time of a restore that may have set `item` back, unless the job's runs may be repeated."""
        return None if self._schedule.at_least_once else restores.restore_time(item.mod_revision, revision, now())

    async def _take_over(self, restored_at: datetime | None) -> None:
        """Read the earlier leaders' run records, and decide which times to skip after a restore or a new schedule.

        A leader whose leadership outlasts a restore need not decide again, because it knows all runs since it began.
        """
        record = None
        runs = list[JobRun]()
        done = self._ledger.done
        # Continue without the run records if they cannot be read, for example because the user's role covers only the
        # election and the key `done`.
        with contextlib.suppress(RaftkvError):
            record, runs = await self._until_response(lambda: _read_history(self._client, self._keys))
            if unrecorded := job_records.unrecorded_run(done, record, runs):
                self._recorder.add(unrecorded)
        ledger, entries = self._schedule.take_over(done, record, runs)
        if restored_at is not None:
            ledger, not_run = ledger.after_restore(self._schedule.times_around, restored_at)
            entries += [job_records.entry_for(not_run)] if not_run else []
        times = [run.scheduled for run in runs if run.scheduled and not (run.manual or run.by_change)]
        self._recorded = min(now(), max(times, default=self._recorded))
        if entries:
            await self._read_controls()
        for entry in entries if self._keys.paused not in self._controls else [e for e in entries if e.by_change]:
            LOG.warning(SKIPPED_LOG_FORMAT, self._schedule.name, entry.scheduled, entry.error)
            self._recorder.add(entry)
        self._recorder.record = replace(self._recorder.record, skip_until=ledger.skip_until, kept=ledger.kept)
        self._ledger = replace(ledger, done=done)
        if ledger.done > done:
            # Write the `record` key first, because it holds the decision on which times to skip. Then advance the key
            # `done` too, because only that key decides whether a time has been done.
            self._recorder.record = replace(self._recorder.record, skip_until=ledger.settled)
            await self._recorder.update(ledger.done)
            await self._mark_done(ledger.done)
        elif restored_at is not None:
            # Rewrite the key, so that later leaders know that this restore has been dealt with.
            await self._mark_done(done)

    async def next_run(self) -> ScheduledRun:
        """Wait until a run is due, claim it and return it."""
        while True:
            self._woken.clear()
            self._leadership.check()
            time = self._ledger.due(self._schedule.times_around, now())
            await self._read_controls()
            self._leadership.check()
            request = self._controls.get(self._keys.requested)
            # A request from `Jobs.run_now` comes before a scheduled run. Otherwise a job that is always behind its
            # schedule would never serve the request.
            self._request = request if request and request.mod_revision != self._served_revision else None
            if self._request is not None:
                if await self._skip_request(self._request):
                    continue
                time = now()
                with contextlib.suppress(*DAMAGE):
                    time = job_records.decode_time(self._request.value)
                await self._claim_before_start(time)
                break
            if time is None:
                await wait_until_set(self._woken, min(SLEEP_MAX_S, self._seconds_until_next()))
            elif not await self._skip(time):
                await self._claim_before_start(time)
                # The claim may have waited for a long time, as it does in a full cluster.
                if not await self._skip_if_late(time):
                    break
        self._trouble.note_progress()
        await self._recorder.start(time, manual=self._request is not None)
        if self._schedule.at_least_once:
            # Check the leadership again, because a new leader may have begun the same run in the meantime.
            self._leadership.check()
        else:
            self._raise_if_closing()
        run = ScheduledRun(time, self._guard)
        attach(run, self._leadership, ctrl_c.Event())
        return run

    async def _claim_before_start(self, time: datetime) -> None:
        """Claim the run for `time` if the job runs at most once, and remember how to undo that."""
        if not self._schedule.at_least_once:
            self._raise_if_closing()
            request = self._request
            done = self._ledger.done
            self._undo = Put(request.key, request.value) if request else Put(self._keys.done, done.isoformat())
            # A close revokes the leadership, after which the claim could not be undone.
            self._is_settled.clear()
            self._client.delay_close(in_background(self._is_settled.wait()), WAIT_MAX_S)
            await self._claim(time)

    def _raise_if_closing(self) -> None:
        """Leave the run to the next leader if the client is being closed, which would cut the run short at once."""
        if has_close_begun(self._client):
            raise Closed("this client is closed")

    def _settle(self) -> None:
        """Note that the claim on the current run will not be undone from now on."""
        self._undo = None
        self._is_settled.set()

    def _seconds_until_next(self) -> float:
        return max(0.0, (self._ledger.next(self._schedule.times_around) - now()).total_seconds())

    def begin_run(self, run: ScheduledRun, stop: Callable[[str], object]) -> None:
        """Note that the work begins, and start enforcing `max_runtime`.

        From now on, the claim on the run is no longer undone. `stop` is called with the reason to end work that exceeds
        `max_runtime`.
        """
        self._settle()
        if (limit_s := self._schedule.max_runtime_s) is not None:
            self._limit = self._background.start(self._enforce_limit(run, limit_s, stop))

    async def _enforce_limit(self, run: ScheduledRun, limit_s: float, stop: Callable[[str], object]) -> None:
        await asyncio.sleep(limit_s)
        self._overrun = JobFailed(f"it has exceeded its time limit of {limit_s:g} s")
        log_failure(self._overrun, WORK_FAILED_LOG_FORMAT, self._schedule.name, run.time)
        # Give the reason first, because work in a thread may ask for it as soon as `lost` is set.
        stop(f"this run has exceeded its time limit of {limit_s:g} s")
        run.lost.set()
        await asyncio.sleep(OVERRUN_GRACE_S)
        LOG.error("raftkv schedule %r: this process resigns, because its work does not end", self._schedule.name)
        with contextlib.suppress(RaftkvError):
            await self._end_overrun(run, self._overrun)
        with contextlib.suppress(RaftkvError):
            await until_answered(lambda: self._client.revoke_lease(lease_in(self._guard.key)))

    async def _end_overrun(self, run: ScheduledRun, overrun: JobFailed) -> None:
        if self._schedule.at_least_once:
            # Mark the run as done. Otherwise each following leader would repeat the run and hang too.
            await self._claim(run.time)
        self._recorder.end("failed", job_records.error_text(overrun))
        await self._recorder.save()

    async def end_run(self, run: ScheduledRun, error: BaseException | None, *, was_notified: bool) -> bool:
        """Record the end of a run, and mark it as done if `at_least_once` requires that.

        Return False if the caller must raise `error`. `error` and `was_notified` are as in `record_end`.
        """
        if (limit := self._limit) is not None:
            self._limit = None
            limit.cancel()
        if (overrun := self._overrun) is not None:
            self._overrun = None
            if self._leadership.held:
                await self._end_overrun(run, overrun)
            return not was_notified and (error is None or isinstance(error, Exception | asyncio.CancelledError))
        if isinstance(error, Closed) and await is_closed(self._client, self._schedule.name):
            # The program has closed the client under the work, which is a way to stop it and no failure.
            was_notified = True
            error = None
        is_stray_cancellation = isinstance(error, asyncio.CancelledError) and not was_notified
        is_failure = is_stray_cancellation or (isinstance(error, Exception) and not isinstance(error, LockLost))
        if error is not None and is_failure:
            log_failure(error, WORK_FAILED_LOG_FORMAT, self._schedule.name, run.time)
        is_complete = not was_notified and (error is None or is_failure)
        try:
            if is_complete and self._schedule.at_least_once:
                await self._claim_finished(run.time)
        finally:
            await record_end(
                self._recorder, self._schedule.name, error, was_notified=was_notified, leadership=self._leadership
            )
        return is_complete

    async def _claim_finished(self, time: datetime) -> None:
        """Call `_claim` for a run that has finished. A cancellation waits for that, for up to `LATE_CLAIM_S`."""
        if being_cancelled() and self._leadership.held:
            await self._claim_in_time(time)
            return
        try:
            await self._claim(time)
        except asyncio.CancelledError:
            if self._leadership.held:
                await self._claim_in_time(time)
            raise

    async def _claim_in_time(self, time: datetime) -> None:
        try:
            async with asyncio.timeout(LATE_CLAIM_S):
                await self._claim(time)
        except (RaftkvError, TimeoutError) as error:
            text = "raftkv schedule %r: the finished run for %s may be repeated, as it was not marked as done: %r"
            LOG.error(text, self._schedule.name, time, error)

    async def close(self) -> None:
        """Stop the background tasks. If a run was claimed but has not begun, undo the claim for the next leader."""
        try:
            await self._background.stop()
            if (undo := self._undo) is not None:
                await self._give_back(undo)
        finally:
            self._settle()
            await self._recorder.close()

    async def _give_back(self, undo: Put) -> None:
        await self._recorder.close()
        # Delete the run's record too. Otherwise the run would be listed twice once the next leader has started it.
        ops = [undo, *self._recorder.removal_of_running()]
        # Writing `undo` also keeps a delayed request of `_claim` from taking effect afterwards.
        try:
            async with asyncio.timeout(WAIT_MAX_S):
                await overwrite(self._client, [Key(undo.key)], ops, self._commit)
        except (RaftkvError, TimeoutError) as error:
            LOG.warning("raftkv schedule %r: a run that has not begun may be lost: %r", self._schedule.name, error)

    async def _skip(self, time: datetime) -> bool:
        """Return whether the run for `time` is skipped, because the job is paused or the run exceeds `max_lateness`.

        A skipped time is marked as done. Unless the job is paused, also record the times that were missed before
        `time`.
        """
        schedule = self._schedule
        if self._keys.paused in self._controls:
            await self._mark_done(time)
            await self._recorder.update(time)
            return True
        if missed := self._ledger.missed(schedule.times_around, time, self._recorded):
            self._recorder.add(job_records.entry_for(missed))
        return await self._skip_if_late(time)

    async def _skip_if_late(self, time: datetime) -> bool:
        schedule = self._schedule
        lateness_s = (now() - time).total_seconds()
        if schedule.max_lateness_s is None or lateness_s <= schedule.max_lateness_s:
            return False
        await self._mark_done(time)
        self._settle()
        reason = f"it would have started {lateness_s:.1f} s late, and the limit is {schedule.max_lateness_s:g} s"
        LOG.warning(SKIPPED_LOG_FORMAT, schedule.name, time, reason)
        self._recorder.add(JobRun("missed", time, error=reason))
        await self._recorder.save()
        return True

    async def _skip_request(self, request: KeyValue) -> bool:
        """Return whether `request` is dropped and recorded as missed, because a restore has brought it back."""
        missed = job_records.missed_request(request, self._restore_time(request, self._controls_revision))
        if missed is None:
            return False
        await self._claim(now())
        LOG.warning(SKIPPED_LOG_FORMAT, self._schedule.name, missed.scheduled, missed.error)
        self._recorder.add(missed)
        await self._recorder.save()
        return True

    async def _claim(self, time: datetime) -> None:
        """Mark `time` as done, or delete the request that caused the run, so that no leader starts the run again."""
        if (request := self._request) is None:
            await self._mark_done(time)
            return
        delete = Branches((Key(request.key).mod_revision == request.mod_revision,), (Delete(request.key),))
        await self._until_response(lambda: self._commit(delete))
        self._served_revision = request.mod_revision

    async def _mark_done(self, time: datetime) -> None:
        # The put goes through `overwrite`. A delayed duplicate must not set `done` back, or the next leader would
        # repeat a run.
        def put() -> Awaitable[object]:
            key = self._keys.done
            return overwrite(self._client, [Key(key)], [Put(key, time.isoformat())], self._commit)

        await with_room(self._client, self._keys, lambda: self._until_response(put))
        self._ledger = replace(self._ledger, done=time)

    async def _commit(self, branches: Branches) -> TxnResult:
        timeout = write_timeout(self._client, self._worker.failures)
        return await self._client.commit(branches, guards=[self._guard], timeout=timeout)

    async def _read_controls(self) -> None:
        try:
            found = await self._until_response(
                lambda: self._client.range(self._keys.control, prefix=True, serializable=False)
            )
        except LockLost, Closed:
            raise
        except RaftkvError:
            # Continue even though the requests to pause or run the job cannot be read. For example, the user's role may
            # cover only the election and the key `done`.
            return
        self._controls = {item.key: item for item in found.items}
        self._controls_revision = found.revision

    async def _watch_controls(self) -> None:
        async def watch_requests() -> None:
            async with self._client.watch(self._keys.requested, filters=["nodelete"]) as watch:
                # Wake `next_run` once, in case a run was requested before the watch began.
                self._woken.set()
                async for _ in watch:
                    self._woken.set()
            raise TryAgain

        # Trouble is not logged, because the user's role may cover only the election and the key `done`.
        with contextlib.suppress(Closed):
            await Worker(None, has_caller=False, pauses=Backoff(SLEEP_MAX_S, SLEEP_MAX_S)).persist(watch_requests)

    async def _until_response(self, call: Callable[[], Awaitable[T]]) -> T:
        return await self._worker.persist(call, before_pause=self._leadership.check)


class ScheduledTask(Named):
    """Runs the function `work` on a schedule, in only one of many processes for each scheduled time.

    The processes elect a leader, which runs `work`. If the leader dies, another process takes over. `work` is cancelled
    if this process loses the leadership, if the run exceeds `max_runtime`, or if the task is stopped. SIGTERM also
    stops the task, provided that the main thread has started the task and the application does not handle the signal.

    Await `run`, or use `async with ScheduledTask(...):` to run the task in the background until the block exits.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.ScheduledTask`.

    ```python
    import asyncio

    async def report(run: ScheduledRun) -> None:
        await client.put("reports/latest", str(run.time))

    async with ScheduledTask(client, "report", report, every=1):  # or cron="30 2 * * *"
        await asyncio.sleep(1.5)  # a service stays here
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the schedule.
        work: called with a `ScheduledRun`. The leadership guards the writes that `work` makes through `client`, so
            the cluster rejects those of a former leader.
        every: seconds from one scheduled time to the next. The times are counted from 1970-01-01 00:00 UTC, so
            `every=3600` runs on the hour.
        offset: shifts all scheduled times by this many seconds. `every=86400, offset=9000` is daily at 02:30 UTC.
        cron: a cron expression instead of `every`, such as "30 2 * * MON-FRI" or "@daily". The other shortcuts are
            "@hourly", "@midnight", "@weekly", "@monthly", "@yearly" and "@annually".
        timezone: the time zone of `cron`, such as "Europe/Berlin"; the default is UTC. If daylight saving time skips a
            fixed time, the job runs right after the clocks change. If a fixed time occurs twice, the job runs once.
            With a `tzinfo` class of your own, `Jobs` shows no next time, and may take two days to report the job as
            overdue.
        at_least_once: applies if the leader dies, stops or loses leadership during a run. If False, the run stays
            incomplete. If True, the next leader repeats the whole run. After a restore of the cluster, the times that
            had come before it may have run since the backup. If False, they are recorded as missed. If True, the latest
            one runs.
        max_lateness: a run that would start more than this many seconds after its time is recorded as missed instead.
        max_runtime: a run that takes more than this many seconds has failed, and `work` must end. If it has not ended 5
            seconds later, this process resigns, so that another process takes over the later runs.
        skip_after_change: after the schedule has changed, skip the first time of the new schedule if the last run was
            at most half a period earlier. A daily job that moves by a few hours then does not run twice that day.
        owner: the name of this process in the election `<name>/.schedule/leader` and in `Jobs`; by default `HOST:PID`.
        ttl: seconds after which another process takes over from an unresponsive leader.

    If the task is stopped after a run has become due but before `work` has begun, the run is left to the next leader.
    Context variables are passed to `work` as in `LeaderTask`.

    The leader's clock decides when a run is due. A slow clock delays a run, but never repeats it.

    When a process with a different schedule becomes the leader, these rules apply:

    - A time that is on both schedules runs as usual, even after an outage.
    - The first time that is only on the new schedule is skipped if it comes at most half a period after the last run.
      If the two schedules have different periods, the shorter period counts. The skipped time is recorded at once as
      `missed`, with `by_change=True`. A restart with `skip_after_change=False` does not bring it back.
    - A past time that is only on the new schedule runs if it came after this process created the task, and at most a
      minute ago.
    - A past time that is only on the old schedule, and has not run, is recorded as `missed`.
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
        max_lateness: Duration | None = None,
        max_runtime: Duration | None = None,
        skip_after_change: bool = True,
        owner: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, AsyncClient)
        self._schedule = Schedule(
            name,
            every,
            offset,
            cron,
            timezone,
            at_least_once=at_least_once,
            max_lateness=max_lateness,
            max_runtime=max_runtime,
            skip_after_change=skip_after_change,
        )
        self._name = name
        check_runs_when_called("work", work)
        self._client = client
        self._work = work
        self._owner = owner
        self._leader_task: LeaderTask[NoReturn] = LeaderTask(
            client, self._schedule.keys.election, self._run_as_leader, value=owner, ttl=ttl, record=False
        )
        self._leader_task._expendable = self._schedule.keys
        self._after_run: list[Callable[[], object]] = []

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
        logged and recorded, and the run counts as completed.

        Raises:
            Closed: the client was closed.
            ConditionFailed: the key `<name>/.schedule/done` does not hold a time (code NOT_A_TIME).
        """
        await self._leader_task.run()

    async def _run_as_leader(self, leadership: Leadership) -> NoReturn:
        shift = Shift(self._client, self._schedule, leadership, self._owner)
        try:
            await shift.begin()
            # A blocking function may run to its end without noticing a cancellation.
            while not being_cancelled():
                run = await shift.next_run()
                try:
                    await call_in_own_task(partial(self._call_work, shift, run))
                except GeneratorExit:
                    raise
                except BaseException as error:
                    if was_notified := self._was_notified(error):
                        # Notify any threads that `work` has started, which the cancellation does not reach.
                        run.lost.set()
                    if not await shift.end_run(run, error, was_notified=was_notified):
                        raise
                else:
                    if not await shift.end_run(run, None, was_notified=self._was_notified(None)):
                        break
                finally:
                    for callback in self._after_run:
                        callback()
            # `work` has swallowed the cancellation, so raise it again.
            raise asyncio.CancelledError
        finally:
            await shift.close()

    def _was_notified(self, error: BaseException | None) -> bool:
        """Return whether the work that has just ended with `error` was told to end."""
        # If a cancelled `work` raised an error while cleaning up, that error has replaced the CancelledError. So ask
        # the task whether it is being cancelled.
        return being_cancelled()

    async def _call_work(self, shift: Shift, run: ScheduledRun) -> None:
        task = asyncio.current_task()
        assert task is not None
        shift.begin_run(run, task.cancel)
        await self._work(run)


def now() -> datetime:
    """Return the time by this machine's clock."""
    return datetime.now(UTC)


def attach(run: ScheduledRun, leadership: Leadership | BlockingLeadership, lost: threading.Event) -> None:
    """Make `leadership` and `lost` the sources from which `run` tells its work whether to go on."""
    object.__setattr__(run, "_leadership", leadership)
    object.__setattr__(run, "_lost", lost)


def schedule_of(task: ScheduledTask) -> Schedule:
    """Return the schedule of `task`."""
    return task._schedule


def call_after_each_run(task: ScheduledTask, callback: Callable[[], object]) -> None:
    """Make `task` call `callback` whenever it has finished with a run, so that `raftkv cron` can stop between two."""
    task._after_run.append(callback)


def spare_after_loss(run: ScheduledRun) -> None:
    """If `run` has lost its leadership, let its work take its time to end: cancel it no more, and log no error."""
    if isinstance(run._leadership, Leadership) and not run._leadership.held:
        body_of(run._leadership).stop()
