"""A job store with which several APScheduler 3 processes run each firing once. See docs/build/apscheduler.md.

APScheduler submits a job first and stores its next time afterwards, and any error of that write ends its thread. So the
store has a thread of its own. In the leader of a `JobGroup`, it claims each due firing by storing the next time, and
only then offers it to the scheduler, whose own loop never waits for the cluster.
"""

from __future__ import annotations

import base64
import contextlib
import copy
import itertools
import logging
import pickle
import threading
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from msgspec.structs import replace

try:
    from apscheduler import events
    from apscheduler.job import Job
    from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
    from apscheduler.schedulers.base import STATE_PAUSED, STATE_RUNNING
    from apscheduler.triggers.base import BaseTrigger
    from apscheduler.triggers.date import DateTrigger
except ImportError as error:
    raise ImportError(
        "raftkv.integrations.apscheduler needs APScheduler 3: install raftkv with the extra `apscheduler`"
    ) from error

from raftkv import Client, Closed, ConditionFailed, Duration, KeyValue, OutcomeUnknown, RaftkvError, Unavailable
from raftkv.recipes.blocking import JobGroup, JobPlan

__all__ = ["JobStore"]

LOG: Final = logging.getLogger("apscheduler.jobstores.raftkv")
ONE_OFF: Final = "(one-off)"  # the name under which jobs with a date trigger share a history
REMEMBER_S: Final = 86400  # how long the state of a finished or removed job stays
WAIT_MAX_S: Final = 1.0
REST_FACTOR, REST_MAX_S = 10, 0.25  # a burst of changes shares one look at all jobs, which takes the application's GIL
SHUTDOWN_WAIT_S: Final = 5.0
UNKNOWN_OUTCOMES_MAX: Final = 3
_Time: TypeAlias = Annotated[datetime, msgspec.Meta(tz=True)]


