"""Transactions that recipes repeat: after a lost answer, and after a conflict with another writer."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from raftkv.client import AsyncClient, Guard, KeyValue, OutcomeUnknown, RangeResult, TxnResult, Unavailable
from raftkv.client.txn import Branches
from raftkv.recipes.names import TRIES_MAX


async def commit_repeatable(client: AsyncClient, branches: Branches, guards: Sequence[Guard] = ()) -> TxnResult:
    """Commit a transaction that does no harm when it is repeated, and repeat it while its outcome is unknown.

    Raises Unavailable only if no attempt can have taken effect.
    """
    unknown: OutcomeUnknown | None = None
    for _ in range(TRIES_MAX):
        try:
            return await client.commit(branches, guards=guards)
        except OutcomeUnknown as error:
            unknown = error
        except Unavailable:
            if unknown is None:
                raise
            break
    assert unknown is not None
    raise unknown


def items_read(result: TxnResult) -> list[KeyValue | None]:
    """For each `Get` of the branch that was carried out: its key, or None if that does not exist."""
    return [each.items[0] if each.items else None for each in result.results if isinstance(each, RangeResult)]


async def pause_after_conflict(conflicts: int) -> None:
    """Wait a random time that grows with the number of conflicts in a row, so that writers stop meeting."""
    await asyncio.sleep(random.uniform(0, 0.002 * 2 ** min(conflicts, 7)))
