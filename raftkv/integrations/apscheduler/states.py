"""What the cluster stores for a job. docs/reference/job-keys.md describes it."""

from __future__ import annotations

import base64
import logging
import pickle
from datetime import UTC, datetime
from typing import Annotated, Any, Final, TypeAlias

import msgspec
from apscheduler.job import Job

from raftkv import (
    KeyValue,
)

LOG: Final = logging.getLogger("apscheduler.jobstores.raftkv")
REMEMBER_S: Final = 86400  # how long the state of a finished or removed job stays
UNKNOWN_OUTCOMES_MAX: Final = 3
_Time: TypeAlias = Annotated[datetime, msgspec.Meta(tz=True)]


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a job's key, as JSON."""

    job: str = ""  # the pickle, in Base64; empty once the job has finished or was removed
    schedule: str = ""  # for display; empty for a date trigger
    next: _Time | None = None  # takes the place of the pickle's `next_run_time`
    done: _Time | None = None  # no time up to this one fires again, whatever a slower process stores as `next`
    write: str = ""  # random, so that a writer whose response was lost recognizes its change
    claim: str = ""  # the same for the leader

    @classmethod
    def of(cls, item: KeyValue | None) -> State:
        try:
            return cls() if item is None else msgspec.json.decode(item.value, type=cls)
        except (ValueError, RecursionError):
            LOG.error("The key %r is damaged, and counts as a removed job", item and item.key)
            return cls()

    def load(self, scheduler: Any, alias: str) -> Any:
        job = Job.__new__(Job)
        job.__setstate__(pickle.loads(base64.b64decode(self.job)))
        job._scheduler = scheduler
        job._jobstore_alias = alias
        job.next_run_time = self.next and self.next.astimezone(getattr(job.next_run_time, "tzinfo", UTC))
        return job