class _State(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a job's key, as JSON."""

    job: str = ""  # the pickle, in Base64; empty once the job has finished or was removed
    schedule: str = ""  # for display; empty for a date trigger
    next: _Time | None = None  # takes the place of the pickle's `next_run_time`
    done: _Time | None = None  # no time up to this one fires again, whatever a slower process stores as `next`
    write: str = ""  # random, so that a writer whose response was lost recognizes its change
    claim: str = ""  # the same for the leader

    @classmethod
    def of(cls, item: KeyValue | None) -> _State:
        try:
            return cls() if item is None else msgspec.json.decode(item.value, type=cls)
        except (ValueError, RecursionError):
            LOG.error("The key %r is damaged, and counts as a removed job", item and item.key)
            return cls()

    def load(self, scheduler: Any, alias: str) -> Any:
        job = Job.__new__(Job)
        job.__setstate__(pickle.loads(base64.b64decode(self.job)))
        job._scheduler, job._jobstore_alias = scheduler, alias
        job.next_run_time = self.next and self.next.astimezone(getattr(job.next_run_time, "tzinfo", UTC))
        return job


class _Claimed(BaseTrigger):
    """Replaces the trigger of an offered job, so that even a late scheduler finds only the claimed times."""

    def __init__(self, text: str, times: list[datetime], following: datetime | None) -> None:
        self._text, self._following = text, following
        self._after = {before.timestamp(): after for before, after in itertools.pairwise(times)}

    def get_next_fire_time(self, previous_fire_time: datetime, now: datetime) -> datetime | None:
        later = self._following and max(self._following.astimezone(UTC), now.astimezone(UTC) + timedelta(seconds=1e-6))
        return self._after.get(previous_fire_time.timestamp(), later)

    def __str__(self) -> str:
        return self._text


@dataclass(eq=False)
class _Firing:
    job: Any
    times: list[datetime]
    is_last: bool
    history: str
    undo: tuple[_State, _State] | None  # the states before and after the claim; None for a run on request
    runs: dict[float, int] = field(default_factory=dict)  # the open entries of the history, by scheduled timestamp


class JobStore(BaseJobStore):
    """Keeps jobs in the cluster. Of all running schedulers with this store, one runs them and the others stand by.

    Jobs are stored as pickles: whoever may write below `<name>/` can run code in all of these processes.

    Args:
        name: schedulers that use the same name share the jobs. All keys begin with `<name>/`.
        client: by default, the store has its own, which connects by the `RAFTKV_` variables.
        ttl: seconds after which another process takes over from an unresponsive one.
        pickle_protocol: all processes must be able to read it.
    """

    def __init__(
        self,
        name: str = "apscheduler",
        *,
        client: Client | None = None,
        ttl: Duration | str = 10.0,
        pickle_protocol: int | str = 5,
    ) -> None:
        self._name, self._protocol = name, int(pickle_protocol)  # options from a configuration file are text
        self._ttl = float(ttl) if isinstance(ttl, str) else ttl
        self._client, self._owns_client = client or Client(), client is None
        self._key = JobGroup(self._client, name, ttl=self._ttl).key
        self._dispatcher: _Dispatcher | None = None
        self._offered: dict[str, _Firing] = {}  # from `get_due_jobs` to `get_next_run_time`, under the scheduler's lock

    def __repr__(self) -> str:
        return f"<raftkv JobStore {self._name!r}>"

    def start(self, scheduler: Any, alias: str) -> None:
        """Campaign whenever the scheduler is running and not paused."""
        self.shutdown()  # the scheduler's last start may have failed halfway
        super().start(scheduler, alias)
        client = self._connection()
        self._dispatcher = _Dispatcher(client, JobGroup(client, self._name, ttl=self._ttl), scheduler, alias)

    def shutdown(self) -> None:
        """Hand over to another process."""
        dispatcher, self._dispatcher = self._dispatcher, None
        if dispatcher is not None:
            dispatcher.stop()
            if self._owns_client:
                self._client.close()
                self._client = copy.copy(self._client)  # for another start

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Return the firings that this process has claimed. Each is returned once."""
        self._offered = self._dispatcher.take(now) if self._dispatcher else {}
        return [firing.job for firing in self._offered.values()]

    def get_next_run_time(self) -> datetime | None:
        """Return when to ask for claimed firings again. Usually None, because each claim wakes the scheduler."""
        self._offered = {}
        return self._dispatcher.next_time() if self._dispatcher else None

    def lookup_job(self, job_id: str) -> Any:
        """Read a job from the cluster."""
        state = _State.of(self._connection().get(self._key(job_id), serializable=False))
        return state.load(self._scheduler, self._alias) if state.job else None

    def get_all_jobs(self) -> list[Any]:
        """Read all jobs from the cluster. A job that this process cannot load is logged, and stays in the store."""
        jobs = []
        for job_id, state in self._read_all().items():
            try:
                jobs.append(state.load(self._scheduler, self._alias))
            except Exception:
                LOG.exception("Unable to restore job %r", job_id)
        return sorted(jobs, key=lambda job: job.next_run_time.timestamp() if job.next_run_time else float("inf"))

    def add_job(self, job: Any) -> None:
        """Store a new job."""

        def add(old: _State) -> _State:
            if old.job:
                raise ConflictingIdError(job.id)
            return self._with_job(old, job)

        self._change(job.id, add)

    def update_job(self, job: Any) -> None:
        """Replace a stored job."""
        if job.id in self._offered and self._offered[job.id].job is job:
            return  # the claim has stored the next time
        is_replacement = job._jobstore_alias is None  # `add_job(replace_existing=True)`

        def update(old: _State) -> _State:
            if not old.job and not is_replacement:
                raise JobLookupError(job.id)
            new = self._with_job(old, job)
            is_same = is_replacement and new.next and new.schedule and new.schedule == old.schedule
            # A worker that starts during a failover must not erase the firing that is waiting.
            return replace(new, next=old.next) if is_same and old.next and old.next <= datetime.now(UTC) else new

        self._change(job.id, update)

    def remove_job(self, job_id: str) -> None:
        """Remove a stored job."""

        def remove(old: _State) -> _State:
            if not old.job:
                raise JobLookupError(job_id)
            return _State(done=old.done)

        if job_id not in self._offered:
            self._change(job_id, remove)
        elif not self._offered[job_id].is_last:  # the scheduler's loop lacks the job's executor, and catches nothing
            try:
                self._change(job_id, remove)
            except (RaftkvError, JobLookupError) as error:
                LOG.warning("Unable to remove job %r: %s", job_id, error)

    def remove_all_jobs(self) -> None:
        """Remove the stored jobs, one by one."""
        for job_id in self._read_all():
            with contextlib.suppress(JobLookupError):
                self.remove_job(job_id)

    def _connection(self) -> Client:
        if self._client.loop_thread.is_inherited:  # as in a worker of `gunicorn --preload`
            self._client, self._owns_client = copy.copy(self._client), True
        return self._client

    def _read_all(self) -> dict[str, _State]:
        prefix = self._key("")
        items = self._connection().range(prefix, prefix=True, serializable=False)
        states = {item.key[len(prefix) :].decode(errors="replace"): _State.of(item) for item in items}
        return {job_id: state for job_id, state in states.items() if state.job}

    def _with_job(self, old: _State, job: Any) -> _State:
        data = base64.b64encode(pickle.dumps(job.__getstate__(), self._protocol)).decode()
        schedule = "" if isinstance(job.trigger, DateTrigger) else str(job.trigger)
        return _State(data, schedule, job.next_run_time and job.next_run_time.astimezone(UTC), old.done)

    def _change(self, job_id: str, change: Callable[[_State], _State]) -> None:
        """Read, change and write a state. The write is conditional, so that a late copy of it does nothing."""
        client, key, token = self._connection(), self._key(job_id), uuid.uuid4().hex
        unknown: list[OutcomeUnknown] = []
        while len(unknown) < UNKNOWN_OUTCOMES_MAX:
            try:
                item = client.get(key, serializable=False)
                if (old := _State.of(item)).write == token:
                    return
                new = replace(change(old), write=token)
                ttl, revision = None if new.job else REMEMBER_S, item.mod_revision if item else 0
                client.put(key, msgspec.json.encode(new), ttl=ttl, if_revision=revision)
                return
            except ConditionFailed:
                continue
            except OutcomeUnknown as error:
                unknown.append(error)
            except Unavailable:
                if not unknown:
                    raise
                break
        raise unknown[-1]


class _Dispatcher:
    """The thread that campaigns and claims, from a store's start to its shutdown. It also records the outcomes."""

    def __init__(self, client: Client, group: JobGroup, scheduler: Any, alias: str) -> None:
        self._client, self._group, self._scheduler, self._alias = client, group, scheduler, alias
        self._states: dict[str, tuple[int, _State]] = {}  # with their revisions
        self._retry_at: dict[tuple[str, int], float] = {}  # by job and revision
        self._lock = threading.Lock()  # for the next two
        self._claimed: dict[str, _Firing] = {}  # until the scheduler takes them
        self._started: dict[str, list[_Firing]] = {}  # until their outcomes are known
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run, name="raftkv-apscheduler", daemon=True)
        scheduler.add_listener(self._on_event)
        self._thread.start()

    def stop(self) -> None:
        self._is_stopping = True
        self._scheduler.remove_listener(self._on_event)
        if self._thread.is_alive():
            with contextlib.suppress(Closed):
                self._group.wake()
            self._thread.join(SHUTDOWN_WAIT_S)

    def take(self, now: datetime) -> dict[str, _Firing]:
        with self._lock:
            taken = {id: each for id, each in self._claimed.items() if each.times[-1].timestamp() <= now.timestamp()}
            for job_id, firing in taken.items():
                self._started.setdefault(job_id, []).append(self._claimed.pop(job_id))
                with contextlib.suppress(Closed):
                    for moment in firing.times:
                        firing.runs[moment.timestamp()] = self._group.begin(
                            firing.history, moment, manual=not firing.undo
                        )
        if taken:
            with contextlib.suppress(Closed):
                self._group.wake()
        return taken

    def next_time(self) -> datetime | None:
        with self._lock:
            return min((firing.times[-1] for firing in self._claimed.values()), default=None)

    def _run(self) -> None:
        with contextlib.suppress(Closed):
            while not self._is_stopping:
                if self._scheduler.state != STATE_RUNNING:
                    self._group.wait(WAIT_MAX_S)
                    continue
                with self._group:
                    self._campaign()

    def _campaign(self) -> None:
        # A scheduler that is shutting down leads until its running jobs have ended.
        while not self._is_stopping and self._scheduler.state != STATE_PAUSED:
            self._group.wait(self._claim_all())
        self._give_back()

    def _claim_all(self) -> float:
        """Claim what is due. Return the seconds until there may be more."""
        if (items := self._group.states()) is None:
            return WAIT_MAX_S
        began = time.monotonic()
        known = self._states
        self._states = {
            id: known[id] if id in known and known[id][0] == item.mod_revision else (item.mod_revision, _State.of(item))
            for id, item in items.items()
        }
        self._group.publish(self._plans())
        self._retry_at = {job: at for job, at in self._retry_at.items() if at > time.monotonic()}
        now = datetime.now(UTC)
        upcoming = sorted((state.next, id) for id, (_, state) in self._states.items() if state.job and state.next)
        work = [(id, True) for id in self._group.requested() if id in self._states and self._states[id][1].job]
        scan_s = time.monotonic() - began
        for job_id, is_manual in work + [(id, False) for moment, id in upcoming if moment <= now]:
            if self._is_stopping or self._scheduler.state != STATE_RUNNING:
                break
            revision, state = self._states[job_id]
            if job_id in self._claimed or (job_id, revision) in self._retry_at:
                continue
            try:
                self._claim(job_id, revision, state, is_manual=is_manual)
            except Closed:
                raise
            except Unavailable as error:
                LOG.warning("Job %r waits for the cluster: %s", job_id, error)
                break
            except BaseException as error:  # loading a job runs the application's code
                LOG.exception("Unable to start job %r; it stays in the store", job_id)
                self._retry_at[job_id, revision] = time.monotonic() + self._scheduler.jobstore_retry_interval
                run = self._group.begin(job_id if state.schedule else ONE_OFF, state.next or now, manual=is_manual)
                self._group.end(run, "failed", f"cannot start {job_id!r}: {type(error).__name__}: {error}")
        time.sleep(min(REST_FACTOR * scan_s, REST_MAX_S))
        following = next((moment for moment, _ in upcoming if moment > now), None)
        return min(WAIT_MAX_S, (following - datetime.now(UTC)).total_seconds()) if following else WAIT_MAX_S

    def _plans(self) -> dict[str, JobPlan]:
        states = {id: state for id, (_, state) in self._states.items()}
        plans = {
            id: JobPlan(state.schedule, state.next, bool(state.job) and not state.next, controllable=bool(state.job))
            for id, state in states.items()
            if state.schedule
        }
        if one_off := [state for state in states.values() if not state.schedule and (state.job or state.claim)]:
            first = min((state.next for state in one_off if state.next), default=None)
            plans[ONE_OFF] = JobPlan("jobs with a date trigger", first, controllable=False)
        return plans

    def _claim(self, job_id: str, revision: int, state: _State, *, is_manual: bool) -> None:
        job, now = state.load(self._scheduler, self._alias), datetime.now(self._scheduler.timezone)
        following, undo = job.next_run_time or now, None
        if is_manual:
            times = [now] if self._group.claim_request(job_id) else []
        else:
            if not (due := job._get_run_times(now)):
                return  # the clock was set back
            following = job.trigger.get_next_fire_time(due[-1], now)
            times = [moment for moment in due if not state.done or moment.astimezone(UTC) > state.done]
            times = times[-1:] if job.coalesce else times
            done = times[-1].astimezone(UTC) if times else state.done
            new = replace(state, next=following and following.astimezone(UTC), done=done, claim=uuid.uuid4().hex)
            new = new if following else replace(new, job="")
            is_paused = bool(state.schedule) and self._group.is_paused(job_id)
            ttl, undo = None if following else REMEMBER_S, (state, new)
            if not self._group.claim(job_id, revision, msgspec.json.encode(new), ttl=ttl) or is_paused:
                return
        if times:
            job.trigger, job.next_run_time = _Claimed(str(job.trigger), times, following), times[0]
            with self._lock:
                self._claimed[job_id] = _Firing(job, times, not following, job_id if state.schedule else ONE_OFF, undo)
            try:
                self._scheduler.wakeup()
            except (RuntimeError, AttributeError):  # its event loop is gone
                self._is_stopping = True

    def _give_back(self) -> None:
        """Undo the claims that the scheduler has not taken, so that the next leader runs them."""
        with self._lock:
            untaken, self._claimed = self._claimed, {}
        for job_id, firing in untaken.items():
            with contextlib.suppress(RaftkvError):
                item = self._client.get(self._group.key(job_id), serializable=False)
                if firing.undo and item and _State.of(item) == firing.undo[1]:
                    before = msgspec.json.encode(replace(firing.undo[0], claim=uuid.uuid4().hex))
                    if self._group.claim(job_id, item.mod_revision, before):
                        continue
            LOG.warning("Job %r loses its run for %s, because the scheduler has stopped", job_id, firing.times[-1])

    def _on_event(self, event: Any) -> None:
        with contextlib.suppress(Closed):
            if event.code & (
                events.EVENT_SCHEDULER_STARTED | events.EVENT_SCHEDULER_PAUSED | events.EVENT_SCHEDULER_RESUMED
            ):
                self._group.wake()
            elif event.code == events.EVENT_JOBSTORE_REMOVED and event.alias == self._alias:
                self.stop()
            elif (
                isinstance(event, events.JobExecutionEvent | events.JobSubmissionEvent)
                and event.jobstore == self._alias
            ):
                with self._lock:
                    firings = self._started.pop(event.job_id, [])
                    self._record(event, firings)
                    if firings := [firing for firing in firings if firing.runs]:
                        self._started[event.job_id] = firings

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
        # An executor that breaks sends no event. Its runs must not pile up as running.
        if event.code == events.EVENT_JOB_SUBMITTED and firings:
            for firing in firings[: -firings[-1].job.max_instances - 1]:
                end(firing, list(firing.runs), "failed", "its executor has reported no outcome")
