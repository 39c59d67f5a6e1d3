"""Distributed semaphores, queues and other coordination recipes. They work with raftkv and with etcd.

The recipes here are for asyncio and take a `raftkv.AsyncClient`. The recipes in `raftkv.recipes.blocking` are for
threads and take a `raftkv.Client`. All recipes are built on ordinary client calls, so they also serve as examples.
docs/build/recipes.md lists the recipes by use case.
"""

from __future__ import annotations

from raftkv.recipes.attempt import Attempt
from raftkv.recipes.barrier import Barrier
from raftkv.recipes.base_cache import CacheStats
from raftkv.recipes.bulkhead import Bulkhead
from raftkv.recipes.cache import Cache
from raftkv.recipes.circuit_breaker import BreakerOpen, CircuitBreaker
from raftkv.recipes.codec import Codec
from raftkv.recipes.counter import Counter
from raftkv.recipes.deadlines import TimeIsUp, deadline, time_left
from raftkv.recipes.double_barrier import DoubleBarrier
from raftkv.recipes.event_log import EventLog, LogEvent, VersionConflict
from raftkv.recipes.event_snapshots import LogState
from raftkv.recipes.following import FollowedKeys, follow
from raftkv.recipes.hybrid_clock import HybridClock, Timestamp
from raftkv.recipes.idempotency import current_attempt, once
from raftkv.recipes.ids import IdParts, Ids
from raftkv.recipes.key_cache import KeyCache
from raftkv.recipes.leader_task import LeaderTask
from raftkv.recipes.priority_queue import PriorityQueue
from raftkv.recipes.queue import Claim, Item, Queue
from raftkv.recipes.rate_limit import RateLimit
from raftkv.recipes.read_write_lock import ReadLock, ReadWriteLock, WriteLock
from raftkv.recipes.registry import Instance, Registration, Registry
from raftkv.recipes.retrying import retry
from raftkv.recipes.safe_mode import SafeMode
from raftkv.recipes.saga.saga import Saga
from raftkv.recipes.saga.state import SagaEntry, SagaState
from raftkv.recipes.saga.steps import NeedsPerson, Step, StepAttempt, StepRefused
from raftkv.recipes.scheduled_task import ScheduledRun, ScheduledTask
from raftkv.recipes.semaphore import Permit, Semaphore
from raftkv.recipes.shared_breaker import share_breaker

__all__ = [
    "Attempt",
    "Barrier",
    "BreakerOpen",
    "Bulkhead",
    "Cache",
    "CacheStats",
    "CircuitBreaker",
    "Claim",
    "Codec",
    "Counter",
    "DoubleBarrier",
    "EventLog",
    "FollowedKeys",
    "HybridClock",
    "IdParts",
    "Ids",
    "Instance",
    "Item",
    "KeyCache",
    "LeaderTask",
    "LogEvent",
    "LogState",
    "NeedsPerson",
    "Permit",
    "PriorityQueue",
    "Queue",
    "RateLimit",
    "ReadLock",
    "ReadWriteLock",
    "Registration",
    "Registry",
    "SafeMode",
    "Saga",
    "SagaEntry",
    "SagaState",
    "ScheduledRun",
    "ScheduledTask",
    "Semaphore",
    "Step",
    "StepAttempt",
    "StepRefused",
    "TimeIsUp",
    "Timestamp",
    "VersionConflict",
    "WriteLock",
    "current_attempt",
    "deadline",
    "follow",
    "once",
    "retry",
    "share_breaker",
    "time_left",
]
