"""Shares a circuit breaker through the cluster: when it opens in one process, it opens in all.

The process whose breaker opens puts `<name>/.breaker/open`, with a lease for as long as it stays open. The others open
when they see the put, and allow trials when the key goes. So no clocks are compared, and a dead process cannot leave
the breaker open. Calls never wait for the cluster: without it, each breaker works alone.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Final

from raftkv.client import AsyncClient, Closed, RaftkvError
from raftkv.client.connections.breaker import BreakerState
from raftkv.recipes.background import Background, wait_at_most
from raftkv.recipes.circuit_breaker import CircuitBreaker
from raftkv.recipes.following import follow
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import prefix_of
from raftkv.recipes.wrapping import LOG

WAIT_S: Final = 2.0  # for the cluster, when the sharing begins and ends, and after a failure
LEASE_MIN_S: Final = 1.0
LEASE_MAX_S: Final = 86_400.0


@asynccontextmanager
async def share_breaker(client: AsyncClient, breaker: CircuitBreaker) -> AsyncIterator[CircuitBreaker]:
    """During the block, `breaker` opens together with all shared breakers of the same name."""
    sharing = _Sharing(client, breaker)
    tasks = Background(f"raftkv breaker {breaker.name}")
    stop_listening = breaker.on_change(sharing.on_change)
    try:
        sharing.on_change(breaker.state)
        tasks.start(sharing.publish())
        tasks.start(sharing.subscribe())
        await wait_at_most(sharing.informed, WAIT_S)
        yield breaker
    finally:
        stop_listening()
        try:
            await asyncio.sleep(0)  # an opening may be on its way from `on_change`
            await wait_at_most(sharing.published, WAIT_S)
        finally:
            await tasks.stop()


class _Sharing:
    def __init__(self, client: AsyncClient, breaker: CircuitBreaker) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._breaker = breaker
        self._key = prefix_of(breaker.name, "breaker") + b"open"
        self._id = secrets.token_hex(8).encode()  # the key's value, by which a process knows its own put
        self._loop = asyncio.get_running_loop()
        self._adopting_thread = 0  # while the breaker is being opened for another process: that is not published again
        self._opened = asyncio.Event()
        self.informed = asyncio.Event()  # the key was read once
        self.published = asyncio.Event()  # nothing waits to be published
        self.published.set()

    def on_change(self, state: BreakerState) -> None:
        """The breaker's listener. It runs in the thread of the call that changed the state."""
        if state is BreakerState.OPEN and threading.get_ident() != self._adopting_thread:
            self._loop.call_soon_threadsafe(self._publish_soon)

    def _publish_soon(self) -> None:
        self._opened.set()
        self.published.clear()

    async def publish(self) -> None:
        while await self._opened.wait():
            self._opened.clear()
            while open_s := self._breaker.retry_after():
                try:
                    lease = await self._client.grant_lease(min(max(open_s, LEASE_MIN_S), LEASE_MAX_S))
                    await self._client.put(self._key, self._id, lease=lease.id)
                except Closed:
                    pass
                except RaftkvError as error:
                    await self._pause(error)
                    continue
                break
            if not self._opened.is_set():
                self.published.set()

    async def subscribe(self) -> None:
        try:
            while True:
                try:
                    return await self._follow()
                except Closed:
                    return None
                except RaftkvError as error:
                    await self._pause(error)
        finally:
            self.informed.set()

    async def _follow(self) -> None:
        async with aclosing(follow(self._client, self._key, prefix=False)) as states:
            async for state in states:
                if state.deleted and self.published.is_set():
                    self._breaker.allow_trials()
                elif state.changed and state.changed[0].value != self._id:
                    self._adopting_thread = threading.get_ident()
                    self._breaker.trip()
                    self._adopting_thread = 0
                self.informed.set()

    async def _pause(self, error: RaftkvError) -> None:
        LOG.warning("raftkv breaker %r is not shared at present: %s", self._breaker.name, error)
        await asyncio.sleep(WAIT_S)
