"""`WatchTurns` lets only a few watches of a client connect in each iteration of the event loop.

After a failover, all watches resume together. If a hundred thousand did so in one iteration, or woke up together at
each change of a connection, they would block the event loop for long enough to lose the client's leases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.routing import RoutingPurpose

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

TURNS_MAX: Final = 100


class WatchTurns:
    """Chooses the connections for the watches of one `Pool`, for `TURNS_MAX` watches at a time."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._turns: Final = asyncio.Semaphore(TURNS_MAX)
        self.waiting_count = 0
        """The number of watches that are waiting for their turn."""

    async def pick(self, avoid: Collection[Endpoint]) -> tuple[Endpoint, Endpoint]:
        """Wait for a turn and for the login, and then return an endpoint and a carrier as `Overflow.pick` does."""
        loop = asyncio.get_running_loop()
        self.waiting_count += 1
        try:
            await self._turns.acquire()
        finally:
            self.waiting_count -= 1
        try:
            await self._pool.login.ensure_logged_in()
            return await self._pool.overflow.pick(RoutingPurpose.STALE_READ, avoid)
        finally:
            # The calls above rarely wait, so an immediate release would limit nothing.
            loop.call_soon(self._turns.release)
