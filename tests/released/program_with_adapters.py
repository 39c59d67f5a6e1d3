"""A user's program with jobs and adapters, run with the SDK of a release: `program_with_adapters.py ENDPOINT`.

test_stored_data.py starts the same parts again with today's SDK.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any
from unittest import mock

from apscheduler.schedulers.background import BackgroundScheduler
from celery import Celery

import raftkv
from raftkv.integrations import etcd3
from raftkv.integrations.apscheduler import JobStore
from raftkv.integrations.asgi import IdempotencyMiddleware
from raftkv.integrations.celery import Scheduler
from raftkv.recipes import blocking as recipes

TTL_S = 60
LONG_AGO, FAR_AHEAD = datetime(2020, 1, 1, tzinfo=UTC), datetime(2200, 1, 1, tzinfo=UTC)


def until(condition: Callable[[], Any]) -> Any:
    """The kit of the tests is not on a release's path."""
    deadline = time.monotonic() + 60
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {condition}"
        time.sleep(0.02)
    return result


def wait_for_runs(client: raftkv.Client, name: str, count: int, step: Callable[[], object] = lambda: None) -> Any:
    """Return a job's history once it has that many runs that have ended by themselves."""

    def runs() -> list[recipes.JobRun]:
        step()
        job = recipes.Jobs(client).get(name)
        ended = [run for run in (job.history if job else ()) if run.outcome in ("succeeded", "failed")]
        return ended if len(ended) >= count else []

    return until(runs)


def describe(client: raftkv.Client, name: str) -> dict[str, Any]:
    job = recipes.Jobs(client).get(name)
    history = [
        [run.outcome, str(run.scheduled), str(run.started), run.runner, run.duration_s, run.error, run.manual]
        for run in job.history
    ]
    return {"kind": job.kind, "schedule": job.schedule, "paused": job.paused, "fault": job.fault, "history": history}


def store_jobs(client: raftkv.Client) -> dict[str, Any]:
    jobs, errors = recipes.Jobs(client), ["", "no paper"]

    def report(_: object) -> None:
        if error := errors.pop(0):
            raise recipes.JobFailed(error)

    with recipes.ScheduledTask(client, "report", report, every=10**9, ttl=TTL_S):
        until(lambda: (job := jobs.get("report")) and job.schedule)
        for count in (1, 2):
            jobs.run_now("report")
            wait_for_runs(client, "report", count)
        jobs.pause("report")

    def lead(_: object) -> None:
        raise recipes.JobFailed("no disk")

    with contextlib.suppress(recipes.JobFailed), recipes.LeaderTask(client, "indexer", lead, ttl=TTL_S):
        wait_for_runs(client, "indexer", 1)
    return {name: describe(client, name) for name in ("report", "indexer")}


def run_ticks(client: raftkv.Client, times: list[datetime]) -> None:
    """Run a scheduled task until its history has a run of this process."""
    with recipes.ScheduledTask(client, "ticks", lambda run: times.append(run.time), every=1, ttl=TTL_S):
        until(lambda: times and times[0] in [run.scheduled for run in wait_for_runs(client, "ticks", 1)])


@contextlib.contextmanager
def leading_group(client: raftkv.Client) -> Iterator[recipes.JobGroup]:
    with recipes.JobGroup(client, "group", ttl=TTL_S) as group:
        until(lambda: group.states() is not None)
        group.publish({"a/b": recipes.JobPlan("at noon", FAR_AHEAD)})
        yield group


def store_group(client: raftkv.Client) -> None:
    with leading_group(client) as group:
        assert group.claim("a/b", 0, "old")
        group.end(group.begin("a/b", LONG_AGO), "failed", "old")
        wait_for_runs(client, "group/a%2Fb", 1)
        recipes.Jobs(client).pause("group/a%2Fb")
        recipes.Jobs(client).run_now("group/a%2Fb")


@contextlib.contextmanager
def beat(client: raftkv.Client) -> Iterator[Scheduler]:
    """Celery beat, once it leads."""
    app = Celery("app", broker="memory://", set_as_current=False)
    entry = {"task": "work", "schedule": 3600}
    app.conf.update(beat_schedule={"hourly": entry}, raftkv_name="beat", raftkv_ttl=TTL_S, result_expires=None)
    with mock.patch.dict(os.environ, RAFTKV_ENDPOINTS=",".join(client.endpoints)):
        scheduler = Scheduler(app, max_interval=0.05)
    with contextlib.closing(scheduler):
        until(lambda: [scheduler.tick()] and (job := recipes.Jobs(client).get("beat/hourly")) and job.runner)
        yield scheduler


