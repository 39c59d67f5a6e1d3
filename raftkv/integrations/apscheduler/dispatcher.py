"""Starts the due jobs of a job store, while this process is the leader of its `JobGroup` and is able to run them.

APScheduler submits a job first and stores its next run time afterwards, and any error in that write kills the
scheduler's thread. So the job store has its own thread. In the leader, that thread *claims* each due run (a `_Firing`)
by storing the job's next run time. Only then does it offer the job to the scheduler, whose loop therefore never waits
for the cluster.

A run has begun once an executor has accepted it. Until then, `_give_back` can undo its claim.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
from apscheduler import events
from apscheduler.executors.base import BaseExecutor, MaxInstancesReachedError
from apscheduler.executors.pool import BasePoolExecutor
from apscheduler.schedulers.base import STATE_PAUSED, STATE_RUNNING
from apscheduler.triggers.base import BaseTrigger
from msgspec.structs import replace

from raftkv import (
    Client,
    Closed,
    Duration,
    KeyValue,
    RaftkvError,
    Unavailable,
    host_process,
)
from raftkv.integrations.apscheduler.states import LOG, REMEMBER_S, UNKNOWN_OUTCOMES_MAX, State
from raftkv.integrations.apscheduler.takeover import Takeover
from raftkv.recipes.blocking import JobGroup, JobPlan, JobRun

# All jobs with a date trigger share one list of run records, which has this name.
ONE_OFF: Final = "(one-off)"
WAIT_MAX_S: Final = 1.0
# After a scan of all jobs, the dispatcher sleeps `REST_FACTOR` times as long as the scan took, but at most
# `REST_MAX_S`. The changes in a burst then share one scan, which matters because scanning takes the GIL from the
# application.
REST_FACTOR = 10
REST_MAX_S = 0.25
SHUTDOWN_WAIT_S: Final = 5.0
NO_OUTCOME: Final = "its executor has reported no outcome"
RESTORED: Final = "the cluster was restored after that time, so it may have run already"
# The limit of `JobRun.count`.
MISSED_COUNT_MAX: Final = 1000
# The maximum number of claimed runs that may wait for the scheduler to start them. These runs are lost if the process
# dies.
CLAIMED_MAX: Final = 16


class _Claimed(BaseTrigger):
    """The trigger that temporarily replaces a job's real trigger when the job is offered to the scheduler.

    It makes the scheduler run only the times that were claimed in the cluster, even if the scheduler is late.
    """

    def __init__(self, text: str, times: list[datetime], following: datetime | None) -> None:
        self._text = text
        self._following = following
        self.is_last = following is None
        self._after = {before.timestamp(): after for before, after in itertools.pairwise(times)}

    def get_next_fire_time(self, previous_fire_time: datetime, now: datetime) -> datetime | None:
        later = self._following and max(self._following.astimezone(UTC), now.astimezone(UTC) + timedelta(seconds=1e-6))
        return self._after.get(previous_fire_time.timestamp(), later)

    def __str__(self) -> str:
        return self._text


class _RunTimes(list[datetime]):
    """The list of run times that is passed to an executor, and that can be emptied until a worker reads it.

    A pool that cannot start a worker raises an error but keeps the job in its queue. Emptying the list keeps that job
    from running later.
    """

    def __init__(self, times: list[datetime]) -> None:
        super().__init__(times)
        self._lock = threading.Lock()
        self._submitter = threading.get_ident()
        self._is_taken = False

    def withdraw(self) -> bool:
        """Empty the list, so that the job does not run. Return False if a worker has already read the run times."""
        with self._lock:
            if not self._is_taken:
                self.clear()
            return not self._is_taken

    def __iter__(self) -> Iterator[datetime]:
        with self._lock:
            self._is_taken |= threading.get_ident() != self._submitter
            return iter(self[:])

    # A process pool pickles the run times. They are sent as a plain list.
    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)


@dataclass(eq=False)
class _Firing:
    job: Any
    executor: str
    times: list[datetime]
    history: str
    # The job's stored states before and after this run was claimed, for undoing the claim. None for a manually
    # requested run.
    undo: tuple[State, State] | None
    # The number from `JobGroup.begin` of each run that has no recorded outcome yet, by scheduled timestamp.
    runs: dict[float, int] = field(default_factory=dict)
    claimed_at: float = field(default_factory=time.monotonic)
    # The error with which the executor rejected the job, or "" if it has not rejected the job.
    error: str = ""
    # True if undoing the claim has failed. The run then waits for this process's scheduler, however long that takes.
    is_kept: bool = False
    # True if this process has resigned as leader since the run began. `JobGroup` then reserves the job until the run
    # ends, so that the next leader counts the run toward `max_instances`.
    is_reserved: bool = False
    # The `time.monotonic()` at which, after this process resigned, the executor was first seen not to be running the
    # job.
    idle_since: float = math.inf


class _Gate(BaseExecutor):
    """A stand-in executor that passes each job from the scheduler to the dispatcher, which calls the real executor.

    The dispatcher thus learns when the real executor rejects a job. The scheduler would simply drop that run.
    """

    def __init__(self, submit: Callable[[Any, list[datetime]], None]) -> None:
        super().__init__()
        self._submit = submit

    def _do_submit_job(self, job: Any, run_times: list[datetime]) -> None:
        self._submit(job, run_times)

    # Bypass the inherited `submit_job`, which would count the job's instances and reject it at `max_instances`.
    submit_job = _do_submit_job


class Dispatcher:
    """Runs the thread that takes part in the leader election and claims due runs, and records the runs' outcomes.

    A dispatcher lasts from the start of a job store until its shutdown.
    """

    def __init__(self, client: Client, name: str, ttl: Duration, scheduler: Any, alias: str) -> None:
        self._client = client
        self._scheduler = scheduler
        self._alias = alias
        self._group = JobGroup(client, name, ttl=ttl)
        self._ttl_s = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
        self._takeover = Takeover(self._ttl_s)
        # The revision, stored state and `JobPlan` of each job, by job ID.
        self._states: dict[str, tuple[int, State, JobPlan]] = {}
        # The entries of `_states` that have a job or a schedule, which excludes finished one-off jobs. Scans of the
        # jobs must use this instead of `_states`, in which every one-off job leaves an entry for a day.
        self._listed: dict[str, tuple[int, State, JobPlan]] = {}
        # The IDs of the one-off jobs whose run has been claimed.
        self._fired: set[str] = set()
        # The executor's name for each job that is waiting for a free worker, by (job ID, revision).
        self._executors: dict[tuple[str, int], str] = {}
        # The time at which to retry each job that this process could not start, by (job ID, `State.write`).
        self._retry_at: dict[tuple[str, str], float] = {}
        # The IDs of the jobs that have already made this process resign once, because it could not start them.
        self._unstartable: set[str] = set()
        # The time since which due jobs have been waiting for each executor. It is set to infinity once a warning has
        # been logged.
        self._full_since: dict[str, float] = {}
        # The earliest time at which this process may resign again because it cannot start a job.
        self._step_aside_at = 0.0
        # The reason to resign now, if a job could not be started. Otherwise "".
        self._hindrance = ""
        # This lock protects `_claimed` and `_started`. It is reentrant, because an executor may report an outcome while
        # it is accepting a job.
        self._lock = threading.RLock()
        # The runs that have been claimed but that no executor has accepted yet, by job ID.
        self._claimed: dict[str, _Firing] = {}
        # The runs that an executor has accepted and whose outcomes are not known yet, by job ID.
        self._started: dict[str, list[_Firing]] = {}
        # The dispatcher's thread waits on this event for a run to leave `_claimed` or `_started`.
        self._progress = threading.Event()
        # True if the scheduler was woken for a claimed run, but has not started the run within the TTL.
        self._is_deaf = False
        self._is_stopping = self._closes_client = False
        self._has_left = threading.Event()
        self._gate = f"raftkv job store {alias}"
        scheduler._executors[self._gate] = _Gate(self._submit)
        scheduler.add_listener(self._on_event)
        self._thread = threading.Thread(target=self._run, name="raftkv-apscheduler", daemon=True)
        # Stop at exit, so that the claims of runs that have not begun are undone before the client is closed.
        self._cancel_stop_at_exit = host_process.at_exit(self.stop)
        self._thread.start()

    def stop(self, *, close_client: bool = False) -> None:
        self._closes_client |= close_client
        self._is_stopping = True
        self._wake()
        self._has_left.wait(SHUTDOWN_WAIT_S)
        if not self._is_running_jobs():
            self._wake()
            self._thread.join(SHUTDOWN_WAIT_S)
        if close_client and not self._thread.is_alive():
            self._client.close()

    def disown(self) -> None:
        """In a forked child, forget the runs that belong to the parent, and stop listening to the scheduler.

        This method takes no lock.
        """
        self._claimed, self._started, self._is_stopping = {}, {}, True
        self._cancel_stop_at_exit()
        self._scheduler._listeners[:] = [each for each in self._scheduler._listeners if each[0] != self._on_event]

    def offer(self, now: datetime) -> dict[str, Any]:
        if self._is_deaf:
            self._is_deaf = False
            self._wake()
        with self._lock:
            claimed = [each for each in self._claimed.values() if not each.error]
        return {each.job.id: each.job for each in claimed if each.times[-1].timestamp() <= now.timestamp()}

    def next_time(self, *, has_offered: bool) -> datetime | None:
        if has_offered:
            self._wake()
        with self._lock:
            return min((firing.times[-1] for firing in self._claimed.values() if not firing.error), default=None)

    def _submit(self, job: Any, run_times: list[datetime]) -> None:
        """Pass a claimed job to its real executor. The scheduler calls this through `_Gate`.

        The start of the run is recorded first, because the executor may report the outcome immediately.
        """
        with self._lock:
            if (firing := self._claimed.get(job.id)) is None or firing.job is not job:
                # The claim of this run has been undone in the meantime.
                return
            job.executor = firing.executor
            with contextlib.suppress(Closed):
                for moment in firing.times:
                    firing.runs[moment.timestamp()] = self._group.begin(firing.history, moment, manual=not firing.undo)
            if job.id not in self._claimed:
                # Under gevent, a fork has copied this call into a child process. The parent runs the job, so the child
                # must not.
                return
            self._started.setdefault(job.id, []).append(firing)
            times = _RunTimes(run_times)
            try:
                self._scheduler._lookup_executor(firing.executor).submit_job(job, times)
            except MaxInstancesReachedError:
                raise
            except BaseException as error:
                self._started[job.id].remove(firing)
                if times.withdraw():
                    firing.error = f"{type(error).__name__}: {error}"
                else:
                    self._end_without_outcome(firing)
                raise
            finally:
                if not firing.error:
                    del self._claimed[job.id]

    def _wake(self) -> None:
        self._progress.set()
        with contextlib.suppress(Closed):
            if self._thread.is_alive():
                self._group.wake()

    def _run(self) -> None:
        try:
            while self._obstacle() and not self._is_stopping:
                self._group.wait(WAIT_MAX_S)
            if not self._is_stopping:
                with self._group:
                    self._campaign()
        except Closed:
            if not self._is_stopping and not _is_exiting():
                LOG.error("The job store %r runs no more jobs, because its client is closed", self._alias)
        finally:
            self._has_left.set()
            if not _is_exiting():
                self._cancel_stop_at_exit()
            self._scheduler.remove_listener(self._on_event)
            if self._closes_client:
                self._client.close()

    def _campaign(self) -> None:
        while True:
            is_last = self._is_stopping
            obstacle = self._obstacle() or self._hindrance
            self._end_unreported(is_resigning=bool(obstacle))
            if obstacle:
                self._give_back(refused_only=False)
                self._group.resign(obstacle)
                self._takeover.note_resigned()
                if is_last:
                    break
                if not (self._hindrance or self._is_stopping):
                    self._group.wait(WAIT_MAX_S)
                self._hindrance = ""
            else:
                self._group.campaign()
                self._give_back(refused_only=True)
                self._group.wait(self._claim_all())
        self._has_left.set()
        # Wait for the outcomes of the started runs. An executor reports an outcome just after it stops counting the run
        # as in progress, or may never report it. So once no job is running, wait at most `WAIT_MAX_S` longer.
        is_overdue = False
        while any(self._started.values()) and not is_overdue:
            is_overdue = not self._is_running_jobs()
            self._progress.wait(WAIT_MAX_S)
            self._progress.clear()

    def _end_unreported(self, *, is_resigning: bool) -> None:
        """Record runs as failed if this process has resigned and their executor has dropped them without an outcome.

        A broken executor reports no outcomes. Normally, such a run is recorded as failed when later runs of the same
        job are submitted. But after a resignation, the unfinished run keeps the job reserved, so there are no later
        runs.
        """
        now = time.monotonic()
        with self._lock:
            for firing in [firing for firings in self._started.values() for firing in firings]:
                firing.is_reserved |= is_resigning
                if firing.is_reserved and not self._instances(firing.executor).get(firing.job.id):
                    firing.idle_since = min(firing.idle_since, now)
                # Wait for a whole TTL, because the scheduler's other listeners may delay the event that reports the
                # outcome.
                if now - firing.idle_since > self._ttl_s:
                    self._started[firing.job.id].remove(firing)
                    self._end_without_outcome(firing)

    def _end_without_outcome(self, firing: _Firing) -> None:
        for run in firing.runs.values():
            self._group.end(run, "failed", NO_OUTCOME)

    def _obstacle(self) -> str:
        """Return the reason why this process cannot start jobs now, or "" if it can."""
        executors = list(self._scheduler._executors.values())
        if _is_exiting() and any(isinstance(each, BasePoolExecutor) for each in executors):
            self._is_stopping = True
            return "it is exiting"
        if self._is_stopping or self._scheduler.state != STATE_RUNNING:
            return "its scheduler is paused" if self._scheduler.state == STATE_PAUSED else "its scheduler has stopped"
        with self._lock:
            oldest = min((each.claimed_at for each in self._claimed.values()), default=math.inf)
            self._is_deaf |= time.monotonic() - oldest > self._ttl_s
        if self._is_deaf:
            self._wake_scheduler()
            return f"its scheduler has not started a due job within {self._ttl_s:g} s"
        return ""

    def _is_running_jobs(self) -> bool:
        with self._lock:
            started = [firing for firings in self._started.values() for firing in firings]
        return any(self._instances(firing.executor).get(firing.job.id) for firing in started)

    def _instances(self, executor: str) -> dict[str, int]:
        return dict(getattr(self._scheduler._executors.get(executor), "_instances", {}))

    def _claim_all(self) -> float:
        """Claim the runs that are due. Return the number of seconds to wait before checking again."""
        with self._waiting_for_cluster():
            changes = self._group.changed_states()
        if changes is None:
            self._takeover.note_standing_by(datetime.now(UTC))
            return WAIT_MAX_S
        self._takeover.note_active(datetime.now(UTC))
        began = time.monotonic()
        for job_id, item in changes.items():
            self._take_in(job_id, item)
        self._group.publish(self._plans(), complete=True)
        self._retry_at = {job: at for job, at in self._retry_at.items() if at > began}
        self._executors = {
            key: alias for key, alias in self._executors.items() if self._states.get(key[0], (0,))[0] == key[1]
        }
        now = datetime.now(UTC)
        times = [(state.next, id) for id, (_, state, _) in self._listed.items() if state.job and state.next]
        work = [(id, True) for id in self._group.requested() if id in self._states and self._states[id][1].job]
        work += [(id, False) for _, id in sorted(each for each in times if each[0] <= now)]
        rest_s = min(REST_FACTOR * (time.monotonic() - began), REST_MAX_S)
        if not work:
            self._takeover.note_caught_up(now)
        if not self._claim_each(work):
            return 0.0
        time.sleep(rest_s)
        following = min((moment for moment, _ in times if moment > now), default=None)
        return min(WAIT_MAX_S, (following - datetime.now(UTC)).total_seconds()) if following else WAIT_MAX_S

    @contextlib.contextmanager
    def _waiting_for_cluster(self) -> Iterator[None]:
        """Excuse the time for which the block waits for the cluster, however the block ends."""
        began = datetime.now(UTC)
        try:
            yield
        finally:
            self._takeover.note_request(began, datetime.now(UTC))

    def _take_in(self, job_id: str, item: KeyValue | None) -> None:
        self._listed.pop(job_id, None)
        self._fired.discard(job_id)
        if item is None:
            self._states.pop(job_id, None)
            self._unstartable.discard(job_id)
            return
        _, state, _ = self._states[job_id] = _read(item)
        if state.job or state.schedule:
            self._listed[job_id] = self._states[job_id]
        elif state.claim:
            self._fired.add(job_id)

    def _claim_each(self, work: list[tuple[str, bool]]) -> bool:
        """Try to claim each run in `work`, which lists (job ID, whether the run was requested manually).

        Return False if the jobs must be scanned again before `work` is finished, because claiming has taken too long or
        this process can no longer start jobs.
        """
        # The names of the executors that have no capacity for another run.
        busy: set[str] = set()
        deadline = time.monotonic() + 2 * WAIT_MAX_S
        has_claimed = False
        for job_id, is_manual in work:
            revision, state, _ = self._states[job_id]
            if job_id in self._claimed or (job_id, state.write) in self._retry_at:
                continue
            if self._executors.get((job_id, revision)) in busy:
                continue
            if self._obstacle() or (has_claimed and time.monotonic() > deadline):
                return False
            try:
                job = state.load(self._scheduler, self._alias)
                if self._is_reserved(job):
                    continue
                if job.executor in busy or not self._await_room(job):
                    busy.add(job.executor)
                    self._executors[job_id, revision] = job.executor
                    continue
                self._full_since.pop(job.executor, None)
                self._claim(job, revision, state, is_manual=is_manual)
                has_claimed = True
            except Closed:
                raise
            except Unavailable as error:
                LOG.warning("Job %r waits for the cluster: %s", job_id, error)
                break
            except BaseException as error:  # noqa: BLE001
                # Loading a job runs the application's code, which may raise any exception.
                LOG.exception("Unable to start job %r; it stays in the store", job_id)
                run = self._group.begin(_history(job_id, state), state.next or datetime.now(UTC), manual=is_manual)
                self._cannot_start(job_id, [run], f"{type(error).__name__}: {error}")
        for executor in busy:
            if time.monotonic() - self._full_since.setdefault(executor, time.monotonic()) > self._ttl_s:
                LOG.warning("Due jobs wait, because executor %r has had no free worker for %g s", executor, self._ttl_s)
                self._full_since[executor] = math.inf
        return True

    def _cannot_start(self, job_id: str, runs: Iterable[int], error: str) -> None:
        """Record that a job could not be started, and schedule a retry.

        This also makes the process resign as leader, at most once per job, because another process may run a version of
        the application that can start the job.
        """
        for run in runs:
            self._group.end(run, "failed", f"cannot start {job_id!r}: {error}")
        retry_at = time.monotonic() + self._scheduler.jobstore_retry_interval
        if job_id in self._states:
            self._retry_at[job_id, self._states[job_id][1].write] = retry_at
        if job_id not in self._unstartable and time.monotonic() >= self._step_aside_at:
            self._unstartable.add(job_id)
            self._hindrance, self._step_aside_at = f"it cannot start the job {job_id!r}", retry_at

    def _is_reserved(self, job: Any) -> bool:
        reserved = self._group.reserved(job.id)
        return bool(reserved and reserved + self._instances(job.executor).get(job.id, 0) >= job.max_instances)

    def _await_room(self, job: Any) -> bool:
        """Wait briefly until the job's executor has a free worker. Return False on timeout.

        A run is claimed only if it can begin at once, because a run that waits in a pool's queue cannot be handed to
        another process.
        """
        if (executor := self._scheduler._executors.get(job.executor)) is None:
            raise LookupError(f"this process has no executor {job.executor!r}")
        workers = getattr(getattr(executor, "_pool", None), "_max_workers", math.inf)
        deadline = time.monotonic() + REST_MAX_S
        while True:
            self._progress.clear()
            with self._lock:
                instances = self._instances(job.executor)
                load = sum(instances.values()) + sum(each.executor == job.executor for each in self._claimed.values())
                # A job that has reached `max_instances` needs no free worker, because the executor will reject the run.
                is_misfire = instances.get(job.id, 0) >= job.max_instances
                if len(self._claimed) < CLAIMED_MAX and (load < workers or is_misfire):
                    return True
            if time.monotonic() >= deadline or not self._progress.wait(deadline - time.monotonic()):
                return False

    def _plans(self) -> dict[str, JobPlan]:
        plans = {id: plan for id, (_, state, plan) in self._listed.items() if state.schedule}
        one_off = [state for _, state, _ in self._listed.values() if not state.schedule]
        if one_off or self._fired:
            first = min((state.next for state in one_off if state.next), default=None)
            plans[ONE_OFF] = JobPlan("jobs with a date trigger", first, controllable=False)
        return plans

    def _claim(self, job: Any, revision: int, state: State, *, is_manual: bool) -> None:
        now = datetime.now(self._scheduler.timezone)
        following = job.next_run_time or now
        undo = None
        if is_manual:
            with self._waiting_for_cluster():
                times = [now] if self._group.claim_request(job.id) else []
        else:
            if not (due := job._get_run_times(now)):
                # No run is due after all, because the clock was set back.
                return
            # The times up to a restore get a claim of their own, which starts no run.
            restored_at = self._group.restore_time(state.next_revision or revision)
            before_restore = [moment for moment in due if restored_at and moment.astimezone(UTC) <= restored_at]
            due = before_restore or due
            following = job.trigger.get_next_fire_time(due[-1], now)
            times = [moment for moment in due if not state.done or moment.astimezone(UTC) > state.done]
            times = times[-1:] if job.coalesce and not before_restore else times
            done = times[-1].astimezone(UTC) if times else state.done
            new = replace(state, next=following and following.astimezone(UTC), done=done, claim=uuid.uuid4().hex)
            new = replace(new, job=state.job if following else "", next_revision=0)
            is_paused = bool(state.schedule) and self._group.is_paused(job.id)
            ttl = None if following else REMEMBER_S
            undo = (state, new)
            with self._waiting_for_cluster():
                is_claimed = self._group.claim(job.id, revision, msgspec.json.encode(new), ttl=ttl)
            if not is_claimed or is_paused:
                return
            if before_restore and times:
                self._note_missed_in_restore(job.id, state, times)
                return
        if times:
            if job.misfire_grace_time is not None:
                # This changes only the copy of the job that is loaded for this run.
                job.misfire_grace_time += self._takeover.excused_s(times[0].astimezone(UTC), datetime.now(UTC))
            firing = _Firing(job, job.executor, times, _history(job.id, state), undo)
            job.trigger, job.next_run_time = _Claimed(str(job.trigger), times, following), times[0]
            job.executor = self._gate
            with self._lock:
                self._claimed[job.id] = firing
            self._wake_scheduler()

    def _note_missed_in_restore(self, job_id: str, state: State, times: list[datetime]) -> None:
        LOG.warning("Job %r is not run for %s: %s", job_id, times[-1], RESTORED)
        history = _history(job_id, state)
        error = f"{job_id}: {RESTORED}" if history == ONE_OFF else RESTORED
        count = min(len(times), MISSED_COUNT_MAX)
        self._group.note(history, JobRun("missed", times[-1].astimezone(UTC), error=error, count=count))

    def _wake_scheduler(self) -> None:
        try:
            self._scheduler.wakeup()
        except RuntimeError, AttributeError:
            # These errors mean that the scheduler's event loop no longer exists.
            self._is_stopping = True

    def _give_back(self, *, refused_only: bool) -> None:
        """Undo the claims of runs that no executor has accepted, so that the runs can be claimed again."""
        with self._lock:
            firings = [each for each in self._claimed.values() if each.error or not refused_only]
            firings = [each for each in firings if each.error or self._is_stopping or not each.is_kept]
            for firing in firings:
                del self._claimed[firing.job.id]
        for firing in firings:
            if firing.error:
                self._cannot_start(firing.job.id, firing.runs.values(), firing.error)
            try:
                self._undo(firing)
            except RaftkvError as error:
                if firing.error or self._is_stopping:
                    LOG.error("Job %r loses its run for %s: %s", firing.job.id, firing.times[-1], error)
                    continue
                with self._lock:
                    firing.is_kept, self._claimed[firing.job.id] = True, firing
                self._wake_scheduler()

    def _undo(self, firing: _Firing) -> None:
        if firing.undo is None:
            self._group.request(firing.job.id)
            return
        (before, after) = firing.undo
        key = self._group.key(firing.job.id)
        for _ in range(UNKNOWN_OUTCOMES_MAX):
            item = self._client.get(key, serializable=False)
            if (state := State.of(item)) == after:
                state = before
            elif state.job and state.schedule == after.schedule and state.next and state.done == after.done:
                # A process that was starting has added the same job again since the claim. Keep its version of the job,
                # and restore only the times.
                state = replace(state, next=before.next, done=before.done)
            else:
                raise RaftkvError("the job has changed since its claim")
            value = msgspec.json.encode(replace(state, claim=uuid.uuid4().hex))
            if item and self._group.claim(firing.job.id, item.mod_revision, value):
                return
        raise RaftkvError("this process no longer leads")

    def _on_event(self, event: Any) -> None:
        if event.code & (
            events.EVENT_SCHEDULER_STARTED | events.EVENT_SCHEDULER_PAUSED | events.EVENT_SCHEDULER_RESUMED
        ):
            self._wake()
        elif event.code == events.EVENT_JOBSTORE_REMOVED and event.alias == self._alias and not self._is_stopping:
            self.stop()
        elif isinstance(event, events.JobExecutionEvent | events.JobSubmissionEvent) and event.jobstore == self._alias:
            with self._lock, contextlib.suppress(Closed):
                firings = self._started.pop(event.job_id, [])
                self._record(event, firings)
                if firings := [firing for firing in firings if firing.runs]:
                    self._started[event.job_id] = firings
            self._progress.set()
            if self._executors:
                self._wake()
            if self._has_left.is_set() and not any(self._started.values()):
                # Wait for the dispatcher's thread to write the last outcome to the cluster, because the process may
                # exit as soon as this listener returns.
                self._thread.join(WAIT_MAX_S)

    def _record(self, event: Any, firings: list[_Firing]) -> None:
        def end(firing: _Firing, stamps: list[float], outcome: Any, error: str = "") -> None:
            text = f"{event.job_id}: {error}" if error and firing.history == ONE_OFF else error
            for stamp in firing.runs.keys() & stamps:
                self._group.end(firing.runs.pop(stamp), outcome, text)

        times = getattr(event, "scheduled_run_times", None) or [event.scheduled_run_time]
        stamps = [moment.timestamp() for moment in times]
        for firing in firings:
            if event.code == events.EVENT_JOB_EXECUTED:
                end(firing, stamps, "succeeded")
            elif event.code == events.EVENT_JOB_ERROR:
                end(firing, stamps, "failed", f"{type(event.exception).__name__}: {event.exception}")
            elif event.code == events.EVENT_JOB_MISSED:
                end(firing, stamps, "missed", "it would have started later than its misfire_grace_time allows")
            elif event.code == events.EVENT_JOB_MAX_INSTANCES:
                end(firing, stamps, "missed", "max_instances runs were still in progress")
        # A broken executor sends no event, so its runs would pile up as "running". If more than `max_instances + 1`
        # runs of the job lack an outcome, record the oldest as failed.
        if event.code == events.EVENT_JOB_SUBMITTED and firings:
            for firing in firings[: -firings[-1].job.max_instances - 1]:
                end(firing, list(firing.runs), "failed", NO_OUTCOME)


def _read(item: KeyValue) -> tuple[int, State, JobPlan]:
    state = State.of(item)
    plan = JobPlan(state.schedule, state.next, bool(state.job) and not state.next, controllable=bool(state.job))
    return item.mod_revision, state, plan


def _history(job_id: str, state: State) -> str:
    return job_id if state.schedule else ONE_OFF


def _is_exiting() -> bool:
    """Return whether the Python interpreter has begun to shut down.

    Python then closes the thread and process pools and waits for their jobs. It calls the `atexit` functions only after
    that.
    """
    return bool(getattr(threading, "_SHUTTING_DOWN", False))
