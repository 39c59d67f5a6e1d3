"""The dashboard's Locks and Leases views for etcd.

etcd lacks the gRPC service `Samples`, which streams pages of locks and leases for display.

In a lock or an election, each contender has the key `<name>/<its lease id in hex>`. The contender with the oldest
key is the holder. The leases' keys therefore reveal all lock names, and no full scan is needed.

A watch marks a lease as *stale* when one of its keys changes. A periodic *update* rereads the stale leases. The watch
misses renewals, and it is paused on a busy cluster. So the leases are also polled round-robin.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from typing import Any, NamedTuple

from raftkv.client import AsyncClient, LeaseInfo, LeaseNotFound, PermissionDenied, RaftkvError
from raftkv.dashboard import load
from raftkv.dashboard.keys import as_text, contender_row
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.dashboard.watched_keys import UPDATE_INTERVAL_S, WATCH_PAUSE_S

LEASES_SHOWN = 100
# The maximum number of keys that are shown for one lease.
KEYS_PER_LEASE = 5
# The maximum number of contenders that are shown for one lock.
QUEUE_SHOWN = 100
REFRESH_S = 1.0
"""A lease that was not read for this long is polled. Each update polls at most one lease."""
CHANGES_PER_UPDATE_MAX = 20
"""If more keys than this change between two updates, the watch is closed for `WATCH_PAUSE_S`."""
LIST_S_PER_LEASE = 0.0005
"""Each lease adds this much to the minimum interval between reads of the lease list: 1 s for 2,000 leases."""


class _PolledLease(NamedTuple):
    info: LeaseInfo
    # The `dashboard_time` at which the lease was read, in seconds since 1970.
    read_at: float
    # If the user may not read all keys of the lease, `info` lists none of them.
    has_unreadable_keys: bool


class _LeaseTracker:
    """The leases that are shown, and their locks."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        # The number of leases in the cluster, including those that are not shown.
        self.lease_count = 0
        self._leases: dict[int, _PolledLease] = {}  # by lease id
        # Maps the name of each lock to its row in the browser's table.
        self._locks: dict[bytes, dict[str, Any]] = {}
        # Whether the user was denied the keys of a lease or of a lock.
        self._was_denied = False
        # The leases to read at the next update.
        self._stale_ids: set[int] = set()
        # The number of watch events since the last update.
        self._change_count = 0

    async def watch(self, start: bytes, end: bytes) -> None:
        """Mark leases as stale when their keys in this range change, until cancelled."""
        has_paused = False
        while True:
            # The user may lack the permission to watch all keys.
            with contextlib.suppress(RaftkvError):
                async with self._client.watch(start, end, prev=True) as watch:
                    # Mark all leases as stale only when the first watch begins. When the watch is reopened after a
                    # pause, rereading all leases would burden a busy cluster, so rely on polling instead.
                    if not has_paused:
                        # The leases may have changed before the watch began.
                        self._stale_ids.update(self._leases)
                    async for event in watch:
                        self._stale_ids.update(
                            item.lease
                            for item in (event.item, event.previous)
                            if item is not None and item.lease in self._leases
                        )
                        self._change_count += 1
                        if self._change_count > CHANGES_PER_UPDATE_MAX:
                            break
            await asyncio.sleep(WATCH_PAUSE_S)
            has_paused = True

    async def read_list(self) -> None:
        """Read the list of all leases, and mark new and removed leases as stale."""
        ids = set(await self._client.leases())
        self.lease_count = len(ids)
        free_rows = LEASES_SHOWN - len(ids & self._leases.keys())
        self._stale_ids.update(self._leases.keys() - ids, sorted(ids - self._leases.keys())[:free_rows])

    async def update(self) -> bool:
        """Read the stale leases and their locks. Return whether any lease was stale."""
        leases = self._leases
        least_recently_read_id = min(leases, key=lambda lease_id: leases[lease_id].read_at, default=0)
        if least_recently_read_id and dashboard_time() > leases[least_recently_read_id].read_at + REFRESH_S:
            self._stale_ids.add(least_recently_read_id)
        stale_ids = list(self._stale_ids)
        self._change_count = 0
        # The watch tracks only the leases in `leases`, so it misses any change during the first read of a new lease.
        # Therefore keep the new leases marked as stale, and the next update reads them again.
        self._stale_ids = self._stale_ids - leases.keys()
        changed_leases = [leases[lease_id].info for lease_id in stale_ids if lease_id in leases]
        results = await asyncio.gather(*(_read_lease(self._client, lease_id) for lease_id in stale_ids))
        for lease_id, lease in zip(stale_ids, results, strict=True):
            if lease is None:
                leases.pop(lease_id, None)
                self._stale_ids.discard(lease_id)
            else:
                leases[lease_id] = lease
                changed_leases.append(lease.info)
                self._was_denied |= lease.has_unreadable_keys
        changed_names = {name for info in changed_leases for key in info.keys if (name := _lock_name(key, info.id))}
        names = [
            *(changed_names & self._locks.keys()),
            *sorted(changed_names - self._locks.keys())[: LEASES_SHOWN - len(self._locks)],
        ]
        await asyncio.gather(*map(self._update_lock, names))
        # Keep a lock only if a contender's lease is shown. Otherwise nothing would refresh the lock.
        shown_ids = {f"{lease_id:x}" for lease_id in leases}
        self._locks = {
            name: lock
            for name, lock in sorted(self._locks.items())
            if any(contender["lease"] in shown_ids for contender in lock["queue"])
        }
        return bool(stale_ids)

    async def _update_lock(self, name: bytes) -> None:
        try:
            self._locks[name] = await _read_lock(self._client, name)
        except PermissionDenied:
            # One lock that the user may not read must not hide all others.
            self._locks.pop(name, None)
            self._was_denied = True

    def page(self) -> dict[str, Any]:
        """Return the data for the browser."""
        leases = [_lease_row(*self._leases[lease_id]) for lease_id in sorted(self._leases)]
        return {
            "count": self.lease_count,
            "leases": leases,
            "locks": list(self._locks.values()),
            "mayOmitLocks": self._was_denied,
        }


