"""Helpers for transactions: retries after a lost response or a conflict, and reserving space under a quota.

etcd does not deduplicate requests. An attempt that got no response may be executed long after its retry, for example
when a frozen leader wakes up. Such an attempt is called a *late copy*. So the condition of a write that is repeated
must stay false once the write has got a response, or else the late copy must be harmless. A compare-and-swap on an
existing key is safe as it is. `overwrite` adds such a condition to an unconditional write. `Repeater` adds one to a
write that creates a key which may be deleted again.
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
    Guards,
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

# `Repeater` nests a transaction only if it has at most this many operations, because etcd's limit of 128 operations
# includes those of the enclosing transactions.
NESTED_OPS_MAX: Final = 100


def write_timeout(client: AsyncClient, unknown_count: int) -> TimeoutArg:
    """Return the timeout for one attempt of a write that is retried if its outcome is unknown.

    `unknown_count` is the number of earlier attempts that have ended with an unknown outcome.
    """
    return DEFAULT if client.is_raftkv else repeatable_timeout(client.default_timeout, unknown_count)


async def overwrite(
    client: AsyncClient, keys: Sequence[Key], ops: Sequence[Op], commit: Callable[[Branches], Awaitable[TxnResult]]
) -> TxnResult:
    """Execute `ops` through the function `commit`, which may retry them.

    The transaction is conditional on the mod revisions of `keys`, so an attempt that the cluster executes late cannot
    undo a later put of those keys.
    """
    revision = client.revision
    while True:
        result = await commit(Branches(when=tuple(key.mod_revision <= revision for key in keys), then=tuple(ops)))
        if result.succeeded:
            return result
        revision = result.revision


class Repeater:
    """Commits transactions so that, once one of them has got a response, no earlier attempt can still be executed.

    On etcd, each transaction requires that the key `<name>/.<kind>/retried` has not changed since the transaction was
    sent. A transaction that follows an unknown outcome also puts that key. So the key exists only if a response was
    ever lost.

    Args:
        recipe_key: any key below `<name>/.<kind>/`.
    """

    def __init__(self, client: AsyncClient, recipe_key: bytes) -> None:
        self._client = client
        self._recipe_key = recipe_key
        # The number of attempts with an unknown outcome since the last response.
        self._unknown_count = 0

    async def commit(self, branches: Branches, guards: Guards = ()) -> TxnResult:
        """Make one attempt to commit `branches`, like `client.commit`. The caller retries after `OutcomeUnknown`."""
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
        except OutcomeUnknown, asyncio.CancelledError:
            self._unknown_count += 1
            raise
        self._unknown_count = 0
        assert isinstance(result, TxnResult), "a transaction must return a TxnResult"
        return result

    async def _commit_flat(
        self, branches: Branches, marker: bytes, marks: Sequence[Op], commit: Callable[[Branches], Awaitable[TxnResult]]
    ) -> TxnResult:
        """Commit a transaction that is too large to nest, with the added condition that the key `marker` is unchanged.

        `marks` holds the put of `marker`, if one is needed. If the transaction's own condition fails, that put costs
        another request.
        """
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
    client: AsyncClient, branches: Branches, guards: Guards = (), *, repeater: Repeater | None = None
) -> TxnResult:
    """Commit an idempotent transaction, retrying while its outcome is unknown.

    The transaction takes effect only if all locks in `guards` are still held. Pass a `repeater`, unless it is harmless
    if the cluster executes an earlier attempt late.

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
        except Unavailable, InvalidRequest:
            if unknown_outcome is None:
                raise
            break
    assert unknown_outcome is not None
    raise unknown_outcome


def ranges_of(result: TxnResult) -> list[RangeResult]:
    """Return the result of each `Get` of the executed branch."""
    return [read for read in result.results if isinstance(read, RangeResult)]


def items_from_gets(result: TxnResult) -> list[KeyValue | None]:
    """Return the item read by each `Get` of the executed branch, with None for a key that does not exist."""
    return [read.items[0] if read.items else None for read in ranges_of(result)]


async def pause_after_conflict(conflicts: int) -> None:
    """Sleep for a randomized exponential backoff. `conflicts` is the number of consecutive conflicts so far."""
    await asyncio.sleep(Backoff(0.002, 0.25, jitter=1).pause_s(conflicts))


def keep_room(spare_key: bytes, size: int) -> Branches:
    """Return the operation that puts `spare_key` with a value of `size` bytes, unless its value is already that large.

    A consumer needs a key of its own to claim work. If producers could fill the quota, no consumer could claim work and
    drain it. So a producer also puts a *spare* key unless it exists, and a consumer deletes the spare key in the
    transaction that puts its claim. That exchange does not raise the usage, so the cluster always allows it. Before a
    producer can add more work, it needs space for a new spare key.
    """
    value = b"." * size
    return Branches(when=(Key(spare_key).value > value[:-1],), otherwise=(Put(spare_key, value),))
