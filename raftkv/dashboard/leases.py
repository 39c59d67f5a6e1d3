"""Leases for the page, and the locks and elections that are held through them.

A contender for a lock or in an election has the key `<name>/<its lease id in hex>`. The oldest key of a name holds it,
and the revision that created the key is its fence. So the keys of the leases lead to all names, without a scan.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from typing import Any

from raftkv.client import AsyncClient, LeaseInfo, LeaseNotFound
from raftkv.dashboard.keys import as_text
from raftkv.dashboard.node_feed import now

LEASES_SHOWN = 100
KEYS_PER_LEASE = 5
QUEUE_SHOWN = 100
REFRESH_S = 1.0
"""A renewal leaves no trace in the log, so leases are read this often even if nothing was committed."""
PAUSE_PER_CALL_S = 0.05
"""The pause after a refresh grows with its calls, so that many leases cost the cluster no more than a few."""


async def follow_leases(client: AsyncClient, commit: Callable[[], int]) -> AsyncGenerator[dict[str, Any], None]:
    """Yield the leases and locks, and again soon after `commit()`, the cluster's commit index, has changed."""
    while True:
        seen, began = commit(), now()
        ids = sorted(await client.leases())
        infos = await asyncio.gather(*(_info(client, each) for each in ids[:LEASES_SHOWN]))
        at = now()
        leases = [info for info in infos if info is not None]
        names = sorted({name for lease in leases for key in lease.keys if (name := _name_of(key, lease.id))})
        locks = await asyncio.gather(*(_lock(client, name) for name in names[:LEASES_SHOWN]))
        yield {
            "count": len(ids),
            "leases": [_lease(lease, at) for lease in leases],
            "locks": [lock for lock in locks if lock["queue"]],
        }
        await asyncio.sleep(PAUSE_PER_CALL_S * (2 + len(leases) + len(locks)))
        while commit() == seen and now() < began + REFRESH_S:  # noqa: ASYNC110 - it looks at a number in memory
            await asyncio.sleep(PAUSE_PER_CALL_S)


async def _info(client: AsyncClient, lease: int) -> LeaseInfo | None:
    try:
        return await client.lease_info(lease, keys=True)
    except LeaseNotFound:
        return None  # it has just ended


def _name_of(key: bytes, lease: int) -> bytes:
    """The name for which this key contends; empty if it is an ordinary key."""
    name, _, suffix = key.rpartition(b"/")
    return name if lease and suffix == b"%x" % lease else b""


def _lease(lease: LeaseInfo, at: float) -> dict[str, Any]:
    return {
        "id": f"{lease.id:x}",
        "ttl": lease.granted_s,
        "ends": at + lease.remaining_s,
        "keys": [as_text(key) for key in lease.keys[:KEYS_PER_LEASE]],
        "keyCount": len(lease.keys),
    }


async def _lock(client: AsyncClient, name: bytes) -> dict[str, Any]:
    found = await client.range(name + b"/", prefix=True, sort="create", limit=QUEUE_SHOWN)
    queue = [
        {"owner": as_text(item.value), "lease": f"{item.lease:x}", "fence": item.create_revision}
        for item in found.items
        if _name_of(item.key, item.lease) == name
    ]
    return {"name": as_text(name), "queue": queue, "more": found.count - len(found.items)}