async def follow_leases(client: AsyncClient, commit_index: Callable[[], int]) -> AsyncGenerator[dict[str, Any]]:
    """Yield the leases and locks now and whenever they change.

    `commit_index` returns the cluster's commit index. The list of leases is reread only after that index has changed.
    """
    tracker = _LeaseTracker(client)
    load_key = load.KEY.encode()
    # The dashboard's test traffic writes `load_key`, which changes often and has no lease. Watch the keys before it and
    # the keys after it. As in etcd, b"\0" leaves a range open at that side.
    watches = [asyncio.create_task(tracker.watch(*span)) for span in ((b"\0", load_key), (load_key + b"\0", b"\0"))]
    commit_at_last_list = -1
    next_list_at = 0.0
    try:
        while True:
            if must_list := commit_index() != commit_at_last_list and dashboard_time() >= next_list_at:
                commit_at_last_list = commit_index()
                await tracker.read_list()
                next_list_at = dashboard_time() + tracker.lease_count * LIST_S_PER_LEASE
            if await tracker.update() or must_list:
                yield tracker.page()
            await asyncio.sleep(UPDATE_INTERVAL_S)
    finally:
        for task in watches:
            task.cancel()


async def _read_lease(client: AsyncClient, lease_id: int) -> _PolledLease | None:
    try:
        with contextlib.suppress(PermissionDenied):
            return _PolledLease(
                await client.lease_info(lease_id, keys=True), dashboard_time(), has_unreadable_keys=False
            )
        return _PolledLease(await client.lease_info(lease_id), dashboard_time(), has_unreadable_keys=True)
    except LeaseNotFound:
        # The lease has just expired or been revoked.
        return None


def _lock_name(key: bytes, lease_id: int) -> bytes:
    """Return the name of the lock that this key contends for, or b"" for an ordinary key."""
    name, _, suffix = key.rpartition(b"/")
    return name if lease_id and suffix == b"%x" % lease_id else b""


def _lease_row(lease: LeaseInfo, read_at: float, has_unreadable_keys: bool) -> dict[str, Any]:
    return {
        "id": f"{lease.id:x}",
        "ttl": lease.granted_s,
        # The Unix time at which the lease expires unless it is renewed.
        "ends": read_at + lease.remaining_s,
        "keys": [as_text(key) for key in lease.keys[:KEYS_PER_LEASE]],
        "keyIds": [key.hex() for key in lease.keys[:KEYS_PER_LEASE]],
        "keyCount": len(lease.keys),
        "hasUnreadableKeys": has_unreadable_keys,
    }


async def _read_lock(client: AsyncClient, name: bytes) -> dict[str, Any]:
    result = await client.range(name + b"/", prefix=True, sort="create", limit=QUEUE_SHOWN)
    queue = [contender_row(item) for item in result.items if _lock_name(item.key, item.lease) == name]
    unread_key_count = result.count - len(result.items)
    return {"id": name.hex(), "name": as_text(name), "queue": queue, "more": unread_key_count}
