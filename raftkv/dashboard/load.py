"""Generates test traffic through a client, so that the dashboard has something to show for an idle cluster.

The load may run for days, so it uses one key and keeps no list of its writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable

from raftkv.client import AsyncClient, RaftkvError
from raftkv.dashboard.callers import CallStatistics
from raftkv.dashboard.node_feed import now  # the dashboard's monotonic clock, in seconds

KEY = "raftkv-dashboard/load"
RATES = (0, 100, 1000)
"""The write rates, per second, that a dashboard user can select."""
ROUND_S = 0.01  # the interval between batches of calls
WRITES_PER_READ = 4
BACKLOG_S = 0.2
"""At most `rate * BACKLOG_S` calls are in flight. An idle load checks the rate every `BACKLOG_S` seconds."""


async def run_load(client: AsyncClient, rate: Callable[[], int], callers: CallStatistics) -> None:
    """Make `rate()` writes per second and some reads, until cancelled. The key is deleted at the end.

    The timing and outcome of each call are recorded in `callers`.
    """
    calls_in_flight: set[asyncio.Task[None]] = set()
    call_numbers = itertools.count(1)

    async def call(number: int) -> None:
        started_at, error = now(), ""
        try:
            await client.put(KEY, str(number))
            if number % WRITES_PER_READ == 0:
                callers.add_call(started_at, now(), "")  # the put succeeded
                started_at = now()
                await client.get(KEY)
        except RaftkvError as exception:
            error = type(exception).__name__
        callers.add_call(started_at, now(), error)

    try:
        async with asyncio.TaskGroup() as tasks:
            next_round_at = now()
            while True:
                for _ in range(min(round(rate() * ROUND_S), round(rate() * BACKLOG_S) - len(calls_in_flight))):
                    task = tasks.create_task(call(next(call_numbers)))
                    calls_in_flight.add(task)
                    task.add_done_callback(calls_in_flight.discard)
                next_round_at = max(next_round_at + (ROUND_S if rate() else BACKLOG_S), now() - BACKLOG_S)
                await asyncio.sleep(next_round_at - now())
    finally:
        if next(call_numbers) > 1:  # at least one write was attempted
            with contextlib.suppress(RaftkvError):  # the cluster may have no majority
                await client.delete(KEY, timeout=1.0)
