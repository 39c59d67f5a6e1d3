"""A counter that many processes can change at the same time, within bounds.

The key `<name>/.counter/value` holds the number as decimal text. Each change is a compare-and-swap. If another process
changed the number first, the change is retried with the new number.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cached_property
from numbers import Number

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    ConditionFailed,
    ConfigError,
    Duration,
    Get,
    Guards,
    Key,
    KeyValue,
    Put,
    RangeResult,
    Text,
    TimeoutArg,
)
from raftkv.client.for_recipes import cancel_on_caller_deadline, check_seconds, guards_of, one_call
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.timed_wait import Contact, TimedWait, raise_after
from raftkv.recipes.support.transactions import pause_after_conflict
from raftkv.recipes.support.waiting import Deadline


class Counter(Named):
    """An integer that many processes can change at the same time, without losing a change.

    `add` can keep the number within bounds. If the result would be out of bounds, it raises `ConditionFailed` instead.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.Counter`.

    ```python
    stock = Counter(client, "stock/tea")
    await stock.set(10)
    assert await stock.add(-3, at_least=0) == 7
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: processes that use the same name share the counter.

    Share one instance within a process. It runs its `add` calls one at a time, so that they do not conflict.
    """

    def __init__(self, client: AsyncClient, name: Text) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key = recipe_key_prefix(name, kind="counter") + b"value"
        self._mutex = asyncio.Lock()

    async def value(self, *, timeout: TimeoutArg = DEFAULT) -> int:
        """Return the current number, or 0 if it was never set.

        Raises:
            ConditionFailed: the key's value is not a number (code NOT_A_NUMBER).
            Unavailable: the number was not read.
        """
        return self._parse_number(await self._client.get(self._key, serializable=False, timeout=timeout))

    @cancel_on_caller_deadline
    async def add(
        self,
        amount: int = 1,
        *,
        at_least: int | None = None,
        at_most: int | None = None,
        guards: Guards = DEFAULT,
        timeout: Duration | None = 30.0,
    ) -> int:
        """Add to the number. Return the number after this change.

        Args:
            amount: the number to add; may be negative.
            at_least, at_most: bounds for the number after this change.
            guards: as in `AsyncClient.put`. The change is made only if all those locks are still held.
            timeout: total seconds for all attempts. None retries forever, and 0 makes one attempt.

        Raises:
            ConditionFailed: the number would be out of bounds (code OUT_OF_BOUNDS), or the key's value is not a number
                (NOT_A_NUMBER). Nothing was changed. `error.current` holds the counter's `KeyValue`.
            ConfigError: `amount` has a fraction.
            LockLost: a lock that guards the change is no longer held. Nothing was changed.
            DeadlineExceeded: every attempt conflicted with another change, and time ran out. Nothing was changed.
            OutcomeUnknown: the number may have been changed, as in `AsyncClient.put`.
            Unavailable: nothing was changed.
        """
        if timeout is not None:
            timeout = check_seconds("timeout", timeout, allow_zero=True)
        amount = _whole("amount", amount)
        deadline = Deadline(timeout)
        subject = f"counter {self._name!r}"
        text = f"{subject}: timed out due to concurrent updates"
        wait = TimedWait(self._client, deadline, subject=subject, text=text, code="CONTENDED", contact=self._contact)
        guards = guards_of(guards)
        async with self._hold_mutex(wait):
            current_item = await self._read(deadline)
            conflicts = 0
            while True:
                number = self._parse_number(current_item) + amount
                self._check_bounds(number, current_item, at_least, at_most)
                # This `==` builds a transaction condition, not a bool.
                unchanged = Key(self._key).mod_revision == (0 if current_item is None else current_item.mod_revision)
                branches = Branches(when=(unchanged,), then=(Put(self._key, str(number)),), otherwise=(Get(self._key),))
                with self._contact.request():
                    result = await self._client.commit(branches, guards=guards, timeout=deadline.for_request())
                if result.succeeded:
                    return number
                read_result = result.results[0]
                assert isinstance(read_result, RangeResult), "a Get must return a RangeResult"
                current_item = read_result.items[0] if read_result.items else None
                conflicts += 1
                if deadline.passed:
                    raise wait.plain_error()
                await pause_after_conflict(conflicts)
                # After repeated conflicts, the pause before a retry is longer, so read the counter again in case it has
                # changed during the pause.
                if conflicts > 1:
                    current_item = await self._read(deadline)

    async def set(self, value: int, *, guards: Guards = DEFAULT, timeout: TimeoutArg = DEFAULT) -> None:
        """Set the number unconditionally. Raise ConfigError for a fraction, and the errors of `AsyncClient.put`."""
        await self._client.put(self._key, str(_whole("value", value)), guards=guards, timeout=timeout)

    # This is no attribute from `__init__`, because a counter that an earlier release has pickled would lack it.
    @cached_property
    def _contact(self) -> Contact:
        return Contact()

    async def _read(self, deadline: Deadline) -> KeyValue | None:
        with self._contact.request():
            return await self._client.get(self._key, serializable=False, timeout=deadline.for_request())

    @asynccontextmanager
    async def _hold_mutex(self, wait: TimedWait) -> AsyncIterator[None]:
        """Run the block as one call, and under this instance's mutex. Raise DeadlineExceeded if that comes too late."""
        with one_call(self._client):
            async with raise_after(wait.deadline.remaining(), wait.error):
                await self._mutex.acquire()
            try:
                yield
            finally:
                self._mutex.release()

    def _parse_number(self, item: KeyValue | None) -> int:
        if item is None:
            return 0
        try:
            return int(item.value)
        except ValueError:
            raise self._condition_failed(
                f"holds {item.value[:40]!r}, which is not a number", item, "NOT_A_NUMBER"
            ) from None

    def _check_bounds(self, number: int, item: KeyValue | None, at_least: int | None, at_most: int | None) -> None:
        if at_least is not None and number < at_least:
            raise self._condition_failed(f"would be {number}, below {at_least}", item, "OUT_OF_BOUNDS")
        if at_most is not None and number > at_most:
            raise self._condition_failed(f"would be {number}, above {at_most}", item, "OUT_OF_BOUNDS")

    def _condition_failed(self, reason: str, item: KeyValue | None, code: str) -> ConditionFailed:
        error = ConditionFailed(f"counter {self._name!r} {reason}", code=code)
        error.key = self._key
        error.current = item
        return error


def _whole(field: str, number: int) -> int:
    """Convert `number` to an int, because a stored "1.0" would be unreadable. Raise ConfigError for a fraction."""
    whole = int(number)
    if isinstance(number, Number) and whole != number:
        raise ConfigError(field, f"{number} is not a whole number; round it, or count in a smaller unit")
    return whole
