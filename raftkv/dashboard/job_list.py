"""The Jobs view's part of the HTTP API: `recipes.Jobs` as rows. Names are in hex, and times are Unix times."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import datetime

from raftkv.client import PermissionDenied
from raftkv.dashboard.key_folders import readable_places
from raftkv.dashboard.key_routes import Fields, Handler, hex_field
from raftkv.dashboard.keys import as_text
from raftkv.dashboard.live import LiveCluster, wait_at_most
from raftkv.dashboard.lock_holders import Row
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.recipes import Job, JobRun, Jobs

JOBS_PER_PAGE = 20
STANDBY_SHOWN = 10
TEXT_BYTES_MAX = 2000  # the recipe has already shortened errors
PAUSE_MIN_S = 1.0
PAUSE_FACTOR = 20
"""The pause between two reads of the jobs is this many times as long as a read takes."""


class JobList:
    """Serves the Jobs view of all open pages. `user` is the name with which `live` logs in, if any."""

    def __init__(self, live: LiveCluster, user: str) -> None:
        self._live = live
        self._user = user
        # A `Jobs` object reuses its search of one prefix, which is costly among many keys.
        self._jobs_for = functools.lru_cache(16)(lambda _prefix: Jobs(live.client))
        self._page_events: set[asyncio.Event] = set()  # set after an action, so that its effect shows at once

    def writes(self) -> dict[str, Handler]:
        """Return the handlers of POST requests by path."""

        async def act(action: Callable[[Jobs, bytes], Awaitable[Job]], fields: Fields) -> Row:
            await action(Jobs(self._live.client), hex_field(fields, "job"))
            for acted in self._page_events:
                acted.set()
            return {}

        actions = {"run-job": Jobs.run_now, "pause-job": Jobs.pause, "resume-job": Jobs.resume}
        return {path: functools.partial(act, action) for path, action in actions.items()}

    def follow(self, query: Fields) -> AsyncGenerator[Row, None]:
        """Return the successive states of a page. With `attention=1`, it has only the jobs that need attention."""
        cursor = query.get("cursor") or "0"
        if not (cursor.isdecimal() and len(cursor) <= 9):
            raise ValueError(f"cursor: {cursor!r} is not the `next` value of a page")
        prefix = hex_field(query, "prefix", default="")
        return self._pages(prefix, int(cursor), only_troubled=query.get("attention") == "1")

    async def _pages(self, prefix: bytes, offset: int, *, only_troubled: bool) -> AsyncGenerator[Row, None]:
        took_s = 0.0
        self._page_events.add(acted := asyncio.Event())
        self._live.open_list_count += 1
        try:
            while True:
                acted.clear()
                started = dashboard_time()
                places = None
                try:
                    jobs = await self._jobs_for(prefix).list(prefix)
                except PermissionDenied:
                    jobs = ()
                    places = [each["id"] for each in await readable_places(self._live.client, self._user)]
                previous_s, took_s = took_s, dashboard_time() - started
                troubled = tuple(job for job in jobs if job.attention)
                listed = troubled if only_troubled else jobs
                end = offset + JOBS_PER_PAGE
                yield {
                    "jobs": [_job_row(job) for job in listed[offset:end]],
                    "count": len(jobs),
                    "troubled": len(troubled),
                    "next": str(end) if end < len(listed) else "",
                    "readable": places,  # None unless the user may not read the prefix
                }
                # A single slow read, such as a search or one during a failover, must not freeze the page.
                await wait_at_most(acted, max(PAUSE_MIN_S, PAUSE_FACTOR * min(previous_s, took_s)))
        finally:
            self._live.open_list_count -= 1
            self._page_events.remove(acted)


def _job_row(job: Job) -> Row:
    return {
        "id": job.name.hex(),
        "name": as_text(job.name),
        "kind": job.kind,
        "at": job.as_of.timestamp(),
        "schedule": _text(job.schedule),
        "runner": None if job.runner is None else _text(job.runner),
        "standby": [_text(name) for name in job.standby[:STANDBY_SHOWN]],
        "standbyCount": len(job.standby),
        "nextTime": _time(job.next_time),
        "paused": job.paused,
        "requested": job.requested,
        "attention": _text(job.attention or ""),
        "runs": [_run_row(run) for run in (*reversed(job.history), job.running) if run],  # the oldest first
    }


def _run_row(run: JobRun) -> Row:
    return {
        "outcome": run.outcome,
        "scheduled": _time(run.scheduled),
        "started": _time(run.started),
        "runner": _text(run.runner),
        "seconds": run.duration_s,
        "error": _text(run.error),
        "manual": run.manual,
        "count": max(1, min(run.count, 2**53)),  # an overwritten record may hold a number that JSON cannot carry
    }


def _text(text: str) -> str:
    return as_text(text.encode(errors="backslashreplace"), TEXT_BYTES_MAX)


def _time(time: datetime | None) -> float | None:
    return None if time is None else time.timestamp()
