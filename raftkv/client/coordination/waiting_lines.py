"""`WaitingLines` knows the order of one client's waiters for each lock.

A waiter cannot get its lock before the client's earlier waiters for that lock have got it or given up. So a waiter far
back in line needs no `Lock` RPC yet, and does not send one if the client's connection is full. Otherwise a thousand
waiters would take a thousand streams of a proxy, whose limit on streams to a node applies to all clients together.
"""

from __future__ import annotations

import asyncio
import bisect
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final

from raftkv.client.connections.pool import Pool

# This many waiters at the front of a line always have an open call, so that a handover does not wait for a new call.
FRONT_WAITERS: Final = 8


@dataclass(frozen=True, slots=True, eq=False)
class _Place:
    fence: int
    is_at_front: asyncio.Event = field(default_factory=asyncio.Event)


class WaitingLines:
    """The waiters of one client that use the `Lock` RPC, for each lock in the order of its queue."""

    def __init__(self, _: Pool) -> None:
        self._lines: Final[dict[bytes, list[_Place]]] = {}

    @contextlib.contextmanager
    def place(self, name: bytes, fence: int) -> Iterator[asyncio.Event]:
        """Stand in the line of the lock `name`. Yield an event that is set once the waiter is near the front."""
        line = self._lines.setdefault(name, [])
        place = _Place(fence)
        bisect.insort(line, place, key=lambda each: each.fence)
        _call_front(line)
        try:
            yield place.is_at_front
        finally:
            line.remove(place)
            _call_front(line)
            if not line:
                del self._lines[name]


def _call_front(line: list[_Place]) -> None:
    for place in line[:FRONT_WAITERS]:
        place.is_at_front.set()
