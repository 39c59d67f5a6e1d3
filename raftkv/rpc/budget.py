"""A budget: how much work may begin in one round of the event loop. More waits for later rounds, in its order."""

from __future__ import annotations

import asyncio
from collections import deque


class Budget:
    """A budget is refilled only when it is spent, so a quiet node pays nothing for each round."""

    __slots__ = ("_left", "_per_round", "_waiting")

    def __init__(self, per_round: int) -> None:
        self._per_round = per_round
        self._left = per_round  # while this is not above 0, `_refill` is scheduled; only then does work wait
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()

    def take(self, cost: int) -> bool:
        """Whether work may begin now. If so, it is counted."""
        if self._left <= 0:
            return False
        self._left -= cost
        if self._left <= 0:
            asyncio.get_running_loop().call_soon(self._refill)
        return True

    def overdraw(self, cost: int) -> None:
        """Count work that begins now in any case. Later rounds pay for it."""
        if not self.take(cost):
            self._left -= cost

    async def wait(self, cost: int) -> None:
        """Wait until work may begin, and count it."""
        if not self.take(cost):
            turn = asyncio.get_running_loop().create_future()
            self._waiting.append((cost, turn))
            await turn

    def _refill(self) -> None:
        debt, self._left = -self._left, self._per_round
        self.take(debt)
        while self._waiting and self._left > 0:
            cost, turn = self._waiting.popleft()
            if not turn.cancelled():
                turn.set_result(None)
                self.take(cost)
