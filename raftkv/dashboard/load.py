"""Generates test traffic through a client, so that the dashboard has something to show for an idle cluster.

The load may run for days, so it uses one key and keeps no list of its writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable

from raftkv.client import AsyncClient, RaftkvError
from raftkv.dashboard.call_statistics import CallStatistics
from raftkv.dashboard.node_feed import dashboard_time

KEY = "raftkv-dashboard/load"
RATES = (0, 100, 1000)
"""The write rates, per second, that a dashboard user can select."""
BATCH_INTERVAL_S = 0.01
WRITES_PER_READ = 4
BACKLOG_S = 0.2
"""The test load keeps at most this many seconds' worth of calls in flight.

This is also the interval at which `run_load` checks for a new rate while the rate is 0.
"""


async def run_load(client: AsyncClient, get_rate: Callable[[], int], call_statistics: CallStatistics) -> None:
    """Make `get_rate()` writes per second and some reads, until cancelled. The key is deleted at the end.

    The timing and outcome of each call are recorded in `call_statistics`.
    """
    calls_in_flight: set[asyncio.Task[None]] = set()
    call_numbers = itertools.count(1)

    async def write_and_maybe_read(number: int) -> None:
        started_at = dashboard_time()
        error = ""
        try:
            await client.put(KEY, str(number))
            if number % WRITES_PER_READ == 0:
                call_statistics.add_call(started_at, dashboard_time(), error="")  # the put succeeded
                started_at = dashboard_time()
                await client.get(KEY)
        except RaftkvError as exception:
            error = type(exception).__name__
        call_statistics.add_call(started_at, dashboard_time(), error)

    try:
        async with asyncio.TaskGroup() as tasks:
            next_batch_at = dashboard_time()
            while True:
                rate = get_rate()
                free_slots = round(rate * BACKLOG_S) - len(calls_in_flight)
                for _ in range(min(round(rate * BATCH_INTERVAL_S), free_slots)):
                    task = tasks.create_task(write_and_maybe_read(next(call_numbers)))
                    calls_in_flight.add(task)
                    task.add_done_callback(calls_in_flight.discard)
                interval_s = BATCH_INTERVAL_S if rate else BACKLOG_S
                # After a stall, make up for at most BACKLOG_S of missed batches.
                next_batch_at = max(next_batch_at + interval_s, dashboard_time() - BACKLOG_S)
                await asyncio.sleep(next_batch_at - dashboard_time())
    finally:
        # Delete the key only if at least one write was attempted.
        if next(call_numbers) > 1:
            # The delete can fail, because the cluster may have no majority.
            with contextlib.suppress(RaftkvError):
                await client.delete(KEY, timeout=1.0)
