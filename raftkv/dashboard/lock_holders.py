"""Determines who holds a lock and who waits, by the rules of the recipe that the lock belongs to.

The nodes report *queues*. A queue consists of the keys `<name>/<lease id in hex>` with the same name, oldest first. In
a plain lock, the owner of the first key holds the lock. Recipes follow other rules, which depend on a few more keys,
such as a semaphore's number of permits. This module reads those keys with ordinary requests, so it works with any
server. For `raftkv locks`, `list_locks` also finds the queues itself, and the claims on work queues' items.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
from collections.abc import Coroutine
from functools import partial
from itertools import starmap
from typing import Any
from urllib.parse import unquote_to_bytes

from raftkv.client import AsyncClient, KeyValue, LeaseNotFound, PermissionDenied, RaftkvError, RangeResult
from raftkv.client.coordination.queue_keys import contenders_among, read_contenders
from raftkv.common.lock_keys import contender_key, has_lock_mark, is_contender, named_lease
from raftkv.dashboard.keys import as_text, contender_row
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.recipes.coordination.queue_keys import QueueKey, is_delay, parse_queue_key

# The maximum number of contenders that the page lists for a read-write lock.
LISTED = 20
REUSE_S = 2.0
"""The cached description of a lock expires after this long, even if the lock's queue has not changed.

The description also depends on keys that are not on the page, and those keys may have changed.
"""
READ_TIMEOUT_S = 5.0
READS_AT_ONCE = 50

Row = dict[str, Any]
"""A JSON object for the page. Most often it describes the queue of a lock.

A queue has the fields "id" (its name in hex), "name", "queue" (the first contenders) and "more" (the number of further
contenders). `LockDescriber.describe` adds "kind", "holding" and, if the recipe has a limit, "limit". "holding" is the
number of holders at the front of the queue, or None if that number is unknown.
"""

Read = partial[Coroutine[Any, Any, RangeResult]]
"""`AsyncClient.range` with some options already bound, such as a fixed `revision` or `serializable=True`."""

_RECIPE = re.compile(rb"(.*?)/\.(.*)", re.DOTALL)


@dataclasses.dataclass(frozen=True, slots=True)
class Contender:
    """A holder of a lock, or a client that waits for the lock."""

    owner: bytes
    holds: bool | None
    """Whether the contender holds the lock, or None if the rules of the lock's queue are unknown."""
    mode: str | None
    """In a read-write lock, the mode "read" or "write". In any other lock, None."""
    fence: int
    lease: int
    remaining_s: float | None
    """The seconds until the contender's lease expires, or None if the lease has just ended or the key has no lease."""


@dataclasses.dataclass(frozen=True, slots=True)
class Lock:
    """A lock, an election, a claim or the queue of a recipe, with all its holders and waiters, oldest first."""

    name: bytes
    kind: str
    limit: int | None
    queue: list[Contender]


class LockDescriber:
    """Determines the holders of the locks on one page of the Locks view. It caches the results between updates."""

    def __init__(self) -> None:
        # The cached results by queue id. Each value is the time of the read, the queues that the result depends on as
        # they were at that time, and the resulting row.
        self._recent: dict[str, tuple[float, list[Row], Row]] = {}

    async def describe(self, client: AsyncClient, queues: list[Row]) -> list[Row]:
        """Return one row for each lock that `queues` belong to, with the lock's kind and its number of holders."""
        by_name = {bytes.fromhex(queue["id"]): queue for queue in queues}
        previous, self._recent = self._recent, {}

        async def describe_one(name: bytes, queue: Row) -> Row:
            root = name.partition(b"/.")[0] + b"/."
            related = [each for other, each in by_name.items() if other == name or other.startswith(root)]
            at, old_related, row = previous.get(queue["id"], (0.0, [], {}))
            if related != old_related or dashboard_time() - at > REUSE_S:
                at = dashboard_time()
                row = {**queue, "kind": "unknown", "holding": None}
                read = partial(client.range, serializable=True, timeout=READ_TIMEOUT_S)
                # The kind stays "unknown" if, for example, the key with a recipe's setting is unreadable or was
                # overwritten.
                with contextlib.suppress(RaftkvError, ValueError):
                    row |= await _apply_rules(read, name, queue)
            self._recent[queue["id"]] = (at, related, row)
            return row

        rows = await asyncio.gather(*(describe_one(*item) for item in by_name.items() if _is_lock(item[0])))
        return list({row["id"]: row for row in rows if row["queue"]}.values())


