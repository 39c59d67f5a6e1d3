"""`WaitingLines` limits how many of a client's waiters for locks take a stream that they do not need yet.

A waiter cannot get its lock before the client's earlier waiters for that lock have got it or given up. So only the
first in each of the client's lines needs an open call. The others open one only while few waiters do. Otherwise a
thousand waiters would take a thousand streams of a proxy, whose limit on streams to a node is shared by all clients.

    parked --it is the first in its line--> calling
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Final

from raftkv.client.connections.pool import Pool


@dataclass(frozen=True, slots=True, eq=False)
class _Place:
    fence: int
    is_first: asyncio.Event = field(default_factory=asyncio.Event)


class WaitingLines:
    """The waiters of one client, for each lock in the order of its queue."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._lines: Final[dict[bytes, list[_Place]]] = {}
        self._calling: Final[set[_Place]] = set()

    @contextlib.asynccontextmanager
    async def turn(self, name: bytes, fence: int) -> AsyncIterator[None]:
        """Stand in the line of the lock `name` during the block. Enter the block once the waiter may open a call."""
        line = self._lines.setdefault(name, [])
        place = _Place(fence)
        bisect.insort(line, place, key=lambda each: each.fence)
        try:
            if place is not line[0] and len(self._calling) >= self._pool.overflow.spare_streams():
                await place.is_first.wait()
            self._calling.add(place)
            yield
        finally:
            self._calling.discard(place)
            line.remove(place)
            if line:
                line[0].is_first.set()
            else:
                del self._lines[name]
