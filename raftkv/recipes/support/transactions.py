"""Helpers for transactions: retries after a lost response or a conflict, and room under a quota.

etcd does not deduplicate requests. An attempt that got no response may be executed long after its retry, for example
when a frozen leader wakes up. So the condition of a write that is repeated must stay false once the write has been
answered, or else this *late copy* must be harmless. A compare-and-swap on an existing key is safe as it is. `overwrite`
adds a condition to an unconditional write, and `Repeater` to one that creates a key which may be deleted again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    Get,
    Guard,
    InvalidRequest,
    Key,
    KeyValue,
    Op,
    OutcomeUnknown,
    Put,
    RangeResult,
    TimeoutArg,
    TxnResult,
    Unavailable,
)
from raftkv.client.for_recipes import repeatable_timeout
from raftkv.common.backoff import Backoff
from raftkv.recipes.support.names import WRITE_ATTEMPTS_MAX

NESTED_OPS_MAX: Final = 100  # etcd's limit of 128 operations includes those of the enclosing transactions


def write_timeout(client: AsyncClient, unknown_count: int) -> TimeoutArg:
    """Return the timeout for a write that will be repeated if need be, after `unknown_count` unknown outcomes."""
    return DEFAULT if client.is_raftkv else repeatable_timeout(client.default_timeout, unknown_count)


async def overwrite(
    client: AsyncClient, keys: Sequence[Key], ops: Sequence[Op], commit: Callable[[Branches], Awaitable[TxnResult]]
) -> TxnResult:
    """Execute `ops` through `commit`, which may repeat them, so that no late copy undoes a later put of `keys`."""
    revision = client.revision
    while True:
        result = await commit(Branches(when=tuple(key.mod_revision <= revision for key in keys), then=tuple(ops)))
        if result.succeeded:
            return result
        revision = result.revision


class Repeater:
    """Commits transactions so that, once one of them has been answered, no earlier one can still be executed.

    On etcd, each requires that the key `<name>/.<kind>/retried` has not changed since it was sent. The one that follows
    an unknown outcome also puts that key. So the key exists only if a response was ever lost.

    Args:
        recipe_key: any key below `<name>/.<kind>/`.
    """

    def __init__(self, client: AsyncClient, recipe_key: bytes) -> None:
        self._client = client
        self._recipe_key = recipe_key
        self._unknown_count = 0  # the attempts since the last answer

    async def commit(self, branches: Branches, guards: Sequence[Guard] = ()) -> TxnResult:
        """Make one attempt, like `client.commit`."""
        client = self._client
        if client.is_raftkv:
            return await client.commit(branches, guards=guards)
        name, _, rest = self._recipe_key.partition(b"/.")
        marker = b"%s/.%s/retried" % (name, rest.partition(b"/")[0])
        marks = (Put(marker),) if self._unknown_count else ()
        commit = partial(client.commit, guards=guards, timeout=write_timeout(client, self._unknown_count))
        try:
            if branches.otherwise or len(branches.then) <= NESTED_OPS_MAX:
                (result, *_) = (await overwrite(client, [Key(marker)], (branches, *marks), commit)).results
            else:
                result = await self._commit_flat(branches, marker, marks, commit)
        except (OutcomeUnknown, asyncio.CancelledError):
            self._unknown_count += 1
            raise
        self._unknown_count = 0
        assert isinstance(result, TxnResult), "a transaction must return a TxnResult"
        return result

    async def _commit_flat(
        self, branches: Branches, marker: bytes, marks: Sequence[Op], commit: Callable[[Branches], Awaitable[TxnResult]]
    ) -> TxnResult:
        """Commit a large transaction without nesting it, at the cost of another request if its condition fails."""
        revision = self._client.revision
        while True:
            when = (*branches.when, Key(marker).mod_revision <= revision)
            result = await commit(Branches(when, (*branches.then, *marks), (Get(marker),)))
            if result.succeeded:
                return replace(result, results=result.results[: len(branches.then)])
            (stored,) = items_from_gets(result)
            if stored is None or stored.mod_revision <= revision:
                if marks:
                    await overwrite(self._client, [Key(marker)], marks, commit)
                return replace(result, results=())
            revision = result.revision


async def commit_with_retries(
    client: AsyncClient, branches: Branches, guards: Sequence[Guard] = (), *, repeater: Repeater | None = None
) -> TxnResult:
    """Commit an idempotent transaction, retrying while its outcome is unknown.

    The transaction takes effect only if all locks in `guards` are still held. It needs a `repeater` unless its late
    copies are harmless.

    Raises:
        Unavailable: the cluster could not serve the first attempt, so the transaction has not taken effect.
        OutcomeUnknown: an attempt may have committed, and the retries ran out, failed or were refused.
    """
    unknown_outcome: OutcomeUnknown | None = None
    for attempt in range(WRITE_ATTEMPTS_MAX):
        try:
            if repeater is not None:
                return await repeater.commit(branches, guards)
            return await client.commit(branches, guards=guards, timeout=write_timeout(client, attempt))
        except OutcomeUnknown as error:
            unknown_outcome = error
        except (Unavailable, InvalidRequest):
            if unknown_outcome is None:
                raise
            break
    assert unknown_outcome is not None
    raise unknown_outcome


def items_from_gets(result: TxnResult) -> list[KeyValue | None]:
    """Return the item read by each `Get` of the executed branch, with None for a key that does not exist."""
    return [read.items[0] if read.items else None for read in result.results if isinstance(read, RangeResult)]


async def pause_after_conflict(conflicts: int) -> None:
    """Sleep for a randomized exponential backoff. `conflicts` is the number of consecutive conflicts so far."""
    await asyncio.sleep(Backoff(0.002, 0.25, jitter=1).pause_s(conflicts))


def keep_room(spare_key: bytes, size: int) -> Branches:
    """Return the operation that puts the spare key with a value of `size` bytes, unless it has at least that many.

    A consumer needs a key of its own to claim work. If producers could fill the quota, nobody could drain it. So a
    producer also puts a *spare* key unless it exists, and a consumer deletes it in the transaction that puts its claim.
    That does not raise the usage, so the cluster always allows it. Before a producer can add more, it needs room for a
    new spare.
    """
    value = b"." * size
    return Branches(when=(Key(spare_key).value > value[:-1],), otherwise=(Put(spare_key, value),))
