"""A counter that many processes can change at the same time, within bounds.

The key `<name>/.counter/value` holds the number as decimal text. Each change is a compare-and-swap. If another process
changed the number first, the change is retried with the new number. A client's concurrent additions share one write.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Number
from typing import NamedTuple, Self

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
    Text,
    TimeoutArg,
)
from raftkv.client.for_recipes import cancel_on_caller_deadline, check_seconds
from raftkv.recipes.support.names import Named, recipe_key_prefix
from raftkv.recipes.support.shared_writes import Change, submit
from raftkv.recipes.support.sync_async_checks import check_client
from raftkv.recipes.support.transactions import items_from_gets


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

    Concurrent `add` calls through one client share a write, even if each has its own instance. They take effect in
    order, and each keeps its own result, bounds, timeout and guards.
    """

    def __init__(self, client: AsyncClient, name: Text) -> None:
        check_client(client, AsyncClient)
        self._client = client
        self._name = name
        self._key = recipe_key_prefix(name, kind="counter") + b"value"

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
            timeout: total seconds for all attempts. None retries forever. 0 makes one attempt, which follows the
                client's earlier calls.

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
        addition = _Addition(self, _whole("amount", amount), at_least, at_most)
        subject = f"counter {self._name!r}"
        count = await submit(self._client, self._key, addition, subject=subject, guards=guards, timeout_s=timeout)
        return count.number

    async def set(self, value: int, *, guards: Guards = DEFAULT, timeout: TimeoutArg = DEFAULT) -> None:
        """Set the number unconditionally. Raise ConfigError for a fraction, and the errors of `AsyncClient.put`."""
        await self._client.put(self._key, str(_whole("value", value)), guards=guards, timeout=timeout)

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


class _Count(NamedTuple):
    """The counter's number, possibly with changes that are not written yet, and the stored item on which it builds."""

    number: int
    text: bytes
    item: KeyValue | None


@dataclass(slots=True)
class _Addition(Change[_Count]):
    """One call of `Counter.add`."""

    counter: Counter
    amount: int
    at_least: int | None
    at_most: int | None

    async def read(self, timeout: TimeoutArg) -> _Count:
        counter = self.counter
        return self._count_in(await counter._client.get(counter._key, serializable=False, timeout=timeout))

    def apply(self, state: _Count) -> _Count:
        number = state.number + self.amount
        self.counter._check_bounds(number, state.item, self.at_least, self.at_most)
        # Python refuses to format a number with too many digits. Doing it here fails only this call.
        return _Count(number, b"%d" % number, state.item)

    async def write(
        self, before: _Count, after: _Count, changes: Sequence[Self], guards: Guards, timeout: TimeoutArg
    ) -> _Count | None:
        key = self.counter._key
        # This `==` builds a transaction condition, not a bool.
        unchanged = Key(key).mod_revision == (0 if before.item is None else before.item.mod_revision)
        branches = Branches(when=(unchanged,), then=(Put(key, after.text),), otherwise=(Get(key),))
        result = await self.counter._client.commit(branches, guards=guards, timeout=timeout)
        return None if result.succeeded else self._count_in(*items_from_gets(result))

    def _count_in(self, item: KeyValue | None) -> _Count:
        return _Count(self.counter._parse_number(item), b"" if item is None else item.value, item)


def _whole(field: str, number: int) -> int:
    """Convert `number` to an int, because a stored "1.0" would be unreadable. Raise ConfigError for a fraction."""
    whole = int(number)
    if isinstance(number, Number) and whole != number:
        raise ConfigError(field, f"{number} is not a whole number; round it, or count in a smaller unit")
    return whole
