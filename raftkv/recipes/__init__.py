"""Distributed semaphores, queues and other coordination recipes. They work with raftkv and with etcd.

The recipes here are for asyncio and take a `raftkv.AsyncClient`. The recipes in `raftkv.recipes.blocking` are for
threads and take a `raftkv.Client`. docs/build/recipes.md lists the recipes by use case.

Recipes reach the cluster only through the client's public calls. Inside the process, they share some of the SDK's
internals: the base class of locks, the blocking client's event loop, deadlines, retry rules, shared leases and argument
checks. An import contract in .importlinter lists those modules.
"""

from __future__ import annotations

import sys

from raftkv.recipes.caches.base_cache import CacheOptions, CacheStats
from raftkv.recipes.caches.cache import Cache
from raftkv.recipes.caches.key_cache import KeyCache
from raftkv.recipes.coordination.barrier import Barrier
from raftkv.recipes.coordination.bulkhead import Bulkhead
from raftkv.recipes.coordination.counter import Counter
from raftkv.recipes.coordination.double_barrier import DoubleBarrier
from raftkv.recipes.coordination.following import FollowedKeys, follow
from raftkv.recipes.coordination.job_group import JobGroup
from raftkv.recipes.coordination.job_records import Job, JobFailed, JobPlan, JobRun
from raftkv.recipes.coordination.jobs import Jobs
from raftkv.recipes.coordination.leader_task import LeaderTask
from raftkv.recipes.coordination.live_settings import LiveSettings
from raftkv.recipes.coordination.priority_queue import PriorityQueue
from raftkv.recipes.coordination.queue import Queue
from raftkv.recipes.coordination.queue_claim import Claim
from raftkv.recipes.coordination.queue_items import Failure, Item, ItemInfo, ItemRefused, QueueCounts, QueueEmpty
from raftkv.recipes.coordination.queue_worker import current_claim
from raftkv.recipes.coordination.read_write_lock import ReadLock, ReadWriteLock, WriteLock
from raftkv.recipes.coordination.registry import Instance, Registration, Registry
from raftkv.recipes.coordination.scheduled_task import ScheduledRun, ScheduledTask
from raftkv.recipes.coordination.semaphore import Permit, Semaphore
from raftkv.recipes.coordination.sharded_task import ShardedTask
from raftkv.recipes.hybrid_clock import HybridClock, Timestamp
from raftkv.recipes.ids import IdParts, Ids
from raftkv.recipes.resilience.circuit_breaker import BreakerOpen, CircuitBreaker
from raftkv.recipes.resilience.deadlines import DeadlineBlock, TimeIsUp, deadline, time_left
from raftkv.recipes.resilience.rate_limit import RateLimit
from raftkv.recipes.resilience.retrying import RetryAttempt, Retrying, retry
from raftkv.recipes.resilience.safe_mode import SafeMode
from raftkv.recipes.resilience.shared_breaker import share_breaker
from raftkv.recipes.resilience.wrapping import DualContextManager
from raftkv.recipes.support.codec import Codec
from raftkv.recipes.workflows.attempt import Attempt
from raftkv.recipes.workflows.event_log import EventLog, LogEvent, VersionConflict
from raftkv.recipes.workflows.event_snapshots import LogState
from raftkv.recipes.workflows.idempotency import current_attempt, once
from raftkv.recipes.workflows.saga.saga import Saga
from raftkv.recipes.workflows.saga.state import SagaEntry, SagaState
from raftkv.recipes.workflows.saga.steps import NeedsPerson, Step, StepAttempt, StepRefused

__all__ = [
    "Attempt",
    "Barrier",
    "BreakerOpen",
    "Bulkhead",
    "Cache",
    "CacheOptions",
    "CacheStats",
    "CircuitBreaker",
    "Claim",
    "Codec",
    "Counter",
    "DeadlineBlock",
    "DoubleBarrier",
    "DualContextManager",
    "EventLog",
    "Failure",
    "FollowedKeys",
    "HybridClock",
    "IdParts",
    "Ids",
    "Instance",
    "Item",
    "ItemInfo",
    "ItemRefused",
    "Job",
    "JobFailed",
    "JobGroup",
    "JobPlan",
    "JobRun",
    "Jobs",
    "KeyCache",
    "LeaderTask",
    "LiveSettings",
    "LogEvent",
    "LogState",
    "NeedsPerson",
    "Permit",
    "PriorityQueue",
    "Queue",
    "QueueCounts",
    "QueueEmpty",
    "RateLimit",
    "ReadLock",
    "ReadWriteLock",
    "Registration",
    "Registry",
    "RetryAttempt",
    "Retrying",
    "SafeMode",
    "Saga",
    "SagaEntry",
    "SagaState",
    "ScheduledRun",
    "ScheduledTask",
    "Semaphore",
    "ShardedTask",
    "Step",
    "StepAttempt",
    "StepRefused",
    "TimeIsUp",
    "Timestamp",
    "VersionConflict",
    "WriteLock",
    "current_attempt",
    "current_claim",
    "deadline",
    "follow",
    "once",
    "retry",
    "share_breaker",
    "time_left",
]

# Stored pickles of 0.2.0 name these modules directly below `raftkv.recipes`, and need the aliases in order to load.
_MOVED = {
    "caches": "base_cache cache cache_entries key_cache",
    "coordination": "barrier bulkhead counter double_barrier following leader_task priority_queue queue"
    " read_write_lock recipe_lock registry scheduled_task semaphore",
    "resilience": "circuit_breaker deadlines rate_limit retrying safe_mode shared_breaker wrapping",
    "support": "background codec names ownership shared_leases sync_async_checks transactions waiting",
    "workflows": "attempt event_log event_snapshots idempotency saga saga.execution saga.saga saga.state saga.steps",
}
for _folder, _names in _MOVED.items():
    for _name in _names.split():
        sys.modules[f"{__name__}.{_name}"] = sys.modules[f"{__name__}.{_folder}.{_name}"]
