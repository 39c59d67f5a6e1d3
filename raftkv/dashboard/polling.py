"""Repeats the reads of the views that no node sends samples for, such as Jobs and Queues."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable

from raftkv.dashboard.live import LiveCluster, wait_at_most
from raftkv.dashboard.lock_holders import Row
from raftkv.dashboard.node_feed import dashboard_time

PAUSE_MIN_S = 1.0
PAUSE_FACTOR = 20
"""The pause between two reads is this many times as long as a read takes."""


class Poller:
    """Polls the cluster for each browser page that shows one kind of view. Without such a page, it reads nothing."""

    def __init__(self, live: LiveCluster) -> None:
        self._live = live
        # One event for each open view.
        self._page_events: set[asyncio.Event] = set()

    def refresh(self) -> None:
        """End the pauses of all open views, so that they show the effect of an action at once."""
        for acted in self._page_events:
            acted.set()

    async def follow(self, read: Callable[[], Awaitable[Row]]) -> AsyncGenerator[Row]:
        """Yield the result of `read` again and again, until the generator is closed."""
        took_s = 0.0
        self._page_events.add(acted := asyncio.Event())
        self._live.open_list_count += 1
        try:
            while True:
                acted.clear()
                started = dashboard_time()
                page = await read()
                previous_s, took_s = took_s, dashboard_time() - started
                yield page
                # Base the pause on the faster of the last two reads. A single slow read, such as a search through all
                # keys or a read during a failover, must not freeze the page.
                await wait_at_most(acted, max(PAUSE_MIN_S, PAUSE_FACTOR * min(previous_s, took_s)))
        finally:
            self._live.open_list_count -= 1
            self._page_events.remove(acted)
