"""Generates test traffic through a client, so that the dashboard has something to show for an idle cluster.

The load may run for days, so it uses one key and keeps no list of its writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable

from raftkv.client import AsyncClient, AuthError, InvalidRequest, RaftkvError
from raftkv.dashboard.call_statistics import CallStatistics
from raftkv.dashboard.node_feed import dashboard_time

KEY = "raftkv-dashboard/load"
RATES = (0, 100, 1000)
"""The write rates, per second, that a dashboard user can select."""
BATCH_INTERVAL_S = 0.01
WRITES_PER_READ = 4
BACKLOG_S = 0.2
"""The test load keeps at most this many seconds' worth of calls in flight.

This is also the interval at which `Load.run` checks for a new rate while the rate is 0.
"""


class Load:
    """The dashboard's test load. The timing and outcome of each call are recorded in `call_statistics`."""

    def __init__(self, client: AsyncClient, call_statistics: CallStatistics, rate: int) -> None:
        # The writes per second.
        self.rate = rate
        # A sentence that says why the cluster refuses the load's calls, or "".
        self.problem = ""
        self._client = client
        self._call_statistics = call_statistics

    def set_rate(self, rate: int) -> None:
        """Change the writes per second to one of `RATES`."""
        if rate not in RATES:
            raise ValueError(f"rate: {rate!r} is not one of {RATES}")
        self.rate = rate
        self.problem = ""

    async def run(self, is_watched: Callable[[], bool]) -> None:
        """Make `rate` writes per second and some reads while `is_watched()`. Delete the key when cancelled."""
        calls_in_flight: set[asyncio.Task[None]] = set()
        call_numbers = itertools.count(1)
        try:
            async with asyncio.TaskGroup() as tasks:
                next_batch_at = dashboard_time()
                while True:
                    rate = self.rate if is_watched() else 0
                    free_slots = round(rate * BACKLOG_S) - len(calls_in_flight)
                    for _ in range(min(round(rate * BATCH_INTERVAL_S), free_slots)):
                        task = tasks.create_task(self._write_and_maybe_read(next(call_numbers)))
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
                    await self._client.delete(KEY, timeout=1.0)

    async def _write_and_maybe_read(self, number: int) -> None:
        started_at = dashboard_time()
        error_name = ""
        try:
            await self._client.put(KEY, str(number))
            if number % WRITES_PER_READ == 0:
                self._call_statistics.add_call(started_at, dashboard_time(), error="")  # the put succeeded
                started_at = dashboard_time()
                await self._client.get(KEY)
        except RaftkvError as error:
            error_name = type(error).__name__
            self._note_failure(error)
        else:
            # A call that was still in flight must not erase the reason why the load has turned itself off.
            if self.rate:
                self.problem = ""
        self._call_statistics.add_call(started_at, dashboard_time(), error_name)

    def _note_failure(self, error: RaftkvError) -> None:
        if isinstance(error, AuthError):
            self.rate = 0
            self.problem = f"The test load is off, because it may not write and read {KEY}: {error.message}"
        elif isinstance(error, InvalidRequest) and self.rate:
            # A full quota may clear by itself, so the load carries on.
            self.problem = f"The cluster refuses the test load's writes: {error.message}"
