"""The recipes for threads, made with a `raftkv.Client`.

    from raftkv.recipes.blocking import Semaphore
    with Semaphore(client, "database", 5).permit() as permit:
        ...

Arguments, results and errors are the same as in `raftkv.recipes`, with one difference: a thread cannot be cancelled. So
if a lock is lost, the body of its `with` block continues until it checks the lock (`check()`, `remaining()`, `lost`, a
guarded write) or ends. The block raises LockLost at its end at the latest.

Nearly every object here has a *twin*: the object of `raftkv.recipes` that does the work, in the client's thread.
"""

from __future__ import annotations

from raftkv.recipes.blocking.coordination import (
    Barrier,
    BlockingClaim,
    BlockingHolding,
    Counter,
    DoubleBarrier,
    LeaderTask,
    PriorityQueue,
    Queue,
    ReadWriteLock,
    Registration,
    Registry,
    ScheduledTask,
    Semaphore,
    follow,
)

__all__ = [
    "Barrier",
    "BlockingClaim",
    "BlockingHolding",
    "Counter",
    "DoubleBarrier",
    "LeaderTask",
    "PriorityQueue",
    "Queue",
    "ReadWriteLock",
    "Registration",
    "Registry",
    "ScheduledTask",
    "Semaphore",
    "follow",
]
