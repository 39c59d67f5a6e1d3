"""The part of the HTTP API for the dashboard's Jobs view, which lists and controls the jobs of `recipes.Jobs`.

Requests identify a job by its name in hex. Times are Unix times.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import datetime

from raftkv.client import PermissionDenied
from raftkv.dashboard.key_folders import readable_places
from raftkv.dashboard.key_routes import Fields, Handler, hex_field, offset_field
from raftkv.dashboard.keys import as_text
from raftkv.dashboard.live import LiveCluster
from raftkv.dashboard.lock_holders import Row
from raftkv.dashboard.polling import Poller
from raftkv.recipes import Job, JobRun, Jobs

JOBS_PER_PAGE = 20
STANDBY_SHOWN = 10
# The page shows at most this much of each text. The job recipe has already shortened the error messages.
TEXT_BYTES_MAX = 2000


class JobList:
    """Serves the Jobs view of all open browser pages.

    `user` is the name with which the dashboard logs in to the cluster, or "" if it does not log in.
    """

    def __init__(self, live: LiveCluster, user: str) -> None:
        self._live = live
        self._user = user
        # Keep a `Jobs` object for each recently used prefix. The object caches its search for the jobs under a prefix,
        # which is costly if the prefix has many keys.
        self._jobs_for = functools.lru_cache(16)(lambda _prefix: Jobs(live.client))
        self._poller = Poller(live)

    def writes(self) -> dict[str, Handler]:
        """Return the handlers of the POST requests that run, pause and resume a job, by URL path."""

        async def act(action: Callable[[Jobs, bytes], Awaitable[Job]], fields: Fields) -> Row:
            await action(Jobs(self._live.client), hex_field(fields, "job"))
            self._poller.refresh()
            return {}

        actions = {"run-job": Jobs.run_now, "pause-job": Jobs.pause, "resume-job": Jobs.resume}
        return {path: functools.partial(act, action) for path, action in actions.items()}

    def follow(self, query: Fields) -> AsyncGenerator[Row]:
        """Return a generator that repeatedly yields the current state of one page of the job list.

        If `query` has `attention=1`, the list has only the jobs that need attention, such as those whose last run
        failed.
        """
        prefix = hex_field(query, "prefix", default="")
        read = functools.partial(self._page, prefix, offset_field(query), only_troubled=query.get("attention") == "1")
        return self._poller.follow(read)

    async def _page(self, prefix: bytes, offset: int, *, only_troubled: bool) -> Row:
        places = None
        try:
            jobs = await self._jobs_for(prefix).list(prefix)
        except PermissionDenied:
            jobs = ()
            places = [each["id"] for each in await readable_places(self._live.client, self._user)]
        troubled = tuple(job for job in jobs if job.attention)
        listed = troubled if only_troubled else jobs
        end = offset + JOBS_PER_PAGE
        return {
            "jobs": [_job_row(job) for job in listed[offset:end]],
            "count": len(jobs),
            "troubled": len(troubled),
            "next": str(end) if end < len(listed) else "",
            # If the user may not read `prefix`, this lists the keys and prefixes that the user may read. Otherwise it
            # is None.
            "readable": places,
        }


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
        "runs": [_run_row(run) for run in (*reversed(job.history), job.running) if run],  # oldest run first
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
        # Limit the count, because an overwritten run record may hold a number that JSON cannot represent.
        "count": max(1, min(run.count, 2**53)),
    }


def _text(text: str) -> str:
    return as_text(text.encode(errors="backslashreplace"), TEXT_BYTES_MAX)


def _time(time: datetime | None) -> float | None:
    return None if time is None else time.timestamp()
