"""Helpers for transactions: retries after a lost response or a conflict, and room under a quota."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from raftkv.backoff import Backoff
from raftkv.client import (
    AsyncClient,
    Branches,
    Guard,
    Key,
    KeyValue,
    OutcomeUnknown,
    Put,
    RangeResult,
    TxnResult,
    Unavailable,
)
from raftkv.recipes.support.names import WRITE_ATTEMPTS_MAX


async def commit_with_retries(client: AsyncClient, branches: Branches, guards: Sequence[Guard] = ()) -> TxnResult:
    """Commit an idempotent transaction, retrying while its outcome is unknown.

    The transaction takes effect only if all locks in `guards` are still held.

    Raises:
        Unavailable: the cluster could not serve the first attempt, so the transaction has not taken effect.
        OutcomeUnknown: an attempt may have committed, and the retries ran out or found the cluster unavailable.
    """
    unknown_outcome: OutcomeUnknown | None = None
    for _ in range(WRITE_ATTEMPTS_MAX):
        try:
            return await client.commit(branches, guards=guards)
        except OutcomeUnknown as error:
            unknown_outcome = error
        except Unavailable:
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