async def read_holders(client: AsyncClient, name: bytes) -> dict[str, bool]:
    """Read the queue of the lock `name`, and return which of its first contenders hold the lock.

    The result maps each contender's lease id in hex to True for a holder and False for a waiter. It is empty if the
    holders cannot be determined.
    """
    prefix = name + b"/"
    result = await client.range(prefix, prefix=True, sort="create", keys_only=True, limit=1000, serializable=True)
    leases = [item.lease for item in result.items if is_contender(prefix, item.key, item.lease)]
    if result.more and len(leases) < len(result.items):
        # Older keys, such as those of nested locks, may have pushed the contenders beyond the limit.
        contenders, _ = await read_contenders(client._context, client.namespace + prefix, READ_TIMEOUT_S)
        leases = [kv.lease for kv in contenders]
    row: Row = {"queue": leases, "more": result.count - len(result.items), "holding": None}
    row |= await _apply_rules(partial(client.range, serializable=True), name, row)
    if row["holding"] is None:
        return {}
    return {f"{lease:x}": place < row["holding"] for place, lease in enumerate(leases)}


async def list_locks(client: AsyncClient, prefix: bytes) -> list[Lock]:
    """Return the locks and claims whose names begin with `prefix`, sorted by name. All are read at one revision."""
    revision = (await client.range(prefix, prefix=True, keys_only=True, limit=1)).revision
    candidates, claims = await _scan(client, prefix, revision)
    queues = await _find_queues(client, prefix, candidates)
    read = partial(client.range, revision=revision)
    slots = asyncio.Semaphore(READS_AT_ONCE)

    async def read_contender(key: bytes) -> tuple[KeyValue, float | None]:
        async with slots:
            (item,) = (await read(key)).items
            with contextlib.suppress(LeaseNotFound):
                return item, (await client.lease_info(item.lease)).remaining_s if item.lease else None
            return item, None

    async def read_lock(names: list[bytes]) -> Lock:
        found = await asyncio.gather(*(read_contender(key) for name in names for key in queues[name]))
        found.sort(key=lambda each: each[0].create_revision)
        name = names[0]
        row = {"queue": found, "more": 0}
        rules: Row = {}
        # The key with a recipe's setting, such as its number of permits, may be unreadable or may have been
        # overwritten.
        with contextlib.suppress(PermissionDenied, ValueError):
            async with slots:
                rules = await _apply_rules(read, name, row)
        holding = rules.get("holding")
        queue = [
            Contender(
                owner=item.value,
                holds=None if holding is None else place < holding,
                mode=item.key.split(b"/")[-2].decode() if rules.get("kind") == "read-write" else None,
                fence=item.create_revision,
                lease=item.lease,
                remaining_s=remaining_s,
            )
            for place, (item, remaining_s) in enumerate(found)
        ]
        if "name" in rules:
            # `rules["name"]` is meant for display, and the recipe's name in it may be truncated or escaped. So take
            # that part of the name from the key.
            root = name.partition(b"/.")[0]
            name = root + rules["name"].removeprefix(as_text(root)).encode()
        return Lock(name, rules.get("kind", "unknown"), rules.get("limit"), queue)

    async def read_claim(key: bytes, claim: QueueKey) -> Lock:
        item, remaining_s = await read_contender(key)
        holder = Contender(item.value, True, None, item.create_revision, item.lease, remaining_s)
        return Lock(claim.name + (b": dead letters: " if claim.is_dead else b": ") + claim.id, "claim", None, [holder])

    names_by_lock: dict[bytes, list[bytes]] = {}
    for name in queues:
        names_by_lock.setdefault(re.sub(rb"(?<=/\.rwlock/)(read|write)\Z", b"", name), []).append(name)
    locks = await asyncio.gather(*map(read_lock, names_by_lock.values()), *starmap(read_claim, claims.items()))
    return sorted(locks, key=lambda lock: lock.name)


async def _scan(client: AsyncClient, prefix: bytes, revision: int) -> tuple[list[KeyValue], dict[bytes, QueueKey]]:
    """Return the keys under `prefix` that are named after a lease, and the keys of the claims that have a consumer."""
    candidates: list[KeyValue] = []
    claims: dict[bytes, QueueKey] = {}
    # A claim looks like a delay until it is compared with its item, which the scan reaches later.
    undecided: dict[QueueKey, KeyValue] = {}
    async for item in client.scan(prefix, revision=revision, keys_only=True, page_size=5000):
        if (key := parse_queue_key(item.key)) is None:
            if _named_lease(item):
                candidates.append(item)
        elif key.role == "claim":
            undecided[key] = item
        elif key.role == "item" and undecided:
            claim = undecided.pop(key._replace(role="claim"), None)
            if claim is not None and not is_delay(claim, item):
                claims[claim.key] = key
    return candidates, claims


def _named_lease(item: KeyValue) -> int:
    name, slash, _ = item.key.rpartition(b"/")
    return named_lease(name + slash, item.key, item.lease) if slash else 0


