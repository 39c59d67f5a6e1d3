"""`JobGroup`: lets another scheduler, such as Celery beat, run in several processes and show its jobs in `Jobs`.

The group's keys are below `<name>/.group/`:

    leader/<lease>      the election
    state/<job>         whatever the scheduler remembers about a job
    control/<job>/      requests to pause or run the job, and marks for runs that former leaders are finishing

`job_records` describes the keys under `control/`, and each job's `record` key and run records.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from typing import Final, Literal, Self, TypeAlias, TypeVar
from urllib.parse import unquote

from raftkv.client import (
    AsyncClient,
    Branches,
    ConditionFailed,
    Delete,
    Duration,
    Guard,
    Key,
    KeyValue,
    Leadership,
    Lease,
    LockLost,
    OutcomeUnknown,
    Put,
    RaftkvError,
    Text,
    Unavailable,
)
from raftkv.client.for_recipes import to_bytes
from raftkv.recipes.coordination import job_records, restores
from raftkv.recipes.coordination.following import FollowedKeys, follow_in_place
from raftkv.recipes.coordination.job_recorder import LOG, WAIT_MAX_S, Recorder, until_answered, with_room
from raftkv.recipes.coordination.job_records import JobKeys, JobPlan, JobRun, Record
from raftkv.recipes.coordination.leader_task import LeaderTask, candidate_value
from raftkv.recipes.support.background import BackgroundTasks, wait_until_set
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.stray_keys import StrayKeySweeper
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.transactions import commit_with_retries
from raftkv.recipes.support.trouble import Trouble, classify

T = TypeVar("T")
Ending: TypeAlias = Literal["succeeded", "failed", "interrupted", "missed"]
# A new leader writes the `record` key of every job. `PLAN_WRITERS` and `WRITES_AT_ONCE` limit how many writes run at
# once, because they would otherwise delay the renewal of the leader's lease.
PLAN_WRITERS: Final = 2
WRITES_AT_ONCE: Final = 8
# The batch size for writes, which stays below etcd's limit on the operations in a transaction.
BATCH: Final = 64


@dataclass(slots=True)
class _Term:
    """The state that this process keeps while it leads the group, from its election to the end of that leadership."""

    leadership: Leadership
    # The guard for this leadership's writes. It is stored because `leadership.guard()` raises an error as soon as this
    # process is unsure that it still leads. Only the cluster should decide whether to reject a write.
    guard: Guard
    # The revision that `states`, `requests` and `reservations` reflect. A watch keeps these three up to date.
    revision: int = 0
    # The time at which `revision` has last leapt, as it does at the first read and after a restore.
    leapt_at: datetime = field(default_factory=lambda: datetime.now(UTC))
    states: dict[str, KeyValue] = field(default_factory=dict)
    requests: dict[str, KeyValue] = field(default_factory=dict)
    reservations: dict[str, set[bytes]] = field(default_factory=dict)
    # The jobs whose changed states `changed_states` has yet to report. None means all jobs.
    changed: set[str] | None = None
    # The revision of the last `claim`. `states` is out of date until `revision` has reached this number.
    written_revision: int = 0
    plans: dict[str, JobPlan] | None = None  # None until `publish`
    # The jobs that have a state and a `record` key in the cluster, but are missing from `plans`.
    retired: set[str] = field(default_factory=set)
    # The jobs whose `record` keys wait to be updated, in order. The dict serves as an ordered set.
    outdated: dict[str, None] = field(default_factory=dict)
    writers: int = 0
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(WRITES_AT_ONCE))
    recorders: dict[str, Recorder] = field(default_factory=dict)
    # For each job, the revision of the last run request that `claim_request` has claimed.
    served: dict[str, int] = field(default_factory=dict)
    background: BackgroundTasks = field(default_factory=lambda: BackgroundTasks("raftkv job group"))
    # This event is set once the leadership has ended and its last write is finished.
    over: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True, slots=True)
class _Run:
    """A run of a job for which `JobGroup.begin` has been called, but not yet `JobGroup.end`."""

    term: _Term
    job: str
    recorder: Recorder
    position: int
    entry: JobRun
    started_at: float
    # The key that reserves the job for this run. It is written only if this process resigns during the run.
    reservation: bytes


class JobGroup(Named):
    """Lets several processes run a copy of another scheduler, of which only the leader starts jobs.

    The adapters for APScheduler and Celery beat are built on it. Inside `async with group:`, this process campaigns for
    the leadership in the background, and again after each loss. The scheduler reads `states`, calls `publish`, and
    calls `claim` for each due job before it starts the job. Only one claim for a given state of a job succeeds.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.JobGroup`.

    ```python
    import time
    import uuid

    async with JobGroup(client, "shop/scheduler") as group:
        while (states := await group.states()) is None:  # until this process leads
            await group.wait(1)
        group.publish({"report": JobPlan("every hour")})
        hour = int(time.time() // 3600)
        last = states.get("report")
        is_due = last is None or int(last.text.split()[0]) < hour
        if is_due and await group.claim("report", last.mod_revision if last else 0, f"{hour} {uuid.uuid4()}"):
            print("this process runs the report for this hour")
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the jobs. All keys begin with `<name>/`.
        owner: the name of this process in `Jobs`; by default `HOST:PID`.
        ttl: seconds after which another process takes over from an unresponsive leader.

    The scheduler calls `resign` when it cannot start jobs, and `campaign` when it can again. `Jobs` shows the jobs as
    `<name>/<job>`.
    """

    def __init__(self, client: AsyncClient, name: Text, *, owner: Text = b"", ttl: Duration = 10.0) -> None:
        check_client(client, AsyncClient)
        self._name = name
        self._client = client
        self._owner = owner
        self._prefix = recipe_key_prefix(name, "group")
        self._folder = to_bytes(name, "name") + b"/"
        self._task = LeaderTask(client, self._prefix + b"leader", self._lead, value=owner, ttl=ttl, record=False)
        self._ttl = ttl
        self._trouble = TroubleLog(f"raftkv job group {name!r}", "starts no jobs for now")
        self._is_campaigning = False
        # If this is True, the leader writes a key for each unfinished run when it leaves the election, so that the next
        # leader knows of those runs. `resign` sets it.
        self._reserves = False
        # The lease to which the keys that reserve running jobs are attached.
        self._lease: Lease | None = None
        self._term: _Term | None = None
        # The job states that `changed_states` has reported to its caller so far.
        self._reported: dict[str, KeyValue] = {}
        self._runs: dict[int, _Run] = {}
        self._late_ends: set[asyncio.Task[None]] = set()
        self._background = BackgroundTasks("raftkv job group")
        self._run_numbers = itertools.count(1)
        self._woken = asyncio.Event()
        self._advanced = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._task.__aenter__()
        self._is_campaigning = True
        return self

    async def __aexit__(self, *_: object) -> None:
        try:
            await self._leave(reserve=False)
            if self._late_ends:
                await asyncio.wait(self._late_ends, timeout=WAIT_MAX_S)
        finally:
            self._runs.clear()
            await self._background.stop()
            if (lease := self._lease) is not None:
                self._lease = None
                # If the revocation fails, the lease expires by itself.
                with contextlib.suppress(RaftkvError):
                    await lease.revoke(timeout=WAIT_MAX_S)

    async def resign(self, reason: str) -> None:
        """Leave the election until `campaign` is called, and log `reason`.

        Before you call this, use `claim` to restore the state of each job that you have claimed but not started. A job
        whose run has begun stays reserved (see `reserved`) until you call `end`, the group's block ends, or this
        process dies. If this process cannot reach the cluster, the reservation can fail or expire, and runs of the job
        may then overlap.
        """
        if self._is_campaigning:
            log = LOG.info if self._term is None else LOG.warning
            log("raftkv job group %r: this process resigns, because %s", self._name, reason)
            await self._leave(reserve=True)

    async def campaign(self) -> None:
        """Join the election again after `resign`, behind the other processes. This does not wait to be elected."""
        if not self._is_campaigning:
            await self.__aenter__()

    def reserved(self, job: str) -> int:
        """Return the number of runs of `job` that former leaders are still finishing. Only the leader knows it.

        In any other process, the result is 0.
        """
        return 0 if self._term is None else len(self._term.reservations.get(job, ()))

    def key(self, job: str) -> bytes:
        """Return the key that holds a job's state. Any process may read the key, or write it with `if_revision`."""
        return self._prefix + b"state/" + to_bytes(job, "job")

    async def states(self) -> Mapping[str, KeyValue] | None:
        """Return the stored state of each job by job name, or None if this process is not the leader.

        The states come from a watch, so they may lag behind the cluster.
        """
        return None if (term := await self._caught_up()) is None else dict(term.states)

    async def changed_states(self) -> Mapping[str, KeyValue | None] | None:
        """Return the job states that have changed since this method last reported them, or None if not the leader.

        The first result contains all states. A job whose state was deleted maps to None.
        """
        if (term := await self._caught_up()) is None:
            return None
        jobs = term.states.keys() | self._reported.keys() if term.changed is None else term.changed
        changes = {job: item for job in jobs if (item := term.states.get(job)) != self._reported.get(job)}
        for job, item in changes.items():
            _set(self._reported, job, item)
        term.changed = set()
        return changes

    def restore_time(self, revision: int) -> datetime | None:
        """Return when the cluster was restored, if that may have set back a state with the `mod_revision` `revision`.

        The job may have run for any time up to the result, although its state does not say so. To start no run twice,
        `claim` those times without running them, and `note` them as missed. The result is None if there was no such
        restore, if this process is not the leader, and on etcd.
        """
        term = self._term
        return None if term is None else restores.restore_time(revision, term.revision, term.leapt_at)

    async def _caught_up(self) -> _Term | None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_MAX_S):
                while (term := self._term) and term.revision < term.written_revision:
                    self._advanced.clear()
                    await self._advanced.wait()
        return term if (term := self._term) and term.leadership.held else None

    async def wait(self, seconds: float) -> None:
        """Wait until `wake` is called or the result of `states` or `requested` changes, but for at most `seconds`.

        Return at once if that has already happened since the last wait.
        """
        await wait_until_set(self._woken, seconds)
        self._woken.clear()

    def wake(self) -> None:
        """Make the current call of `wait` return. If no call is waiting, the next one returns at once."""
        self._woken.set()

    async def claim(self, job: str, revision: int, state: Text | None, *, ttl: Duration | None = None) -> bool:
        """Replace a job's state, if its `mod_revision` still equals `revision` and this process is the leader.

        Return whether the state was replaced. Of all calls with the same job and revision, at most one returns True. If
        a response is lost, this method waits until it can learn the outcome from the cluster.

        Args:
            revision: the `mod_revision` of the job's current state, or 0 if the job has no state.
            state: the new state, or None to delete the state. It must differ from the value that any other call writes,
                because this call recognizes its own write by the value.
            ttl: delete the new state after this many seconds.

        Raises:
            Unavailable: nothing was written.
        """
        if (term := self._term) is None:
            return False
        key = self.key(job)
        guards = [term.guard]

        async def write() -> int:
            if state is None:
                return (await self._client.delete(key, if_revision=revision, guards=guards)).revision
            return (await self._client.put(key, state, ttl=ttl, if_revision=revision, guards=guards)).revision

        try:
            term.written_revision = await with_room(self._client, self._keys(job), lambda: self._until_known(write))
        except ConditionFailed, LockLost:
            # No attempt of the write can succeed from now on, but an earlier attempt may have succeeded. Read the key
            # to find out.
            item = await until_answered(lambda: self._client.get(key, serializable=False))
            term.written_revision = item.mod_revision if item else 0
            return item is not None and state is not None and item.value == to_bytes(state, "state")
        return True

    def publish(self, plans: Mapping[str, JobPlan], *, complete: bool = False) -> None:
        """Publish the list of this scheduler's jobs, so that `Jobs` shows them. The writes happen in the background.

        A job that is missing from `plans` loses its run records and any request to pause or run it. The exception is a
        job that only an earlier leader has published, because it may belong to another version of the application. Such
        a job is shown as retired for as long as it has a state.

        Args:
            complete: set this if you build `plans` from the result of `states`, so that it includes the jobs of other
                versions of the application. No missing job is then kept as retired.
        """
        if (term := self._term) is None:
            return
        if term.plans is None:
            term.background.start(self._find_earlier_jobs(term, complete=complete))
        before, term.plans = term.plans or {}, dict(plans)
        changed = [job for job, plan in plans.items() if (old := before.get(job)) is not plan and old != plan]
        term.retired.difference_update(changed)
        self._update_soon(term, [*changed, *(before.keys() - plans.keys())])

    async def is_paused(self, job: str) -> bool:
        """Ask the cluster whether the job was paused with `Jobs.pause`.

        While a job is paused, the scheduler should still `claim` each of its scheduled times, but skip the run.
        """
        return await self._client.get(self._keys(job).paused, serializable=False) is not None

    def requested(self) -> tuple[str, ...]:
        """Return the published jobs for which `Jobs.run_now` has requested a run."""
        if (term := self._term) is None:
            return ()
        published = term.plans or {}
        return tuple(
            job for job, item in term.requests.items() if job in published and item.mod_revision != term.served.get(job)
        )

    async def request(self, job: str) -> None:
        """Request an extra run of the job, as `Jobs.run_now` does. Use this to undo `claim_request`."""
        await self._client.put(self._keys(job).requested, datetime.now(UTC).isoformat(), guards=())

    async def claim_request(self, job: str) -> bool:
        """Remove the job's pending request from `Jobs.run_now`, and return whether this process must now run the job.

        A request that a restore has brought back is recorded as missed instead, because it may have been served.

        Raises:
            Unavailable: the request was not removed.
        """
        term = self._term
        item = term.requests.get(job) if term else None
        if term is None or item is None or item.mod_revision == term.served.get(job):
            return False
        # Only the leader deletes a request, so it does not matter which attempt of this transaction has deleted it.
        delete = Branches((Key(item.key).mod_revision == item.mod_revision,), (Delete(item.key),))
        try:
            await self._until_known(lambda: self._client.commit(delete, guards=[term.guard]))
        except LockLost:
            return False
        # A concurrent call may have claimed the same request in the meantime.
        if term.served.get(job, 0) >= item.mod_revision:
            return False
        term.served[job] = item.mod_revision
        restored_at = restores.restore_time(item.mod_revision, term.revision, term.leapt_at)
        if missed := job_records.missed_request(item, restored_at):
            LOG.warning("raftkv job group %r: the requested run of %r is skipped: %s", self._name, job, missed.error)
            self.note(job, missed)
            return False
        return True

    def begin(self, job: str, scheduled: datetime, *, manual: bool = False) -> int:
        """Record in the background that a run of a published job starts. Return a run number to pass to `end`."""
        number = next(self._run_numbers)
        if (term := self._term) is not None and job in (term.plans or ()):
            runner = job_records.runner_text(candidate_value(self._owner))
            recorder = self._recorder(term, job)
            entry = JobRun("running", scheduled.astimezone(UTC), datetime.now(UTC), runner, manual=manual)
            reservation = self._keys(job).reservations + b"%d.%d" % (term.guard.token, number)
            started_at = asyncio.get_running_loop().time()
            self._runs[number] = _Run(term, job, recorder, recorder.add(entry), entry, started_at, reservation)
            recorder.save_soon()
        return number

    def end(self, run: int, outcome: Ending = "succeeded", error: BaseException | str = "") -> None:
        """Record in the background how a run has ended, even if this process no longer leads."""
        if (begun := self._runs.pop(run, None)) is None:
            return
        text = job_records.shortened(error) if isinstance(error, str) else job_records.error_text(error)
        duration_s = round(asyncio.get_running_loop().time() - begun.started_at, 3)
        entry = replace(begun.entry, outcome=outcome, error=text, duration_s=duration_s)
        if outcome == "missed":
            entry = replace(entry, started=None, duration_s=None)
        if begun.term is not self._term:
            self._late_ends.add(task := self._background.start(self._end_late(begun, entry)))
            task.add_done_callback(self._late_ends.discard)
        elif begun.term.recorders.get(begun.job) is begun.recorder:
            begun.recorder.amend(begun.position, entry)
            self._recorder(begun.term, begun.job).save_soon()

    def note(self, job: str, entry: JobRun) -> None:
        """Add the record of a finished run, such as a `missed` run, to a published job, in the background."""
        if (term := self._term) is not None and job in (term.plans or ()):
            recorder = self._recorder(term, job)
            recorder.add(entry)
            recorder.save_soon()

    def _keys(self, job: str) -> JobKeys:
        segment = to_bytes(job, "job").replace(b"%", b"%25").replace(b"/", b"%2F") or b"%"
        segment = b"%2E" + segment[1:] if segment.startswith(b".") else segment
        return JobKeys(self._folder + segment, "scheduled", grouped=True)

    async def _until_known(self, write: Callable[[], Awaitable[T]]) -> T:
        """Call the conditional write `write`. If it raises `OutcomeUnknown`, repeat it until the cluster responds."""
        try:
            return await write()
        except OutcomeUnknown:
            return await until_answered(write, self._trouble.add)
        except Unavailable as error:
            # A scheduler just tries again. An outage ends the leadership and is logged then, but a full cluster is not.
            if classify(error) is Trouble.NO_SPACE:
                self._trouble.add(error)
            raise

    async def _leave(self, *, reserve: bool) -> None:
        if self._is_campaigning:
            self._is_campaigning = False
            self._reserves = reserve
            await self._task.__aexit__()

    async def _lead(self, leadership: Leadership) -> None:
        term = _Term(leadership, leadership.guard())
        try:
            # Read and watch the group's keys again if the watch ends, because returning would give up the leadership.
            # The watch can end as the process exits, while the scheduler still needs the leadership to undo its claims
            # on jobs that it has not started.
            while True:
                async with contextlib.aclosing(follow_in_place(self._client, self._prefix)) as changes:
                    seen = await anext(changes)
                    term.states = {}
                    term.requests = {}
                    term.reservations = {}
                    term.changed = None
                    self._take_in(term, seen)
                    async for seen in changes:
                        self._take_in(term, seen)
        finally:
            self._term = None
            self._advanced.set()
            try:
                if leadership.held:
                    await asyncio.gather(self._save(term), self._reserve(term))
            finally:
                await self._close_term(term)

    @staticmethod
    async def _close_term(term: _Term) -> None:
        try:
            await term.background.stop()
            await asyncio.gather(*(each.close() for each in term.recorders.values() if each.is_writing))
        finally:
            # Other tasks wait for this event, so a second cancellation must not skip it.
            term.over.set()

    def _take_in(self, term: _Term, seen: FollowedKeys) -> None:
        if seen.revision - term.revision >= restores.LEAP_MIN:
            term.leapt_at = datetime.now(UTC)
        self._term, term.revision = term, seen.revision
        self._advanced.set()
        self.wake()
        for key in (*seen.deleted, *(item.key for item in seen.changed)):
            item = seen.items.get(key)
            kind, _, rest = key[len(self._prefix) :].decode(errors="replace").partition("/")
            if kind == "state":
                _set(term.states, rest, item)
                if term.changed is not None:
                    term.changed.add(rest)
                if item is None and rest in term.retired:
                    term.retired.remove(rest)
                    self._update_soon(term, [rest])
            elif kind == "control":
                segment, _, control = rest.partition("/")
                job = _job_of(segment)
                if control == "requested":
                    _set(term.requests, job, item)
                elif control.startswith("running/"):
                    others = term.reservations.get(job, set()) - {key}
                    _set(term.reservations, job, (others if item is None else others | {key}) or None)

    def _recorder(self, term: _Term, job: str) -> Recorder:
        """Return the job's `Recorder`, creating it if necessary, and give it the job's latest plan."""
        if job not in term.recorders:
            runner = candidate_value(self._owner)
            term.recorders[job] = Recorder(self._client, self._keys(job), term.guard, runner, turns=term.turns)
        if term.plans and job in term.plans:
            term.recorders[job].record = Record(term.guard.token, plan=term.plans[job])
        return term.recorders[job]

    def _update_soon(self, term: _Term, jobs: list[str]) -> None:
        term.outdated.update(dict.fromkeys(jobs))
        while term.outdated and term.writers < PLAN_WRITERS:
            term.writers += 1
            term.background.start(self._update_records(term))

    async def _update_records(self, term: _Term) -> None:
        try:
            while term.outdated:
                del term.outdated[job := next(iter(term.outdated))]
                if job in (term.plans or ()):
                    await self._recorder(term, job).save()
                else:
                    # If the cleanup of the job fails, the next leader tries again.
                    with contextlib.suppress(RaftkvError):
                        await self._retire_or_forget(term, job)
        finally:
            term.writers -= 1

    async def _find_earlier_jobs(self, term: _Term, *, complete: bool) -> None:
        async def search() -> set[bytes]:
            pages = self._client.pages(self._folder, keys_only=True, serializable=False)
            return {job[0] async for page in pages for item in page if (job := job_records.job_of_key(item.key))}

        # If the search for the jobs of earlier leaders fails, the next leader tries again.
        with contextlib.suppress(RaftkvError):
            segments = (name[len(self._folder) :].decode(errors="replace") for name in await until_answered(search))
            jobs = {_job_of(segment) for segment in segments if segment and "/" not in segment}
            jobs.difference_update(term.plans or ())
            term.retired = set() if complete else jobs & term.states.keys()
            self._update_soon(term, sorted(jobs))

    async def _retire_or_forget(self, term: _Term, job: str) -> None:
        keys = self._keys(job)
        if (recorder := term.recorders.pop(job, None)) is not None:
            try:
                # Wait for the recorder's pending write, which could otherwise recreate the job's keys after their
                # deletion.
                await recorder.save()
            finally:
                await recorder.close()
        item = await until_answered(lambda: self._client.get(keys.record, serializable=False))
        if item is None or (plan := job_records.plan_in(item)) is None or job in (term.plans or ()):
            return
        change = Branches((Key(keys.record).mod_revision == item.mod_revision,))
        if job in term.retired:
            record = Record(term.guard.token, plan=replace(plan, next_time=None), retired=True)
            change = replace(change, then=(Put(keys.record, job_records.encode(record)),))
        else:
            change = replace(change, then=(Delete(keys.prefix, prefix=True), Delete(keys.control, prefix=True)))
        await until_answered(lambda: self._client.commit(change, guards=[term.guard]))

    async def _save(self, term: _Term) -> None:
        """Finish the pending writes of a leadership that is ending.

        Of the jobs whose `record` keys wait to be updated, at most `BATCH` are written. The others are left to the next
        leader.
        """
        for job in itertools.islice(term.outdated, BATCH):
            if job in (term.plans or ()):
                self._recorder(term, job).save_soon()
        term.outdated.clear()
        await asyncio.gather(*(recorder.save() for recorder in term.recorders.values() if recorder.is_writing))

    async def _reserve(self, term: _Term) -> None:
        keys = [run.reservation for run in self._runs.values() if run.term is term]
        if self._is_campaigning or not self._reserves or not keys:
            return
        try:
            if self._lease is None or not self._lease.remaining():
                self._lease = await self._client.lease(self._ttl).grant()
                StrayKeySweeper(self._client, self._lease, self._is_reservation_of_a_run).start()
            for start in range(0, len(keys), BATCH):
                puts = tuple(Put(key, lease=self._lease.id) for key in keys[start : start + BATCH])
                await commit_with_retries(self._client, Branches(then=puts), [term.guard])
        except RaftkvError as error:
            LOG.warning("raftkv job group %r: its running jobs may overlap with their next runs: %s", self._name, error)

    def _is_reservation_of_a_run(self, key: bytes) -> bool:
        return any(self._client.namespace + run.reservation == key for run in self._runs.values())

    async def _end_late(self, run: _Run, entry: JobRun) -> None:
        """Record the end of a run that has outlasted its leadership, and delete the run's reservation.

        The leadership's guard no longer holds, so the run record is replaced only if it still has the value that
        `begin` has written.
        """
        await run.term.over.wait()
        encode = partial(job_records.encode, fence=run.term.guard.token)
        if (key := run.recorder.key_of(run.position)) is not None:
            amend = Branches((Key(key).value == encode(run.entry),), (Put(key, encode(entry)),))
            # A failure of this write, for example because a quota is full, must not keep the job reserved.
            with contextlib.suppress(RaftkvError):
                await until_answered(lambda: self._client.commit(amend, guards=()))
        with contextlib.suppress(RaftkvError):
            await until_answered(lambda: self._client.delete(run.reservation, guards=()))


def _job_of(segment: str) -> str:
    """Return the job name that `JobGroup._keys` has escaped as the key segment `segment`."""
    return "" if segment == "%" else unquote(segment)


def _set(mapping: dict[str, T], key: str, value: T | None) -> None:
    if value is None:
        mapping.pop(key, None)
    else:
        mapping[key] = value
