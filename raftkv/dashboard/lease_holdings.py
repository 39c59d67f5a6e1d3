"""Determines what each lease is used for and who owns it, from the names of the first keys attached to the lease.

A *holding* describes one use of a lease. It has a "kind", and the "name" of its lock or recipe. It may have an "owner".
If the lease's key is in a queue, "holds" is True for a holder and False for a waiter.

This module reads the value of a lease's key only if a lock or recipe publishes its owner in that key.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

from raftkv.client import AsyncClient, RaftkvError
from raftkv.common.shared_lease_ids import has_shared_mark
from raftkv.dashboard.keys import as_text
from raftkv.dashboard.lock_holders import READ_TIMEOUT_S, REUSE_S, Row, read_holders
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.recipes.coordination.job_records import JobKeys

REUSE_FACTOR = 20
"""If the reads that describe the leases are slow, their results are cached for this many times the reads' duration."""

_Read = tuple[Callable[[AsyncClient, bytes], Awaitable[Any]], bytes]
"""A deferred read from the cluster: the function that performs the read, and the key or name to pass to it."""


class _Holding(NamedTuple):
    kind: str
    name: bytes = b""
    owner: _Read | None = None
    queue: _Read | None = None
    is_job: _Read | None = None


class LeaseDescriber:
    """Adds to each lease on one page of the Leases view what the lease is used for. It caches reads between updates."""

    def __init__(self) -> None:
        # The cached reads. Each value is the time at which the result expires, and the result itself.
        self._recent: dict[_Read, tuple[float, Any]] = {}

    async def describe(self, client: AsyncClient, leases: list[Row]) -> list[Row]:
        """Return the lease rows, each with an added "holdings" list of the locks and recipes that use the lease.

        The added "isShared" says whether the SDK has granted the lease for many unrelated keys with a TTL.
        """
        holdings = {
            lease["id"]: [_holding(bytes.fromhex(key), lease["id"].encode()) for key in lease["keyIds"]]
            for lease in leases
        }
        reads = {read for each in holdings.values() for _, _, *wanted in each for read in wanted if read}
        started = dashboard_time()
        self._recent = {read: old for read, old in self._recent.items() if read in reads and started < old[0]}
        missing = list(reads - self._recent.keys())
        results = await asyncio.gather(*(_attempt(client, read) for read in missing))
        until = started + max(REUSE_S, REUSE_FACTOR * min(1.0, dashboard_time() - started))
        self._recent |= {read: (until, result) for read, result in zip(missing, results, strict=True)}
        return [
            {
                **lease,
                "holdings": self._rows(holdings[lease["id"]], lease["id"]),
                "isShared": has_shared_mark(int(lease["id"], 16)),
            }
            for lease in leases
        ]

    def _rows(self, holdings: list[_Holding], lease_id: str) -> list[Row]:
        rows: list[Row] = []
        for kind, name, owner, queue, is_job in holdings:
            holders = (queue and self._recent[queue][1]) or {}
            row = {
                "kind": "job" if is_job and self._recent[is_job][1] else kind,
                "name": as_text(name),
                "owner": owner and self._recent[owner][1],
                "holds": holders.get(lease_id),
            }
            if kind and row not in rows:
                rows.append(row)
        return rows


def _holding(key: bytes, lease_id: bytes) -> _Holding:
    folder, _, last = key.rpartition(b"/")
    name, is_recipe, path = key.partition(b"/.")
    owner = (_read_owner, key)
    queue = (read_holders, folder)
    if not is_recipe:
        is_lock = folder and last == lease_id
        return _Holding("lock", folder, owner, queue, (_is_leader_job, folder)) if is_lock else _Holding("keys")
    match path.split(b"/"):
        case [b"adopted", _] | [*_, b".adopted", _]:
            # An "adopted" key only counts how often a lock was handed over. The empty kind hides the key from the page.
            return _Holding("")
        case [b"schedule" | b"group", b"leader", _]:
            return _Holding("job", name, owner, queue)
        case [b"shards", b"shard", shard, _]:
            return _Holding("lock", name + b": " + unquote_to_bytes(shard), owner, queue)
        case [b"log", b"turn", _]:
            return _Holding("lock", name + b": turn to append", owner, queue)
        case [b"semaphore", b"place", _]:
            return _Holding("semaphore", name, owner, queue)
        case [b"bulkhead", service, b"place", _]:
            return _Holding("share", name + b": " + service, owner, queue)
        case [b"rwlock", b"read" | b"write" as mode, _]:
            return _Holding(mode.decode(), name, owner, queue)
        case [b"double-barrier", b"party", _]:
            return _Holding("party", name, owner, queue)
        case [b"barrier", b"closed"]:
            return _Holding("barrier", name, owner)
        case [b"registry", service, _]:
            return _Holding("registration", name + b": " + service, (_read_address, key))
        case [b"queue" | b"priority-queue", b"line" | b"dlq-line", _]:
            return _Holding("consumer", name, owner)
        case [b"queue" | b"priority-queue", _, b"claim", *_]:
            return _Holding("claim", name, owner)
        case [b"once", b"owners", *_] | [b"saga", b"work", b"owners", *_]:
            return _Holding("work", name)
        case [b"once", b"answers", *_] | [b"saga", b"states", *_]:
            return _Holding("results", name)
        case [b"ids" | b"cache" | b"breaker" | b"rate-limit" as kind, _, *_]:
            return _Holding(kind.decode(), name)
    return _Holding("keys")


async def _attempt(client: AsyncClient, read: _Read) -> Any:
    function, key = read
    # The read may fail, or someone may have overwritten the key with a value that cannot be parsed.
    with contextlib.suppress(RaftkvError, ValueError, KeyError, TypeError, RecursionError):
        return await function(client.with_options(timeout=READ_TIMEOUT_S), key)
    return None


async def _read_owner(client: AsyncClient, key: bytes) -> str | None:
    item = await client.get(key, serializable=True)
    return None if item is None else as_text(item.value)


async def _is_leader_job(client: AsyncClient, name: bytes) -> bool:
    """Return whether the election `name` belongs to a `LeaderTask`.

    Such an election looks like any other, except that the job's record key exists beside it.
    """
    return bool(await client.range(JobKeys(name, "leader").record, keys_only=True, serializable=True))


async def _read_address(client: AsyncClient, key: bytes) -> str | None:
    item = await client.get(key, serializable=True)
    return None if item is None else as_text(str(json.loads(item.value)["address"]).encode())