async def _find_queues(client: AsyncClient, prefix: bytes, candidates: list[KeyValue]) -> dict[bytes, list[bytes]]:
    """Return those of `candidates` that are the keys of a lock's holders and waiters, by queue name."""
    items: dict[bytes, list[KeyValue]] = {}
    # The keys that may have lost their lease by being overwritten. Each item is the name of the key's queue, and the
    # lease id at the end of the key.
    overwritten: set[tuple[bytes, int]] = set()
    names: set[bytes] = set()
    for item in candidates:
        name, lease = item.key.rpartition(b"/")[0], _named_lease(item)
        items.setdefault(name, []).append(item)
        if item.key == contender_key(name, item.lease) or (item.version > 1 and has_lock_mark(lease)):
            names.add(name)
        elif item.version > 1:
            overwritten.add((name, lease))
    if overwritten:
        with contextlib.suppress(PermissionDenied):
            leases = set(await client.leases())
            names.update(name for name, lease in overwritten if lease in leases)
    # All keys of a lock begin with its name, or its recipe's name, and a slash. Skip a lock if `prefix` extends beyond
    # that part, because the scan may then have found only some of the contenders.
    whole = (name for name in names if _is_lock(name) and (name.partition(b"/.")[0] + b"/").startswith(prefix))
    queues = {
        # In the queue of a recipe, whose name contains "/.", every key that was found counts as a contender.
        name: items[name]
        if b"/." in name
        else await contenders_among(client._context, name + b"/", items[name], namespace=client.namespace)
        for name in sorted(whole)
    }
    return {name: [item.key for item in queue] for name, queue in queues.items() if queue}


def _is_lock(name: bytes) -> bool:
    # Some keys look like contenders but are not. Keys under ".adopted" count how often a lock was handed over, and keys
    # under ".shards/worker" show that a worker is alive.
    return not name.endswith(b"/.adopted") and b"/.shards/worker/" not in name


async def _apply_rules(read: Read, name: bytes, queue: Row) -> Row:
    recipe = _RECIPE.fullmatch(name)
    if recipe is None:
        return {"kind": "lock", "holding": 1}
    count = len(queue["queue"]) + queue["more"]
    folder = name.rpartition(b"/")[0] + b"/"
    title = as_text(recipe[1])
    match recipe[2].split(b"/"):
        case [b"semaphore", b"place"]:
            limit = await _setting(read, folder + b"permits")
            return {"name": title, "kind": "semaphore", "limit": limit, "holding": min(limit, count)}
        case [b"bulkhead", service, b"place"]:
            limit = await _setting(read, folder + b"share")
            title = f"{title}: {as_text(service)}"
            return {"name": title, "kind": "share", "limit": limit, "holding": min(limit, count)}
        case [b"rwlock", b"read" | b"write"]:
            return {"id": folder.hex(), "name": title, "kind": "read-write", **await _read_write_lock(read, folder)}
        case [b"double-barrier", b"party"]:
            limit = await _setting(read, folder + b"parties")
            has_begun = count >= limit or bool((await read(folder + b"ready")).items)
            return {"name": title, "kind": "barrier", "limit": limit, "holding": min(limit, count) if has_begun else 0}
        case [b"queue" | b"priority-queue", b"line" | b"dlq-line" as line]:
            return {"name": title if line == b"line" else f"{title}: dead letters", "kind": "queue", "holding": 0}
        case [b"log", b"turn"]:
            return {"name": f"{title}: turn to append", "kind": "lock", "holding": 1}
        case [b"schedule", b"leader"]:
            return {"name": title, "kind": "schedule", "holding": 1}
        case [b"shards", b"shard", shard]:
            return {"name": f"{title}: {as_text(unquote_to_bytes(shard))}", "kind": "shard", "holding": 1}
    return {}


async def _setting(read: Read, key: bytes) -> int:
    number = int(b"".join(item.value for item in (await read(key)).items))
    # The upper limit is needed because a larger number could not be sent as JSON.
    if not 0 < number < 2**63:
        raise ValueError(f"{as_text(key)} is out of range")
    return number


async def _read_write_lock(read: Read, prefix: bytes) -> Row:
    """Read the readers and writers of a read-write lock as one queue, and count the holders.

    A writer at the front of the queue holds the lock alone. Otherwise, all readers before the first writer hold it.
    """
    result = await read(prefix, prefix=True, sort="create", limit=LISTED)
    modes = ["write" if item.key.startswith(prefix + b"write/") else "read" for item in result.items]
    holding = max(1, modes.index("write")) if "write" in modes else result.count
    if "write" not in modes and result.count > LISTED:
        # Read at the revision of the first read, unless `read` is already bound to a `revision`.
        options: dict[str, Any] = {"prefix": True, "keys_only": True, "revision": result.revision, **read.keywords}
        for writer in (await read(prefix + b"write/", sort="create", limit=1, **options)).items:
            holding = len((await read(prefix, max_create_revision=writer.create_revision - 1, **options)).items)
    queue = [{**contender_row(item), "mode": mode} for item, mode in zip(result.items, modes, strict=True)]
    return {"queue": queue, "more": result.count - len(queue), "holding": holding}