def last_run(scheduler: Scheduler) -> list[Any]:
    entry = scheduler.schedule["hourly"]
    return [entry.last_run_at.timestamp(), entry.total_run_count]


def store_beat(client: raftkv.Client) -> list[Any]:
    with beat(client) as scheduler:
        until(lambda: [scheduler.tick()] and recipes.Jobs(client).get("beat/hourly").next_time)
        recipes.Jobs(client).run_now("beat/hourly")
        wait_for_runs(client, "beat/hourly", 1, scheduler.tick)
        return last_run(scheduler)


@contextlib.contextmanager
def apscheduler(client: raftkv.Client) -> Iterator[BackgroundScheduler]:
    scheduler = BackgroundScheduler(jobstores={"default": JobStore("aps", client=client, ttl=TTL_S)}, timezone=UTC)
    scheduler.start()
    try:
        yield scheduler
    finally:
        scheduler.shutdown()


def jobs_of(scheduler: BackgroundScheduler) -> list[list[Any]]:
    return [
        [job.id, job.func_ref, list(job.args), str(job.trigger), str(job.next_run_time)] for job in scheduler.get_jobs()
    ]


def store_apscheduler(client: raftkv.Client) -> list[list[Any]]:
    with apscheduler(client) as scheduler:
        add = {"func": "builtins:int", "args": ["ff", 16], "misfire_grace_time": None}
        scheduler.add_job(id="hourly", trigger="interval", hours=1, **add)
        scheduler.add_job(id="one-off", trigger="date", run_date=FAR_AHEAD, **add)
        scheduler.add_job(id="paused", trigger="cron", hour=3, next_run_time=None, **add)
        scheduler.add_job(id="removed", trigger="interval", hours=1, **add).remove()
        until(lambda: recipes.Jobs(client).get("aps/hourly"))
        recipes.Jobs(client).run_now("aps/hourly")
        wait_for_runs(client, "aps/hourly", 1)
        return jobs_of(scheduler)


@contextlib.asynccontextmanager
async def shop(endpoints: Sequence[str], version: str) -> AsyncIterator[Callable[..., Any]]:
    """A function that sends a request through the middleware, and returns the status, the headers and the body."""

    async def app(scope: Any, receive: Any, send: Any) -> None:
        body = b"x" * 2000 if scope["path"] == "/large" else version.encode() + b" \xff"
        await send({"type": "http.response.start", "status": 201, "headers": [(b"x-version", version.encode())]})
        await send({"type": "http.response.body", "body": body})

    async def post(key: str, user: str | None = None, path: str = "/orders", body: bytes = b"an order") -> list[Any]:
        headers = [(b"idempotency-key", f'"{key}"'.encode()), (b"authorization", b"Bearer token")]
        scope = {"type": "http", "method": "POST", "path": path, "query_string": b"a=1", "headers": headers}
        received, sent = asyncio.Queue(), asyncio.Queue()
        received.put_nowait({"type": "http.request", "body": body})
        await middleware(scope | {"user": user}, received.get, sent.put)
        start, rest = sent.get_nowait(), sent.get_nowait()
        shown = {name.decode(): value.decode() for name, value in start["headers"] if name != b"content-length"}
        return [start["status"], shown, rest["body"]]

    async with raftkv.AsyncClient(endpoints, timeout=60) as client:
        middleware = IdempotencyMiddleware(
            app, client, user=lambda scope: scope["user"], ttl=TTL_S, response_bytes_max=1000
        )
        yield post


async def store_responses(endpoint: str) -> None:
    async with shop([endpoint], "old") as post:
        answers = [await post("anonymous"), await post("of ada", user="ada"), await post("large", path="/large")]
        assert [answer[0] for answer in answers] == [201] * 3, answers


def main(endpoint: str) -> None:
    client, ticks = raftkv.Client(endpoint, timeout=60), []
    seen = {"jobs": store_jobs(client), "beat": store_beat(client), "apscheduler": store_apscheduler(client)}
    run_ticks(client, ticks)
    store_group(client)
    asyncio.run(store_responses(endpoint))
    lock = etcd3.client(*endpoint.split(":")).lock("held", ttl=3600)
    assert lock.acquire()
    print(json.dumps(seen | {"ticks": [each.isoformat() for each in ticks], "lock": lock.uuid.hex()}), flush=True)
    os._exit(0)  # die while holding the lock


if __name__ == "__main__":
    main(*sys.argv[1:])
