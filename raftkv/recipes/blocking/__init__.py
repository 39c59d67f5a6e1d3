"""Blocking versions of the recipes (semaphores, queues and so on), for use with threads and a `raftkv.Client`.

    from raftkv.recipes.blocking import Semaphore
    with Semaphore(client, "database", 5).permit() as permit:
        ...

Arguments, results and errors are the same as in `raftkv.recipes`, with one difference: a thread cannot be cancelled. So
if a lock, or a lock-like object such as the permit above, is lost, the body of its `with` block keeps running. The body
can detect the loss in four ways:

- `lock.check()` raises.
- `lock.remaining()` returns 0 seconds.
- The event `lock.lost` is set.
- A write that is conditional on the lock (`guards=[lock.guard()]`) fails.

Even without these checks, the block raises LockLost on exit.

Most classes here wrap the asyncio class of the same name, and run it in the client's event-loop thread.
`BlockingHolding` is the type of the lock-like objects, and `BlockingClaim` is its subclass for a claimed queue item.
"""

from __future__ import annotations

from raftkv.recipes.blocking.cache import Cache, KeyCache
from raftkv.recipes.blocking.coordination import (
    Barrier,
    Counter,
    DoubleBarrier,
    ReadWriteLock,
    Registration,
    Registry,
    Semaphore,
    follow,
)
from raftkv.recipes.blocking.event_log import EventLog
from raftkv.recipes.blocking.holding import BlockingHolding
from raftkv.recipes.blocking.idempotency import once
from raftkv.recipes.blocking.ids import Ids
from raftkv.recipes.blocking.jobs import JobGroup, Jobs
from raftkv.recipes.blocking.limits import Bulkhead, RateLimit, share_breaker
from raftkv.recipes.blocking.live_settings import LiveSettings
from raftkv.recipes.blocking.queue import BlockingClaim, PriorityQueue, Queue, current_claim
from raftkv.recipes.blocking.saga import Saga
from raftkv.recipes.blocking.sharded_task import ShardedTask
from raftkv.recipes.blocking.tasks import LeaderTask, ScheduledTask
from raftkv.recipes.caches.base_cache import CacheOptions, CacheStats
from raftkv.recipes.coordination.following import FollowedKeys
from raftkv.recipes.coordination.job_records import Job, JobFailed, JobPlan, JobRun
from raftkv.recipes.coordination.queue_items import Failure, Item, ItemInfo, ItemRefused, QueueCounts, QueueEmpty
from raftkv.recipes.coordination.registry import Instance
from raftkv.recipes.coordination.scheduled_task import ScheduledRun
from raftkv.recipes.hybrid_clock import HybridClock, Timestamp
from raftkv.recipes.ids import IdParts
from raftkv.recipes.resilience.circuit_breaker import BreakerOpen, CircuitBreaker
from raftkv.recipes.resilience.deadlines import DeadlineBlock, TimeIsUp, deadline, time_left
from raftkv.recipes.resilience.retrying import RetryAttempt, Retrying, retry
from raftkv.recipes.resilience.safe_mode import SafeMode
from raftkv.recipes.resilience.wrapping import DualContextManager
from raftkv.recipes.support.codec import Codec
from raftkv.recipes.workflows.attempt import Attempt
from raftkv.recipes.workflows.event_log import LogEvent, VersionConflict
from raftkv.recipes.workflows.event_snapshots import LogState
from raftkv.recipes.workflows.idempotency import current_attempt
from raftkv.recipes.workflows.saga.state import SagaEntry, SagaState
from raftkv.recipes.workflows.saga.steps import NeedsPerson, Step, StepAttempt, StepRefused

__all__ = [
    "Attempt",
    "Barrier",
    "BlockingClaim",
    "BlockingHolding",
    "BreakerOpen",
    "Bulkhead",
    "Cache",
    "CacheOptions",
    "CacheStats",
    "CircuitBreaker",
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
    "PriorityQueue",
    "Queue",
    "QueueCounts",
    "QueueEmpty",
    "RateLimit",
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
    "current_attempt",
    "current_claim",
    "deadline",
    "follow",
    "once",
    "retry",
    "share_breaker",
    "time_left",
]
