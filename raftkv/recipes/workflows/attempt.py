"""`Attempt`: one run of a user's function.

Two kinds of functions run as attempts: the steps of a saga (a multi-step workflow), and functions decorated with
`@once`, which deduplicates calls by request id. The process that runs the function is the *worker*. While the worker's
lease is alive, the worker *owns* the saga or the request id, so that no other worker can commit a result for it.

A `Guard` is a condition on a write. It allows the write only while a particular lock or ownership is held.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from raftkv.client import AsyncClient, Comparison, ConfigError, Guard, InvalidRequest, Op, RequestTooLarge, Text
from raftkv.client.for_recipes import BaseLock, BlockingBaseLock, GuardArg, guard_of
from raftkv.recipes.workflows.turns import Turns


class Attempt:
    """One run of a function that is decorated with `once`. `current_attempt` returns it.

    It collects the function's writes to the cluster. After the function has returned, one transaction commits those
    writes and stores the function's result, exactly once. No method blocks, so the same class serves asyncio and
    threads.

    ```python
    from raftkv.recipes.blocking import current_attempt, once

    @once(client, key="order", name="once/pay")
    def pay(order: str) -> None:
        current_attempt().write(raftkv.Put(f"paid/{order}", "yes"))

    pay("order-17")
    pay("order-17")
    assert client.get("paid/order-17").version == 1  # written only once
    ```

    Attributes:
        id: stays the same when the function is retried. Pass it to other services as an idempotency key.
    """

    def __init__(self, id: str, guard: Guard, scope: bytes | None = None) -> None:
        self.id = id
        # `scoped_id` combines this value with `id`, to tell apart functions that get the same request id. The value is
        # None if `id` is already unique.
        self._scope = scope
        # The condition for the commit. It is true while this worker owns the saga or the request id of `once`.
        self._guard = guard
        self._queued_ops: list[Op] = []
        self._conditions: list[Comparison | Guard] = []
        self._locks: list[BaseLock[Any] | BlockingBaseLock] = []
        self._turns = Turns()
        self._has_ended = False

    @functools.cached_property
    def scoped_id(self) -> str:
        """A UUID that stays the same across retries, like `id`, but differs between functions with the
        same request id.
        """
        return self.id if self._scope is None else str(uuid.uuid5(uuid.NAMESPACE_OID, f"{self._scope.hex()}/{self.id}"))

    def write(self, *ops: Op) -> None:
        """Queue operations to be committed after the function returns. If the function raises, they are discarded."""
        self._check_open()
        for op in ops:
            if not isinstance(op, Op):
                raise TypeError(f"write() takes Put, Delete or Branches, not {op!r}")
        self._queued_ops += ops

    def discard_writes(self) -> int:
        """Drop the operations that `write` has queued, and return their number. `require` and `hold` still apply."""
        self._check_open()
        count = len(self._queued_ops)
        self._queued_ops.clear()
        return count

    def require(self, *conditions: Comparison | GuardArg) -> None:
        """Make the commit depend on these conditions. Passing a lock is the same as passing its `guard()`."""
        self._check_open()
        for condition in conditions:
            if not isinstance(condition, (Comparison, Guard)) and not hasattr(condition, "guard"):
                raise TypeError(f"require() takes Key(...) comparisons and guards, not {condition!r}")
        self._conditions += [each if isinstance(each, Comparison) else guard_of(each) for each in conditions]

    def hold(self, lock: BaseLock[Any] | BlockingBaseLock) -> None:
        """Take over an acquired lock. The attempt commits only if the lock is still held, and then releases the lock.

        Use this method instead of `with lock:`, which would release the lock before the writes are committed.
        """
        self._check_open()
        self._locks.append(lock)
        self.require(lock.guard())

    def guard(self) -> Guard:
        """Return a guard for a direct write, as in `client.put(..., guards=[attempt.guard()])`.

        The cluster rejects that write if this worker no longer owns the request or saga.
        """
        return self._guard

    async def _take_turn(self, client: AsyncClient, log_name: Text) -> None:
        """Wait for the earlier attempts that append to this log, and make later ones wait for this one."""
        await self._turns.take(client, log_name)
        # A step's thread may outlive its attempt.
        if self._has_ended:
            self._turns.end()

    async def _commit(self, write: Callable[[Sequence[Op], Sequence[Comparison | Guard]], Awaitable[bool]]) -> bool:
        """Call `write` with the queued operations and the conditions, and return its result.

        The transaction also ends the attempt's turns, so that their keys leave the room under a quota to the events. If
        that makes it too large, it is sent again without them, and the turns end afterwards.
        """
        if self._turns.deletions:
            try:
                return await write((*self._queued_ops, *self._turns.deletions), self._conditions)
            except InvalidRequest as error:
                if not (isinstance(error, RequestTooLarge) or error.code == "TOO_MANY_OPS"):
                    raise
        return await write(self._queued_ops, self._conditions)

    def _check_open(self) -> None:
        if self._has_ended:
            raise ConfigError("attempt", "the attempt has finished and accepts no more writes or conditions")

    def _close_and_release_locks(self) -> None:
        """Reject further writes and release the locks in the background.

        The saga or `@once` calls this method when the attempt ends. It must run in the client's event loop.
        """
        self._has_ended = True
        self._turns.end()
        while self._locks:
            # `abandon` starts the release, and does not wait for it.
            self._locks.pop().abandon()
