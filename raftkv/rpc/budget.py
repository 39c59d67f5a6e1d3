"""`IterationBudget` limits how much work may start in one event-loop iteration.

Work beyond the budget waits for a later iteration, in FIFO order. The owner of a budget chooses the unit of cost.
"""

from __future__ import annotations

import asyncio
from collections import deque


class IterationBudget:
    """An allowance of work per event-loop iteration.

    Work of any cost may start while the balance is positive. Later iterations pay off a negative balance.
    A refill is scheduled only once the balance is used up, so an idle server schedules no callbacks.
    """

    __slots__ = ("_balance", "_is_refill_scheduled", "_per_iteration", "_waiters")

    def __init__(self, per_iteration: int) -> None:
        self._per_iteration = per_iteration
        # Whenever the balance is zero or negative, a call of `_refill` is scheduled.
        self._balance = per_iteration
        self._is_refill_scheduled = False
        # Each entry holds a waiter's cost and the future that resumes the waiter.
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()

    def try_charge(self, cost: int) -> bool:
        """Charge `cost` and return True if work may start now. Otherwise charge nothing and return False."""
        if self._balance <= 0:
            return False
        self._balance -= cost
        if self._balance <= 0 and not self._is_refill_scheduled:
            self._is_refill_scheduled = True
            asyncio.get_running_loop().call_soon(self._refill)
        return True

    def overdraw(self, cost: int) -> None:
        """Charge `cost` even if the balance is used up."""
        if not self.try_charge(cost):
            self._balance -= cost

    def refund(self, amount: int) -> None:
        """Return `amount` to the balance, because the work costs less than was charged for it."""
        self._balance += amount

    async def wait(self, cost: int) -> None:
        """Wait until work may start, and charge `cost`."""
        if not self.try_charge(cost):
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append((cost, waiter))
            await waiter

    def _refill(self) -> None:
        self._is_refill_scheduled = False
        debt, self._balance = max(0, -self._balance), self._per_iteration
        # Pay the debt from the new balance. If that uses up the balance, `try_charge` schedules another refill.
        self.try_charge(debt)
        while self._waiters and self._balance > 0:
            cost, waiter = self._waiters.popleft()
            if not waiter.cancelled():
                waiter.set_result(None)
                self.try_charge(cost)
