"""Leases for the page, and the locks and elections that are held through them.

A contender for a lock or in an election has the key `<name>/<its lease id in hex>`. The oldest key of a name holds it,
and the revision that created the key is its fence. So the keys of the leases lead to all names, without a scan.

A watch says which leases to read again. Renewals leave no trace in the log, and the watch rests on a busy cluster, so
all leases are also read in turn.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from typing import Any

from raftkv.client import AsyncClient, LeaseInfo, LeaseNotFound, RaftkvError
from raftkv.dashboard import load
from raftkv.dashboard.keys import REST_S, UPDATE_S, as_text
from raftkv.dashboard.node_feed import now

LEASES_SHOWN = 100
KEYS_PER_LEASE = 5
QUEUE_SHOWN = 100
REFRESH_S = 1.0
"""A lease that was not read for this long is read again, at most one in each update."""
CHANGES_PER_UPDATE_MAX = 20
"""If more keys change than this, the watch rests."""
LIST_S_PER_LEASE = 0.0005
"""The list of all leases is read less often the longer it is."""


class _LeaseView:
    """The leases that are shown, and their locks."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.count = 0
        self._leases: dict[int, tuple[LeaseInfo, float]] = {}  # with the time at which each was read
        self._locks: dict[bytes, dict[str, Any]] = {}
        self._due: set[int] = set()  # leases to read at the next update
        self._changes = 0  # since the last update

    async def watch(self, first: bytes, end: bytes) -> None:
        """Note the leases whose keys change in this range, until cancelled."""
        has_rested = False
        while True:
            with contextlib.suppress(RaftkvError):  # the user may lack the right to watch everything
                async with self._client.watch(first, end, prev=True) as watch:
                    if not has_rested:
                        self._due.update(self._leases)  # they may have changed before the watch began
                    async for event in watch:
                        self._due.update(
                            item.lease
                            for item in (event.item, event.previous)
                            if item is not None and item.lease in self._leases
                        )
                        self._changes += 1
                        if self._changes > CHANGES_PER_UPDATE_MAX:
                            break
            await asyncio.sleep(REST_S)
            has_rested = True

    async def read_list(self) -> None:
        """Note the leases that have come or gone."""
        ids = set(await self._client.leases())
        self.count = len(ids)
        room = LEASES_SHOWN - len(ids & self._leases.keys())
        self._due.update(self._leases.keys() - ids, sorted(ids - self._leases.keys())[:room])

    async def update(self) -> bool:
        """Read the leases that are due, and their locks. Returns whether there were any."""
        leases = self._leases
        oldest = min(leases, key=lambda each: leases[each][1], default=0)
        if oldest and now() > leases[oldest][1] + REFRESH_S:
            self._due.add(oldest)
        due, self._changes = list(self._due), 0
        self._due = self._due - leases.keys()  # a new lease is read twice: the watch ignores it until it is known
        touched = [leases[each][0] for each in due if each in leases]
        for lease, info in zip(due, await asyncio.gather(*(_info(self._client, each) for each in due)), strict=True):
            if info is None:
                leases.pop(lease, None)
                self._due.discard(lease)
            else:
                leases[lease] = (info, now())
                touched.append(info)
        found = {name for info in touched for key in info.keys if (name := _name_of(key, info.id))}
        names = [*(found & self._locks.keys()), *sorted(found - self._locks.keys())[: LEASES_SHOWN - len(self._locks)]]
        self._locks.update(
            zip(names, await asyncio.gather(*(_lock(self._client, each) for each in names)), strict=True)
        )
        known = {f"{each:x}" for each in leases}  # no other lease would make this view read a lock again
        self._locks = {
            name: lock
            for name, lock in sorted(self._locks.items())
            if any(each["lease"] in known for each in lock["queue"])
        }
        return bool(due)

    def shown(self) -> dict[str, Any]:
        leases = [_lease(*self._leases[each]) for each in sorted(self._leases)]
        return {"count": self.count, "leases": leases, "locks": list(self._locks.values())}


async def follow_leases(client: AsyncClient, commit: Callable[[], int]) -> AsyncGenerator[dict[str, Any], None]:
    """Yield the leases and locks, and again when they change. `commit` returns the cluster's commit index."""
    view, skipped = _LeaseView(client), load.KEY.encode()  # the test load has no lease
    watches = [asyncio.create_task(view.watch(*span)) for span in ((b"\0", skipped), (skipped + b"\0", b"\0"))]
    listed_commit, list_at = -1, 0.0
    try:
        while True:
            if must_list := commit() != listed_commit and now() >= list_at:
                listed_commit = commit()
                await view.read_list()
                list_at = now() + view.count * LIST_S_PER_LEASE
            if await view.update() or must_list:
                yield view.shown()
            await asyncio.sleep(UPDATE_S)
    finally:
        for task in watches:
            task.cancel()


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
