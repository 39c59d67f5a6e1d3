"""Writes keys for the key browser. Every write is conditional, so that it never destroys what the user has not seen.

A write whose condition fails changes nothing, and returns the current state under "conflict".
"""

from __future__ import annotations

from typing import Any

from raftkv.client import AsyncClient, ConditionFailed, Delete, DeleteResult, Key
from raftkv.dashboard.keys import whole_version
from raftkv.recipes.for_cli import parse_queue_key

# Deleting a prefix with a million keys takes longer than the client's usual timeout.
PREFIX_TIMEOUT_S = 300.0
QUEUE_KEY_REFUSAL = (
    "Not saved: this key belongs to an item of a queue, which counts a write as a delivery. "
    "To change an item, open it under Queues and choose “Correct the value”. To add one, use Queue.put."
)


async def put(client: AsyncClient, key: bytes, value: bytes, revision: int) -> dict[str, Any]:
    """Write a key if it was last changed in `revision`, and keep its lease. With revision 0, the key must not exist.

    Raises:
        ValueError: the key belongs to an item of a queue.
    """
    # A write of an item counts as a delivery and wakes no consumer. A new key could duplicate an item that has just
    # been processed or has died, and a claim that is written by hand would block its item for good.
    if parse_queue_key(key):
        raise ValueError(QUEUE_KEY_REFUSAL)
    try:
        result = await client.put(key, value, if_revision=revision, ignore_lease=revision > 0)
    except ConditionFailed as error:
        return _conflict(error)
    return {"revision": result.revision}


async def delete(client: AsyncClient, key: bytes, revision: int) -> dict[str, Any]:
    """Delete a key if it was last changed in `revision`."""
    try:
        return {"deleted": (await client.delete(key, if_revision=revision)).deleted}
    except ConditionFailed as error:
        return _conflict(error)


async def count(client: AsyncClient, prefix: bytes) -> dict[str, Any]:
    """Return the number of keys with `prefix`, and the revision of that count, which `delete_prefix` takes."""
    result = await client.range(prefix, prefix=True, count_only=True, serializable=False)
    return {"count": result.count, "revision": result.revision}


async def delete_prefix(client: AsyncClient, prefix: bytes, revision: int) -> dict[str, Any]:
    """Delete all keys with `prefix`, unless any of them was created after `revision`, at which `count` counted them."""
    if not prefix:
        raise ValueError("prefix: must not be empty, because the page does not delete all keys")
    has_no_new_key = Key(prefix, prefix=True).create_revision <= revision
    result = await client.txn().when(has_no_new_key).then(Delete(prefix, prefix=True)).commit(timeout=PREFIX_TIMEOUT_S)
    if not result.succeeded:
        return {"conflict": await count(client, prefix)}
    (deletion,) = result.results
    assert isinstance(deletion, DeleteResult)
    return {"deleted": deletion.deleted}


def _conflict(error: ConditionFailed) -> dict[str, Any]:
    if error.code != "CONDITION_FAILED":
        raise error
    return {"conflict": whole_version(error.current)}
