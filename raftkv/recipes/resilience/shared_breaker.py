"""Shares a circuit breaker through the cluster: when the breaker opens in one process, it opens in all processes.

When a breaker opens, its process puts the key `<name>/.breaker/open`. The key has a lease that lasts as long as the
breaker should stay open. Other processes open their breakers when they see the put. When the key is deleted, they make
their breakers half-open, which allows trial calls. This needs no synchronized clocks, and a dead process cannot leave
the breakers open.

Protected calls never wait for the cluster. If the cluster is unreachable, each breaker works independently.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Final

from raftkv.client import AsyncClient, BreakerState, Closed
from raftkv.recipes.coordination.following import follow_in_place
from raftkv.recipes.resilience.circuit_breaker import CircuitBreaker
from raftkv.recipes.support.background import BackgroundTasks, wait_until_set
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.worker import Worker

# The longest wait for the cluster when entering or leaving `share_breaker`.
WAIT_S: Final = 2.0
# The minimum and the maximum TTL of the lease on the key that marks the breaker as open.
LEASE_MIN_S: Final = 1.0
LEASE_MAX_S: Final = 86_400.0


@asynccontextmanager
async def share_breaker(client: AsyncClient, breaker: CircuitBreaker) -> AsyncIterator[CircuitBreaker]:
    """Link `breaker` to all shared breakers of the same name for the duration of the block.

    When one of the breakers opens, they all open. Each process still counts its own failures and trial calls, and calls
    never wait for the cluster. To allow trial calls in all processes, delete the key `<name>/.breaker/open`.
    """
    link = _BreakerLink(client, breaker)
    tasks = BackgroundTasks(f"raftkv breaker {breaker.name}")
    stop_listening = breaker.on_change(link.on_change)
    try:
        # The breaker may be open already.
        link.on_change(breaker.state)
        tasks.start(link.publish())
        tasks.start(link.subscribe())
        await wait_until_set(link.first_read_done, timeout_s=WAIT_S)
        yield breaker
    finally:
        stop_listening()
        try:
            # Yield, to run any `_publish_soon` callback that `on_change` has scheduled.
            await asyncio.sleep(0)
            await wait_until_set(link.published, timeout_s=WAIT_S)
        finally:
            await tasks.stop()


class _BreakerLink:
    """Publishes the local breaker's trips, and applies those of other processes. A *trip* is a change to OPEN."""

    def __init__(self, client: AsyncClient, breaker: CircuitBreaker) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._breaker = breaker
        self._key = recipe_key_prefix(breaker.name, kind="breaker") + b"open"
        # This ID is the value of the key that marks the breaker as open, so that this object can recognize its own put.
        self._id = secrets.token_hex(8).encode()
        self._trouble = TroubleLog(f"raftkv breaker {breaker.name!r}", "is not shared for now")
        self._loop = asyncio.get_running_loop()
        # The id of the thread that is currently opening the breaker because another process has opened its own, or 0.
        # `on_change` checks this id to avoid publishing that state change again.
        self._remote_trip_thread_id = 0
        # This event wakes `publish` when the breaker opens in this process.
        self._opened = asyncio.Event()
        # This event is set after the first read of the key that marks the breaker as open, or when `subscribe` ends
        # without a read.
        self.first_read_done = asyncio.Event()
        # This event is set unless the breaker has opened in this process and `publish` has yet to report that to the
        # cluster.
        self.published = asyncio.Event()
        self.published.set()

    def on_change(self, state: BreakerState) -> None:
        """If the breaker has opened, schedule the put that tells the other processes.

        Skip the put if the breaker opened only because another process's breaker did. This method runs in whichever
        thread changed the breaker's state.
        """
        if state is BreakerState.OPEN and threading.get_ident() != self._remote_trip_thread_id:
            self._loop.call_soon_threadsafe(self._publish_soon)

    def _publish_soon(self) -> None:
        self._opened.set()
        self.published.clear()

    async def publish(self) -> None:
        """Put the shared key whenever this process opens the breaker. Retry a failed put while the breaker is open."""
        while await self._opened.wait():
            self._opened.clear()
            # A closed client gives up publishing that the breaker has opened.
            with suppress(Closed):
                await Worker(self._trouble.add, has_caller=False).persist(self._put_if_open)
            if not self._opened.is_set():
                self.published.set()

    async def _put_if_open(self) -> None:
        # `retry_after` returns the seconds for which the breaker stays open.
        if open_s := self._breaker.retry_after():
            lease = await self._client.grant_lease(min(max(open_s, LEASE_MIN_S), LEASE_MAX_S), never_renewed=True)
            await self._client.put(self._key, self._id, lease=lease.id, guards=())

    async def subscribe(self) -> None:
        """Open the local breaker or make it half-open as the shared key changes, until the client is closed."""
        try:
            with suppress(Closed), self._trouble.reporting_outages(self._client, self._key):
                await Worker(self._trouble.add, has_caller=False).persist(self._follow)
        finally:
            self.first_read_done.set()

    async def _follow(self) -> None:
        async with aclosing(follow_in_place(self._client, self._key, prefix=False)) as updates:
            # The key's current value comes first, and then each change.
            async for update in updates:
                # The deletion of the shared key makes the local breaker half-open. Ignore the deletion if the local
                # breaker has opened and that has not been published yet.
                if update.deleted and self.published.is_set():
                    self._breaker.allow_trials()
                elif update.changed and update.changed[0].value != self._id:
                    # Another process has put the shared key, because its breaker has opened.
                    self._remote_trip_thread_id = threading.get_ident()
                    self._breaker.trip()
                    self._remote_trip_thread_id = 0
                self.first_read_done.set()
