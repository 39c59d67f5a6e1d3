"""Budgets: how much work of each class may begin in one round of the event loop.

Consensus and keepalives have no budget. They run in every round, so they are on time if rounds are short. The budgets
keep rounds short however many callers there are, and divide a busy node's time: most for writes, then reads, then new
watches. Work beyond its budget waits for a later round, in the order of its arrival. A node with nothing else to do
begins that round at once, so a budget wastes no time.

Watch events and history have budgets of their own: `watch.buffers.StreamWaker` and `watch.history.HistoryPacer`.
"""

from __future__ import annotations

import asyncio
from collections import deque

# In requests of a session stream, each of which takes a node some 30 µs.
WRITES = 512
READS = 256
WATCHES = 128
CALL_COST = 4
"""A request with a gRPC call or a message of its own counts this many times."""


class Budget:
    """The budget of one class. It is refilled only when it is spent, so a quiet node pays nothing for each round."""

    __slots__ = ("_left", "_loop", "_per_round", "_waiting")

    def __init__(self, per_round: int) -> None:
        self._per_round = per_round
        self._left = per_round  # while this is not above 0, `_refill` is scheduled; only then does work wait
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._loop = asyncio.get_running_loop()

    def take(self, cost: int) -> bool:
        """Whether work may begin now. If so, it is counted."""
        if self._left <= 0:
            return False
        self._left -= cost
        if self._left <= 0:
            self._loop.call_soon(self._refill)
        return True

    async def wait(self, cost: int) -> None:
        """Wait until work may begin, and count it."""
        if not self.take(cost):
            turn = self._loop.create_future()
            self._waiting.append((cost, turn))
            await turn

    def _refill(self) -> None:
        self._left = self._per_round
        while self._waiting and self._left > 0:
            cost, turn = self._waiting.popleft()
            if not turn.cancelled():
                turn.set_result(None)
                self.take(cost)
