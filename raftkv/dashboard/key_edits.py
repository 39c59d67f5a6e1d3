"""Writes keys for the key browser. Every write is conditional, so that it never destroys what the user has not seen.

A write whose condition fails changes nothing, and returns the current state under "conflict".
"""

from __future__ import annotations

from typing import Any

from raftkv.client import AsyncClient, ConditionFailed, Delete, DeleteResult, Key
from raftkv.dashboard.keys import whole_version

PREFIX_TIMEOUT_S = 300.0  # deleting a million keys takes longer than the usual timeout


async def put(client: AsyncClient, key: bytes, value: bytes, revision: int) -> dict[str, Any]:
    """Write a key if it was last changed in `revision`, and keep its lease. Revision 0 creates the key."""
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
    """Return how many keys `delete_prefix` would delete, and the revision with which to confirm that."""
    result = await client.range(prefix, prefix=True, count_only=True, serializable=False)
    return {"count": result.count, "revision": result.revision}


async def delete_prefix(client: AsyncClient, prefix: bytes, revision: int) -> dict[str, Any]:
    """Delete all keys with a prefix, unless one of them was created after they were counted in `revision`."""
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
