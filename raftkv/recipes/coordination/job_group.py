"""`JobGroup`: what another scheduler needs to run in several processes, and to appear in `Jobs`.

The group's keys are below `<name>/.group/`:

    leader/<lease>      the election
    state/<job>         whatever the scheduler remembers about a job
    control/<job>/      the requests of `Jobs`

`job_records` describes the controls, and each job's record and history.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Literal, Self, TypeAlias, TypeVar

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
    LockLost,
    OutcomeUnknown,
    RaftkvError,
    Text,
    Unavailable,
)
from raftkv.client.keys import to_bytes
from raftkv.recipes.coordination import job_records
from raftkv.recipes.coordination.following import FollowedKeys, follow
from raftkv.recipes.coordination.job_recorder import RETRY_AFTER_OUTAGE_S, WAIT_MAX_S, Recorder, with_room
from raftkv.recipes.coordination.job_records import JobKeys, JobPlan, JobRun, Record
from raftkv.recipes.coordination.leader_task import LeaderTask, candidate_value
from raftkv.recipes.support.background import BackgroundTasks, wait_until_set
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client

T = TypeVar("T")
Ending: TypeAlias = Literal["succeeded", "failed", "interrupted", "missed"]


@dataclass(slots=True)
class _Term:
    """What a process knows during one leadership."""

    leadership: Leadership
    guard: Guard  # taken at the start, so that only the cluster refuses a write
    seen: FollowedKeys
    written_revision: int = 0  # `seen` is out of date until it has reached this
    is_published: bool = False
    recorders: dict[str, tuple[JobKeys, Recorder]] = field(default_factory=dict)
    open_runs: dict[int, tuple[str, Recorder, int, JobRun, float]] = field(default_factory=dict)
    served: dict[str, int] = field(default_factory=dict)  # the revision of each job's last request
    background: BackgroundTasks = field(default_factory=lambda: BackgroundTasks("raftkv job group"))


class JobGroup(Named):
    """The jobs of another scheduler, of which several processes run a copy. The adapters for schedulers use it.

    Inside `async with group:`, this process campaigns in the background, and again after each loss. The scheduler reads
    `states`, calls `publish`, and `claim`s each due job before it starts it. `Jobs` shows the jobs as `<name>/<job>`.

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the jobs. All keys begin with `<name>/`.
        owner: the name of this process in `Jobs`; by default `HOST:PID`.
        ttl: seconds after which another process takes over from an unresponsive leader.
    """

    def __init__(self, client: AsyncClient, name: Text, *, owner: Text = b"", ttl: Duration = 10.0) -> None:
        check_client(client, AsyncClient)
        self._name = name
        self._client = client
        self._owner = owner
        self._prefix = recipe_key_prefix(name, "group")
        self._folder = to_bytes(name, "name") + b"/"
        self._task = LeaderTask(client, self._prefix + b"leader", self._lead, value=owner, ttl=ttl, record=False)
        self._term: _Term | None = None
        self._run_numbers = itertools.count(1)
        self._woken = asyncio.Event()
        self._advanced = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._task.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._task.__aexit__()

    def key(self, job: str) -> bytes:
        """Return the key of a job's state. Any process may read it, or write it with `if_revision`."""
        return self._prefix + b"state/" + to_bytes(job, "job")

    async def states(self) -> Mapping[str, KeyValue] | None:
        """Return the states by job, or None unless this process leads. They come from a watch, and may be behind."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_MAX_S):
                while (term := self._term) and term.seen.revision < term.written_revision:
                    self._advanced.clear()
                    await self._advanced.wait()
        if (term := self._term) is None or not term.leadership.held:
            return None
        prefix, items = self.key(""), term.seen.items
        return {key[len(prefix) :].decode(errors="replace"): items[key] for key in items if key.startswith(prefix)}

    async def wait(self, seconds: float) -> None:
        """Wait at most this long for `wake`, or for a change of `states` or `requested` since the last wait."""
        await wait_until_set(self._woken, seconds)
        self._woken.clear()

    def wake(self) -> None:
        """End the current `wait`, or else the next one."""
        self._woken.set()

    async def claim(self, job: str, revision: int, state: Text | None, *, ttl: Duration | None = None) -> bool:
        """Replace a job's state if its `mod_revision` is `revision` and this process leads. Return whether it did.

        At most one call for a revision returns True. If a response is lost, this waits until the cluster can tell.

        Args:
            revision: 0 for a job without a state.
            state: must differ from what any other call writes, because it identifies this one. None deletes the state.
            ttl: delete the new state after this many seconds.
        Raises:
            Unavailable: nothing was written.
        """
        if (term := self._term) is None:
            return False
        key, guards = self.key(job), [term.guard]

        async def write() -> int:
            if state is None:
                return (await self._client.delete(key, if_revision=revision, guards=guards)).revision
            return (await self._client.put(key, state, ttl=ttl, if_revision=revision, guards=guards)).revision

        try:
            term.written_revision = await with_room(self._client, self._keys(job), lambda: _until_known(write))
        except (ConditionFailed, LockLost):
            # No copy of the write can succeed from now on, but an earlier one may have.
            item = await _until_answered(lambda: self._client.get(key, serializable=False))
            term.written_revision = item.mod_revision if item else 0
            return item is not None and state is not None and item.value == to_bytes(state, "state")
        return True

    def publish(self, plans: Mapping[str, JobPlan]) -> None:
        """Tell `Jobs` about all jobs of the group, in the background. Other jobs lose their histories and controls."""
        if (term := self._term) is None:
            return
        for job, plan in plans.items():
            if job not in term.recorders:
                keys = self._keys(job)
                term.recorders[job] = keys, Recorder(self._client, keys, term.guard, candidate_value(self._owner))
            if (recorder := term.recorders[job][1]).record.plan != plan:
                recorder.record = Record(term.guard.token, plan=plan)
                recorder.save_soon()
        for job in term.recorders.keys() - plans.keys():
            term.background.start(self._forget(term, *term.recorders.pop(job)))
        if not term.is_published:
            term.is_published = True
            term.background.start(self._forget_earlier_jobs(term))

    async def is_paused(self, job: str) -> bool:
        """Ask the cluster whether `Jobs.pause` applies. The scheduler then claims the job's times and skips them."""
        return await self._client.get(self._keys(job).paused, serializable=False) is not None

    def requested(self) -> tuple[str, ...]:
        """Return the published jobs for which `Jobs.run_now` has requested a run."""
        if (term := self._term) is None:
            return ()
        requests = ((job, term.seen.items.get(keys.requested)) for job, (keys, _) in term.recorders.items())
        return tuple(job for job, item in requests if item and item.mod_revision != term.served.get(job))

    async def claim_request(self, job: str) -> bool:
        """Take a job's request away, and return whether this process must serve it.

        Raises:
            Unavailable: the request is still there.
        """
        term = self._term
        item = term.seen.items.get(self._keys(job).requested) if term else None
        if term is None or item is None or item.mod_revision == term.served.get(job):
            return False
        # Only the leader deletes a request, so it does not matter which copy of the transaction has done it.
        delete = Branches((Key(item.key).mod_revision == item.mod_revision,), (Delete(item.key),))
        try:
            await _until_known(lambda: self._client.commit(delete, guards=[term.guard]))
        except LockLost:
            return False
        if term.served.get(job, 0) >= item.mod_revision:  # a concurrent call has claimed it
            return False
        term.served[job] = item.mod_revision
        return True

    def begin(self, job: str, scheduled: datetime, *, manual: bool = False) -> int:
        """Record in the background that a run of a published job starts. Return a number for `end`."""
        number = next(self._run_numbers)
        if (term := self._term) is not None and job in term.recorders:
            runner, recorder = job_records.runner_text(candidate_value(self._owner)), term.recorders[job][1]
            run = JobRun("running", scheduled.astimezone(UTC), datetime.now(UTC), runner, manual=manual)
            term.open_runs[number] = job, recorder, recorder.add(run), run, asyncio.get_running_loop().time()
            recorder.save_soon()
        return number

    def end(self, run: int, outcome: Ending = "succeeded", error: BaseException | str = "") -> None:
        """Record in the background how a run has ended. A run that outlasts its leadership stays `interrupted`."""
        if (term := self._term) is None or run not in term.open_runs:
            return
        job, recorder, position, entry, started_at = term.open_runs.pop(run)
        if job not in term.recorders or term.recorders[job][1] is not recorder:
            return
        text = job_records.shortened(error) if isinstance(error, str) else job_records.error_text(error)
        entry = replace(entry, duration_s=round(asyncio.get_running_loop().time() - started_at, 3))
        if outcome == "missed":
            entry = replace(entry, started=None, duration_s=None)
        recorder.amend(position, replace(entry, outcome=outcome, error=text))
        recorder.save_soon()

    def _keys(self, job: str) -> JobKeys:
        segment = to_bytes(job, "job").replace(b"%", b"%25").replace(b"/", b"%2F") or b"%"
        segment = b"%2E" + segment[1:] if segment.startswith(b".") else segment
        return JobKeys(self._folder + segment, "scheduled", grouped=True)

    async def _lead(self, leadership: Leadership) -> None:
        term = None
        try:
            async with contextlib.aclosing(follow(self._client, self._prefix)) as changes:
                async for seen in changes:
                    self._term = term = term or _Term(leadership, leadership.guard(), seen)
                    term.seen = seen
                    self._advanced.set()
                    self.wake()
        finally:
            self._term = None
            self._advanced.set()
            if term is not None:
                recorders = [recorder for _, recorder in term.recorders.values()]
                try:
                    if leadership.held:
                        await asyncio.gather(*(recorder.save() for recorder in recorders))
                finally:
                    await asyncio.gather(term.background.stop(), *(recorder.close() for recorder in recorders))

    async def _forget_earlier_jobs(self, term: _Term) -> None:
        async def search() -> set[bytes]:
            pages = self._client.pages(self._folder, keys_only=True, serializable=False)
            return {job[0] async for page in pages for item in page if (job := job_records.job_of_key(item.key))}

        with contextlib.suppress(RaftkvError):  # the next leader tries again
            for name in await _until_answered(search) - {keys.name for keys, _ in term.recorders.values()}:
                if name.startswith(self._folder) and b"/" not in name[len(self._folder) :]:
                    await self._forget(term, JobKeys(name, "scheduled", grouped=True))

    async def _forget(self, term: _Term, keys: JobKeys, recorder: Recorder | None = None) -> None:
        if recorder is not None:
            await recorder.save()  # a write that is still on its way would bring the job back
            await recorder.close()
        with contextlib.suppress(RaftkvError):
            item = await _until_answered(lambda: self._client.get(keys.record, serializable=False))
            is_back = any(keys.name == other.name for other, _ in term.recorders.values())
            if item is not None and job_records.plan_in(item) and not is_back:
                deletes = Delete(keys.prefix, prefix=True), Delete(keys.control, prefix=True)
                forget = Branches((Key(keys.record).mod_revision == item.mod_revision,), deletes)
                await _until_answered(lambda: self._client.commit(forget, guards=[term.guard]))


async def _until_answered(call: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await call()
        except (Unavailable, OutcomeUnknown):
            await asyncio.sleep(RETRY_AFTER_OUTAGE_S)


async def _until_known(write: Callable[[], Awaitable[T]]) -> T:
    """Call a conditional write, and repeat it only if it may have been executed."""
    try:
        return await write()
    except OutcomeUnknown:
        return await _until_answered(write)
