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
# The time for which the cluster keeps the state of a finished or removed job.
REMEMBER_S: Final = 86400
UNKNOWN_OUTCOMES_MAX: Final = 3
_Time: TypeAlias = Annotated[datetime, msgspec.Meta(tz=True)]


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a job's key, as JSON."""

    # The pickled job, in Base64. It is empty once the job has finished or was removed.
    job: str = ""
    # The job's trigger as text, for display. It is empty for a date trigger.
    schedule: str = ""
    # The job's next run time. It overrides `next_run_time` in the pickled job.
    next: _Time | None = None
    # The scheduled time of the last claimed run. The job never runs again for this time or an earlier one, even if a
    # slower process stores such a time in `next`.
    done: _Time | None = None
    # A random token that identifies the last write by a `JobStore`, so that a writer whose response was lost can
    # recognize its own change.
    write: str = ""
    # A random token that identifies the leader's last claim, so that the leader can recognize its own change after a
    # lost response.
    claim: str = ""
    # If a `JobStore` has rewritten the job and kept `next`, the revision at which `next` was first stored. A process
    # that adds its jobs again after a restore would otherwise hide that `next` comes from the backup.
    next_revision: int = 0

    @classmethod
    def of(cls, item: KeyValue | None) -> State:
        try:
            return cls() if item is None else msgspec.json.decode(item.value, type=cls)
        except ValueError, RecursionError:
            LOG.error("The key %r is damaged, and counts as a removed job", item and item.key)
            return cls()

    def load(self, scheduler: Any, alias: str) -> Any:
        job = Job.__new__(Job)
        job.__setstate__(pickle.loads(base64.b64decode(self.job)))
        job._scheduler = scheduler
        job._jobstore_alias = alias
        job.next_run_time = self.next and self.next.astimezone(getattr(job.next_run_time, "tzinfo", UTC))
        return job
