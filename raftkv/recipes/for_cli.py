"""The internal names of the recipes that the command line and the dashboard use. This module is not public."""

from __future__ import annotations

from raftkv.recipes.coordination.job_records import ERROR_BYTES_MAX, JobKeys
from raftkv.recipes.coordination.leader_task import BACKOFF
from raftkv.recipes.coordination.queue_keys import QueueKey, is_delay, parse_queue_key
from raftkv.recipes.coordination.queue_listing import in_batches
from raftkv.recipes.coordination.queue_search import FoundQueue, find_queues
from raftkv.recipes.coordination.scheduled_task import Schedule, call_after_each_run, schedule_of, spare_after_loss

__all__ = [
    "BACKOFF",
    "ERROR_BYTES_MAX",
    "FoundQueue",
    "JobKeys",
    "QueueKey",
    "Schedule",
    "call_after_each_run",
    "find_queues",
    "in_batches",
    "is_delay",
    "parse_queue_key",
    "schedule_of",
    "spare_after_loss",
]
