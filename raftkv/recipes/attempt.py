"""`Attempt`: one run of a `once` function or of a saga's step, and the writes that are committed with its result."""

from __future__ import annotations

from typing import Any

from raftkv.client import ConfigError, Guard
from raftkv.client.blocking.coordination import BlockingBaseLock
from raftkv.client.coordination.base_lock import BaseLock
from raftkv.client.txn import Comparison, Op


class Attempt:
    """Collects writes. The recipe commits them in one transaction with the function's result, so they happen once.

    No method waits, so the class is the same for asyncio and for threads.

    Attributes:
        id: the same in every attempt at this work. Give it to other services as their idempotency key.
    """

    def __init__(self, id: str, guard: Guard) -> None:
        self.id = id
        self._guard = guard
        self._ops: list[Op] = []
        self._conditions: list[Comparison | Guard] = []
        self._locks: list[BaseLock[Any]] = []
        self._ended = False

    def write(self, *ops: Op) -> None:
        """Carry out these operations when the function has returned. If it raises, they are dropped."""
        self._check_open()
        for op in ops:
            if not isinstance(op, Op):
                raise TypeError(f"write() takes Put, Delete or Branches, not {op!r}")
        self._ops += ops

    def require(self, *conditions: Comparison | Guard) -> None:
        """Commit the result and the writes only if these comparisons and guards hold at that moment."""
        self._check_open()
        for condition in conditions:
            if not isinstance(condition, (Comparison, Guard)):
                raise TypeError(f"require() takes comparisons of Key(...) and guards, not {condition!r}")
        self._conditions += conditions

    def hold(self, lock: BaseLock[Any] | BlockingBaseLock) -> None:
        """Take over an acquired lock: require its guard, and release it when the attempt has ended.

        A `with` block in the function would release the lock before the writes are committed.
        """
        self._check_open()
        self._locks.append(lock._twin if isinstance(lock, BlockingBaseLock) else lock)
        self.require(lock.guard())

    def guard(self) -> Guard:
        """For `guards=[...]` of a write that cannot wait. It is refused once this worker has lost the work."""
        return self._guard

    def _check_open(self) -> None:
        if self._ended:
            raise ConfigError("attempt", "it has ended, so nothing more can be committed with it")

    def _end(self) -> None:
        """Release the locks in the background. Call it in the client's event loop."""
        self._ended = True
        while self._locks:
            self._locks.pop()._give_up()
