"""The test load: reads and writes through the SDK, so that there is something to see in an idle cluster.

It may run for days, so unlike `raftkv.local.load` it uses one key, and keeps no list of its writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable

from raftkv.client import AsyncClient, RaftkvError
from raftkv.dashboard.callers import Callers
from raftkv.dashboard.node_feed import now

KEY = "raftkv-dashboard/load"
RATES = (0, 100, 1000)
"""The writes a second that the page offers."""
ROUND_S = 0.01
WRITES_PER_READ = 4
BACKLOG_S = 0.2
"""No further calls begin while those of this much time have not ended."""


async def run_load(client: AsyncClient, rate: Callable[[], int], callers: Callers) -> None:
    """Make `rate()` writes a second and some reads, until cancelled. The key is deleted at the end."""
    running: set[asyncio.Task[None]] = set()
    numbers = itertools.count(1)

    async def call(number: int) -> None:
        began, error = now(), ""
        try:
            await client.put(KEY, str(number))
            if number % WRITES_PER_READ == 0:
                callers.add_call(began, now(), "")
                began = now()
                await client.get(KEY)
        except RaftkvError as fault:
            error = type(fault).__name__
        callers.add_call(began, now(), error)

    try:
        async with asyncio.TaskGroup() as tasks:
            due = now()
            while True:
                for _ in range(min(round(rate() * ROUND_S), round(rate() * BACKLOG_S) - len(running))):
                    task = tasks.create_task(call(next(numbers)))
                    running.add(task)
                    task.add_done_callback(running.discard)
                due = max(due + (ROUND_S if rate() else BACKLOG_S), now() - BACKLOG_S)
                await asyncio.sleep(due - now())
    finally:
        if next(numbers) > 1:
            with contextlib.suppress(RaftkvError):  # the cluster may have no majority
                await client.delete(KEY, timeout=1.0)
