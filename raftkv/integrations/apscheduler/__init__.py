"""A job store that several APScheduler 3 processes can share, so that only one of them starts each scheduled run.

See docs/build/apscheduler.md.
"""

from __future__ import annotations

import _thread
import base64
import contextlib
import copy
import logging
import pickle
import sys
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from raftkv.common.extras import install_advice

try:
    from apscheduler.jobstores.base import BaseJobStore, ConflictingIdError, JobLookupError
    from apscheduler.schedulers.base import STATE_STOPPED
    from apscheduler.triggers.date import DateTrigger
except ImportError as error:
    raise ImportError(f"{__name__} needs APScheduler 3. {install_advice('apscheduler')}") from error

from raftkv import Client, ConditionFailed, Duration, OutcomeUnknown, RaftkvError, Unavailable, host_process
from raftkv.integrations.apscheduler.dispatcher import Dispatcher
from raftkv.integrations.apscheduler.states import REMEMBER_S, UNKNOWN_OUTCOMES_MAX, State
from raftkv.recipes.blocking import JobGroup

__all__ = ["JobStore"]

LOG: Final = logging.getLogger("apscheduler.jobstores.raftkv")


class JobStore(BaseJobStore):
    """An APScheduler job store that keeps its jobs in the cluster, so that several processes can share them.

    One of the schedulers that share the job store runs the jobs, and the others stand by. Jobs are stored as pickles,
    so whoever may write below `<name>/` can run code in all of these processes.

    ```python
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(jobstores={"default": JobStore("shop/scheduler")})
    scheduler.add_job(print, "cron", hour=2, args=["nightly report"], id="report", replace_existing=True)
    scheduler.start()
    assert scheduler.get_job("report")
    scheduler.shutdown()
    ```

    Args:
        name: schedulers that use the same name share the jobs. All keys begin with `<name>/`.
        client: a blocking client, which you must close. By default, the job store creates a client from the `RAFTKV_`
            variables.
        ttl: the number of seconds after which another process takes over from a dead or hung active process.
        pickle_protocol: the protocol for storing jobs. All processes must be able to read it.

    The job store remembers the scheduled time of each job's last run. The job never runs again for that time or an
    earlier one, even if a process stores such a time as the job's next run time. After a job has finished or was
    removed, its last run is remembered for a day. After a restore, the times that had come before it are recorded as
    missed, because they may have run after the backup.

    The wait for one takeover does not count toward a job's `misfire_grace_time`.

    The active process keeps all jobs in memory. Whenever a job changes, the process scans all jobs except finished
    one-off jobs.

    A forked child can manage jobs through the scheduler that it inherited, but never becomes the active process. The
    exception is gevent's monkey patching, under which the scheduler keeps running in the child. With
    `gunicorn --preload`, gevent then prints harmless tracebacks for the copied greenlets.
    """

    def __init__(
        self,
        name: str = "apscheduler",
        *,
        client: Client | None = None,
        ttl: Duration | str = 10.0,
        pickle_protocol: int | str = 5,
    ) -> None:
        self._name = name
        # Options that come from a configuration file arrive as strings, so convert them.
        self._protocol = int(pickle_protocol)
        self._ttl = float(ttl) if isinstance(ttl, str) else ttl
        self._client = client or Client()
        self._owns_client = client is None
        self._key = JobGroup(self._client, name, ttl=self._ttl).key
        self._dispatcher: Dispatcher | None = None
        # The jobs that `get_due_jobs` has returned, by ID, until the scheduler calls `get_next_run_time`. The scheduler
        # holds its lock between these two calls.
        self._offered: dict[str, Any] = {}
        host_process.register_for_fork(self)

    def __repr__(self) -> str:
        return f"<raftkv JobStore {self._name!r}>"

    def start(self, scheduler: Any, alias: str) -> None:
        """Start the job store.

        Whenever the scheduler is running and not paused, this process competes to be the one that runs the jobs.
        """
        # Clean up first, because the scheduler's previous start may have failed halfway.
        self.shutdown()
        super().start(scheduler, alias)
        self._dispatch()

    def shutdown(self) -> None:
        """Stop starting jobs, and let another process take over.

        Jobs that are still running in this process count toward `max_instances` in the process that takes over.
        """
        dispatcher, self._dispatcher = self._dispatcher, None
        if dispatcher is not None:
            dispatcher.stop(close_client=self._owns_client)
            if self._owns_client:
                # The client is being closed, so keep a new copy in case the job store is started again.
                self._client = copy.copy(self._client)

    def get_due_jobs(self, now: datetime) -> list[Any]:
        """Return the jobs with a due run that this process has claimed in the cluster but has not started yet."""
        self._offered = self._dispatcher.offer(now) if self._dispatcher else {}
        return list(self._offered.values())

    def get_next_run_time(self) -> datetime | None:
        """Return the time at which the scheduler should call `get_due_jobs` again.

        This is usually None, because the job store wakes the scheduler whenever it has claimed a run.
        """
        offered, self._offered = self._offered, {}
        return self._dispatcher.next_time(has_offered=bool(offered)) if self._dispatcher else None

    def lookup_job(self, job_id: str) -> Any:
        """Read a job from the cluster."""
        state = State.of(self._connection().get(self._key(job_id), serializable=False))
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

        def add(old: State) -> State:
            if old.job:
                raise ConflictingIdError(job.id)
            return self._with_job(old, job)

        with self._shutting_down_if_start_fails():
            self._change(job.id, add)

    def update_job(self, job: Any) -> None:
        """Replace a stored job."""
        if self._offered.get(job.id) is job:
            # The scheduler is updating a job that it has just started. Claiming that run has already stored the next
            # run time.
            return
        # A job has no alias yet if the call comes from `add_job(replace_existing=True)`.
        is_replacement = job._jobstore_alias is None

        def update(old: State) -> State:
            if not old.job and not is_replacement:
                raise JobLookupError(job.id)
            new = self._with_job(old, job)
            is_same = is_replacement and new.next and new.schedule and new.schedule == old.schedule
            # Keep the stored next run time if it is already due. Otherwise a process that starts during a failover, and
            # adds the same job again, would erase the run that is waiting.
            return replace(new, next=old.next) if is_same and old.next and old.next <= datetime.now(UTC) else new

        with self._shutting_down_if_start_fails():
            self._change(job.id, update)

    def remove_job(self, job_id: str) -> None:
        """Remove a stored job."""

        def remove(old: State) -> State:
            if not old.job:
                raise JobLookupError(job_id)
            return State(done=old.done)

        offered = self._offered.get(job_id)
        # If the scheduler removes a job after starting its last run, do nothing. Claiming that run has already removed
        # the job from the cluster.
        if offered is None or not offered.trigger.is_last:
            self._change(job_id, remove)

    def remove_all_jobs(self) -> None:
        """Remove the stored jobs, one by one."""
        for job_id in self._read_all():
            with contextlib.suppress(JobLookupError):
                self.remove_job(job_id)

    @contextlib.contextmanager
    def _shutting_down_if_start_fails(self) -> Iterator[None]:
        """Shut down if the block fails with an error of raftkv while the scheduler is storing its first jobs.

        The scheduler's `start` then raises, and APScheduler neither shuts down its job stores nor lets the program do
        so. The dispatcher's thread and the client would stay for ever.
        """
        is_starting = self._dispatcher is not None and self._scheduler.state == STATE_STOPPED
        try:
            yield
        except RaftkvError:
            if is_starting:
                self.shutdown()
            raise

    def _dispatch(self) -> None:
        self._dispatcher = Dispatcher(self._connection(), self._name, self._ttl, self._scheduler, self._alias)

    def _after_fork(self) -> None:
        dispatcher, self._dispatcher = self._dispatcher, None
        if dispatcher is not None:
            dispatcher.disown()
            monkey = sys.modules.get("gevent.monkey")
            if monkey and monkey.is_module_patched("threading"):
                # Under gevent, the scheduler's greenlet keeps running in the forked child, so the child needs its own
                # dispatcher. Start it with `start_new_thread`, which unlike `Thread.start` does not switch to another
                # greenlet.
                _thread.start_new_thread(self._dispatch, ())
            else:
                # Replace the scheduler's locks. If the scheduler's thread held one of them during the fork, `add_job`
                # would wait forever in the child.
                for name in ("_jobstores_lock", "_executors_lock", "_listeners_lock"):
                    setattr(self._scheduler, name, self._scheduler._create_lock())

    def _connection(self) -> Client:
        # A forked child, such as a worker of `gunicorn --preload`, cannot use its parent's client and needs a copy.
        if self._client.loop_thread.is_inherited:
            self._client, self._owns_client = copy.copy(self._client), True
        return self._client

    def _read_all(self) -> dict[str, State]:
        prefix = self._key("")
        items = self._connection().range(prefix, prefix=True, serializable=False)
        states = {item.key[len(prefix) :].decode(errors="replace"): State.of(item) for item in items}
        return {job_id: state for job_id, state in states.items() if state.job}

    def _with_job(self, old: State, job: Any) -> State:
        data = base64.b64encode(pickle.dumps(job.__getstate__(), self._protocol)).decode()
        schedule = "" if isinstance(job.trigger, DateTrigger) else str(job.trigger)
        return State(data, schedule, job.next_run_time and job.next_run_time.astimezone(UTC), old.done)

    def _change(self, job_id: str, change: Callable[[State], State]) -> None:
        """Read a job's state, apply `change` to it, and write the result. Retry after a conflict.

        The write is conditional on the key's revision, so a delayed duplicate of the request has no effect.
        """
        client = self._connection()
        key = self._key(job_id)
        token = uuid.uuid4().hex
        unknown: list[OutcomeUnknown] = []
        while len(unknown) < UNKNOWN_OUTCOMES_MAX:
            try:
                item = client.get(key, serializable=False)
                if (old := State.of(item)).write == token:
                    return
                new = replace(change(old), write=token)
                ttl = None if new.job else REMEMBER_S
                revision = item.mod_revision if item else 0
                if new.next and new.next == old.next:
                    new = replace(new, next_revision=old.next_revision or revision)
                client.put(key, msgspec.json.encode(new), ttl=ttl, if_revision=revision, guards=())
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
