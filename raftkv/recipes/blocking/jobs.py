"""The blocking `Jobs` and `JobGroup`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Self

from raftkv.client import Client, Duration, KeyValue, Text
from raftkv.client.blocking.coordination import as_coroutine
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes.coordination import job_group, jobs
from raftkv.recipes.coordination.job_records import Job, JobPlan, JobRun
from raftkv.recipes.support.sync_async_checks import check_client


class Jobs(Wrapper, twin=jobs.Jobs):
    """See `raftkv.recipes.Jobs`."""

    def __init__(self, client: Client) -> None:
        check_client(client, Client)
        self._wrapped = jobs.Jobs(client.async_client)
        self._loop_thread = client.loop_thread

    def list(self, prefix: Text = "") -> tuple[Job, ...]:
        """See `raftkv.recipes.Jobs.list`."""
        return self._loop_thread.run(self._wrapped.list(prefix))

    def get(self, name: Text) -> Job | None:
        """See `raftkv.recipes.Jobs.get`."""
        return self._loop_thread.run(self._wrapped.get(name))

    def run_now(self, name: Text) -> Job:
        """See `raftkv.recipes.Jobs.run_now`."""
        return self._loop_thread.run(self._wrapped.run_now(name))

    def pause(self, name: Text) -> Job:
        """See `raftkv.recipes.Jobs.pause`."""
        return self._loop_thread.run(self._wrapped.pause(name))

    def resume(self, name: Text) -> Job:
        """See `raftkv.recipes.Jobs.resume`."""
        return self._loop_thread.run(self._wrapped.resume(name))

    def remove(self, name: Text) -> None:
        """See `raftkv.recipes.Jobs.remove`."""
        self._loop_thread.run(self._wrapped.remove(name))


class JobGroup(Wrapper, twin=job_group.JobGroup):
    """See `raftkv.recipes.JobGroup`."""

    def __init__(self, client: Client, name: Text, *, owner: Text = b"", ttl: Duration = 10.0) -> None:
        check_client(client, Client)
        self._wrapped = job_group.JobGroup(client.async_client, name, owner=owner, ttl=ttl)
        self._loop_thread = client.loop_thread

    def __enter__(self) -> Self:
        self._loop_thread.run(self._wrapped.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self._loop_thread.run(self._wrapped.__aexit__())

    def resign(self, reason: str) -> None:
        """See `raftkv.recipes.JobGroup.resign`."""
        self._loop_thread.run(self._wrapped.resign(reason))

    def campaign(self) -> None:
        """See `raftkv.recipes.JobGroup.campaign`."""
        self._loop_thread.run(self._wrapped.campaign())

    def reserved(self, job: str) -> int:
        """See `raftkv.recipes.JobGroup.reserved`."""
        return self._wrapped.reserved(job)

    def key(self, job: str) -> bytes:
        """See `raftkv.recipes.JobGroup.key`."""
        return self._wrapped.key(job)

    def states(self) -> Mapping[str, KeyValue] | None:
        """See `raftkv.recipes.JobGroup.states`."""
        return self._loop_thread.run(self._wrapped.states())

    def changed_states(self) -> Mapping[str, KeyValue | None] | None:
        """See `raftkv.recipes.JobGroup.changed_states`."""
        return self._loop_thread.run(self._wrapped.changed_states())

    def wait(self, seconds: float) -> None:
        """See `raftkv.recipes.JobGroup.wait`."""
        self._loop_thread.run(self._wrapped.wait(seconds))

    def wake(self) -> None:
        """See `raftkv.recipes.JobGroup.wake`."""
        self._loop_thread.run(as_coroutine(self._wrapped.wake))

    def claim(self, job: str, revision: int, state: Text | None, *, ttl: Duration | None = None) -> bool:
        """See `raftkv.recipes.JobGroup.claim`."""
        return self._loop_thread.run(self._wrapped.claim(job, revision, state, ttl=ttl))

    def publish(self, plans: Mapping[str, JobPlan], *, complete: bool = False) -> None:
        """See `raftkv.recipes.JobGroup.publish`."""
        self._loop_thread.run(as_coroutine(lambda: self._wrapped.publish(plans, complete=complete)))

    def is_paused(self, job: str) -> bool:
        """See `raftkv.recipes.JobGroup.is_paused`."""
        return self._loop_thread.run(self._wrapped.is_paused(job))

    def requested(self) -> tuple[str, ...]:
        """See `raftkv.recipes.JobGroup.requested`."""
        return self._loop_thread.run(as_coroutine(self._wrapped.requested))

    def request(self, job: str) -> None:
        """See `raftkv.recipes.JobGroup.request`."""
        self._loop_thread.run(self._wrapped.request(job))

    def claim_request(self, job: str) -> bool:
        """See `raftkv.recipes.JobGroup.claim_request`."""
        return self._loop_thread.run(self._wrapped.claim_request(job))

    def begin(self, job: str, scheduled: datetime, *, manual: bool = False) -> int:
        """See `raftkv.recipes.JobGroup.begin`."""
        return self._loop_thread.run(as_coroutine(lambda: self._wrapped.begin(job, scheduled, manual=manual)))

    def end(self, run: int, outcome: job_group.Ending = "succeeded", error: BaseException | str = "") -> None:
        """See `raftkv.recipes.JobGroup.end`."""
        self._loop_thread.run(as_coroutine(lambda: self._wrapped.end(run, outcome, error)))

    def note(self, job: str, entry: JobRun) -> None:
        """See `raftkv.recipes.JobGroup.note`."""
        self._loop_thread.run(as_coroutine(lambda: self._wrapped.note(job, entry)))
