"""The internal names of the recipes that `raftkv.cli` may import, for `raftkv cron`. This module is not public."""

from __future__ import annotations

from raftkv.recipes.coordination.job_records import ERROR_BYTES_MAX, JobKeys
from raftkv.recipes.coordination.leader_task import BACKOFF
from raftkv.recipes.coordination.scheduled_task import Schedule, call_after_each_run, schedule_of, spare_after_loss

__all__ = [
    "BACKOFF",
    "ERROR_BYTES_MAX",
    "JobKeys",
    "Schedule",
    "call_after_each_run",
    "schedule_of",
    "spare_after_loss",
]
