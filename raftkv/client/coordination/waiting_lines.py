"""`WaitingLines` limits how many of a client's waiters for locks take a stream that they do not need yet.

A waiter cannot get its lock before the client's earlier waiters for that lock have got it or given up. So only the
first in each of the client's lines needs an open call. The others are *parked* while the client has no stream to spare.
Otherwise a thousand waiters would take a thousand streams of a proxy, whose limit on streams to a node is shared by all
clients.

    parked --it is the first in its line, or the next one when a stream is spare--> calling

Spare streams go to the front of a line, because etcd can take 100 ms to start a watch.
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
    may_call: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(frozen=True, slots=True)
class _Line:
    calling: set[_Place] = field(default_factory=set)
    # The parked waiters are in the order of the lock's queue.
    parked: list[_Place] = field(default_factory=list)

    def is_first_parked(self) -> bool:
        """Return whether a parked waiter is ahead of all waiters that are calling."""
        return all(self.parked[0].fence < each.fence for each in self.calling)


class WaitingLines:
    """The waiters of one client, with one line for each lock."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        self._lines: Final[dict[tuple[bytes, int], _Line]] = {}
        self._calling_count = 0

    @contextlib.asynccontextmanager
    async def turn(self, name: bytes, fence: int, permits: int = 0) -> AsyncIterator[None]:
        """Stand in the line of the lock `name` during the block. Enter the block once the waiter may open a call.

        The waiters for a semaphore have a line for each number of `permits`, because a later waiter with more permits
        may get its turn first.
        """
        line = self._lines.setdefault((name, permits), _Line())
        place = _Place(fence)
        bisect.insort(line.parked, place, key=lambda each: each.fence)
        try:
            self._move_up(line)
            await place.may_call.wait()
            yield
        finally:
            if place in line.calling:
                line.calling.remove(place)
                self._calling_count -= 1
            else:
                line.parked.remove(place)
            self._move_up(line)
            if not line.calling:
                del self._lines[name, permits]

    def _move_up(self, line: _Line) -> None:
        while line.parked and (line.is_first_parked() or self._calling_count < self._pool.overflow.spare_streams()):
            place = line.parked.pop(0)
            line.calling.add(place)
            self._calling_count += 1
            place.may_call.set()
