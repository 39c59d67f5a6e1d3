"""`Jobs`: shows and controls the `ScheduledTask`s and `LeaderTask`s of a cluster, from any process."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from functools import partial
from typing import Final

from raftkv.client import (
    AsyncClient,
    Branches,
    ConditionFailed,
    ConfigError,
    Delete,
    Get,
    Key,
    Op,
    Put,
    RangeResult,
    Text,
)
from raftkv.client.for_recipes import lock_queue, to_bytes
from raftkv.common.lock_keys import contender_ranges
from raftkv.recipes.coordination.job_recorder import with_room
from raftkv.recipes.coordination.job_records import (
    INFIXES,
    Job,
    JobKeys,
    JobPlan,
    Kind,
    grouped_job_from,
    job_from,
    job_of_key,
    plan_in,
)
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.transactions import Repeater, commit_with_retries, overwrite

SEARCH_PAGE: Final = 2000
SEARCH_REUSE_S: Final = 60.0
READS_AT_ONCE: Final = 16


class Jobs:
    """Shows and controls the jobs that any process runs with `ScheduledTask`, `LeaderTask` or `JobGroup`.

    It reports each job's schedule, runner and recent runs. It can also pause, resume, trigger or remove a job.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Jobs`.

    ```python
    for job in await Jobs(client).list():
        print(job.name_text, job.schedule, job.runner, job.next_time)
    ```

    Args:
        client: a raftkv or etcd client, with the same namespace as the jobs' clients.

    The methods that change a job return the updated job. They can raise ConditionFailed with these codes:

    - NO_SUCH_JOB: the job does not exist.
    - NOT_SCHEDULED: the method applies only to scheduled jobs.
    - OTHER_SCHEDULER: only the scheduler behind the job's `JobGroup` can make this change.

    If a scheduled job and a leader-only job have the same name, the name refers to the scheduled job.
    """

    def __init__(self, client: AsyncClient) -> None:
        check_client(client, AsyncClient)
        self._client = client
        # The cached result of `_find`: the prefix, the event loop's time until which the result is valid, and the jobs.
        self._search: tuple[Text, float, set[tuple[bytes, Kind]]] | None = None

    async def list(self, prefix: Text = "") -> tuple[Job, ...]:
        """Return the jobs whose names begin with `prefix`, sorted by name.

        There is no index of jobs, because a job must work without access to keys outside its own prefix. This method
        therefore reads the names of all keys that begin with `prefix`. If there are more than 2000 such keys, this
        object reuses the result of that search for a minute, so a new job may appear up to a minute late.
        """
        found = sorted(await self._find(prefix))
        jobs: list[Job | None] = []
        for start in range(0, len(found), READS_AT_ONCE):
            jobs += await asyncio.gather(*(self._read(*each) for each in found[start : start + READS_AT_ONCE]))
        return tuple(job for job in jobs if job is not None)

    async def get(self, name: Text) -> Job | None:
        """Return the job with this name, or None if it does not exist."""
        for kind in INFIXES:
            if job := await self._read(to_bytes(name, "name"), kind):
                return job
        return None

    async def run_now(self, name: Text) -> Job:
        """Ask the process that leads the job for one extra run, even if the job is paused.

        This method does not wait for the run. The extra run starts after any run in progress has ended. Several
        requests that are pending at the same time cause only one run.

        Raises:
            ConditionFailed: no process is left to run the job (code NO_RUNNER).
        """
        job, keys = await self._scheduled(name)
        if job.runner is None:
            raise ConditionFailed(f"no process is left to run the job {job.name_text!r}", code="NO_RUNNER")
        await with_room(
            self._client, keys, lambda: self._client.put(keys.requested, datetime.now(UTC).isoformat(), guards=())
        )
        return await self._existing(name)

    async def pause(self, name: Text) -> Job:
        """Skip the job's scheduled times until `resume`, without recording them. A run in progress continues."""
        _, keys = await self._scheduled(name)
        put = Branches((Key(keys.paused).version == 0,), (Put(keys.paused, datetime.now(UTC).isoformat()),))
        repeater = Repeater(self._client, keys.paused)
        await with_room(self._client, keys, lambda: commit_with_retries(self._client, put, repeater=repeater))
        return await self._existing(name)

    async def resume(self, name: Text) -> Job:
        """Resume a paused job, so that it runs again from its next scheduled time.

        While a job is paused, its leader marks each scheduled time as skipped. If no process was available to mark the
        times, the job catches up with one run for the latest time, as it does after an outage.
        """
        job, keys = await self._scheduled(name)
        if (plan := await self._plan(job)) and plan.paused:
            text = f"the job {job.name_text!r} was paused through its own scheduler; resume it there"
            raise ConditionFailed(text, code="OTHER_SCHEDULER")
        await self._delete(Key(keys.paused), Delete(keys.paused))
        return await self._existing(name)

    async def remove(self, name: Text) -> None:
        """Delete the stored keys of a job that is no longer in use.

        If a process starts the job again, it begins as a new job.

        Raises:
            ConditionFailed: a process still runs the job or stands by (code JOB_IN_USE).
        """
        job = await self._existing(name)
        keys = JobKeys(job.name, job.kind, grouped=await self._plan(job) is not None)
        # Delete a scheduled job only while its election is empty. Without the key `done`, a process that has joined
        # meanwhile could repeat a scheduled time.
        unused = (Key(keys.election + b"/", prefix=True).version == 0,) if job.kind == "scheduled" else ()
        # A retired job can be deleted although its election is not empty, because its `JobGroup` keeps running and
        # keeps the job's state.
        unused = () if job.retired else unused
        delete = Branches(unused, (Delete(keys.prefix, prefix=True), Delete(keys.control, prefix=True)))
        if job.runner is not None or not await self._delete(Key(keys.prefix, prefix=True), delete):
            raise ConditionFailed(f"the job {job.name_text!r} still has a process; stop it first", code="JOB_IN_USE")

    async def _delete(self, keys: Key, delete: Op) -> bool:
        result = await overwrite(self._client, [keys], [delete], partial(commit_with_retries, self._client))
        return bool(result.results[0])

    async def _find(self, prefix: Text) -> set[tuple[bytes, Kind]]:
        clock = asyncio.get_running_loop().time
        if self._search is not None and self._search[0] == prefix and clock() < self._search[1]:
            return self._search[2]
        found: set[tuple[bytes, Kind]] = set()
        pages = 0
        async for page in self._client.pages(prefix, page_size=SEARCH_PAGE, keys_only=True, serializable=False):
            found.update(filter(None, (job_of_key(item.key) for item in page)))
            pages += 1
        self._search = (prefix, clock() + SEARCH_REUSE_S, found) if pages > 1 else None
        return found

    async def _read(self, name: bytes, kind: Kind, *, grouped: bool = False) -> Job | None:
        try:
            keys = JobKeys(name, kind, grouped=grouped)
        except ConfigError:
            # No job of this kind can have this name.
            return None
        queue = keys.election + b"/"
        reads = Get(keys.prefix, prefix=True), *(Get(start, end) for start, end in contender_ranges(queue))
        if kind == "leader" and await self._client.get(keys.record, serializable=False) is None:
            return None
        result = await self._client.commit(Branches(then=(Get(keys.control, prefix=True), *reads)), guards=())
        controls, own, *queued = (read.items for read in result.results if isinstance(read, RangeResult))
        candidates = await lock_queue(self._client, queue, (item for items in queued for item in items))
        plan = plan_in(next((item for item in own if item.key == keys.record), None)) if kind == "scheduled" else None
        if plan is None:
            return job_from(keys, own, candidates, datetime.now(UTC))
        # The job belongs to a `JobGroup`, so read it again with the group's election and control keys.
        if not grouped:
            return await self._read(name, kind, grouped=True)
        return grouped_job_from(keys, plan, (*own, *controls), candidates, datetime.now(UTC))

    async def _plan(self, job: Job) -> JobPlan | None:
        return plan_in(await self._client.get(JobKeys(job.name, job.kind).record, serializable=False))

    async def _existing(self, name: Text) -> Job:
        if (job := await self.get(name)) is None:
            text = to_bytes(name, "name").decode(errors="backslashreplace")
            raise ConditionFailed(f"there is no job {text!r}", code="NO_SUCH_JOB")
        return job

    async def _scheduled(self, name: Text) -> tuple[Job, JobKeys]:
        job = await self._existing(name)
        if job.kind != "scheduled":
            text = f"the job {job.name_text!r} has no schedule: it runs whenever one of its processes leads"
            raise ConditionFailed(text, code="NOT_SCHEDULED")
        plan = await self._plan(job)
        if plan and not plan.controllable:
            text = f"the job {job.name_text!r} can be paused, resumed or run only through its own scheduler"
            raise ConditionFailed(text, code="OTHER_SCHEDULER")
        return job, JobKeys(job.name, job.kind, grouped=plan is not None)
