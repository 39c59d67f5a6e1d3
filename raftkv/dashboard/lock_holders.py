"""Works out who holds a lock and who waits, by the rules of the recipe that the lock belongs to.

The nodes list *queues*: the keys `<name>/<lease id in hex>` that share a name, the oldest first. In a plain lock, the
first one holds. Recipes follow other rules, which need a few more keys. This module reads those with ordinary requests,
so it works with any server. `list_locks` also finds the queues itself, for `raftkv locks`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
from collections.abc import Coroutine
from functools import partial
from typing import Any
from urllib.parse import unquote_to_bytes

from raftkv.client import AsyncClient, KeyValue, LeaseNotFound, PermissionDenied, RaftkvError, RangeResult
from raftkv.client.coordination.queue_keys import contenders_among
from raftkv.common.lock_keys import contender_key, has_lock_mark, named_lease
from raftkv.dashboard.keys import as_text, contender_row
from raftkv.dashboard.node_feed import dashboard_time

LISTED = 20  # the most contenders that are listed after reading a queue again
REUSE_S = 2.0
"""An unchanged queue is looked at again after this long, because a key that is not on the page may have changed."""
READ_TIMEOUT_S = 5.0
READS_AT_ONCE = 50

Row = dict[str, Any]
"""A queue has "id" (its name in hex), "name", "queue" (the first contenders) and "more" (the number of the others).

`describe` adds "kind", "holding" (how many contenders hold, from the first on; None if unknown) and, if the recipe
has one, its "limit".
"""

Read = partial[Coroutine[Any, Any, RangeResult]]
"""`AsyncClient.range`, with the options that choose which state it reads."""

_RECIPE = re.compile(rb"(.*?)/\.(.*)", re.DOTALL)


@dataclasses.dataclass(frozen=True, slots=True)
class Contender:
    """A holder or a waiter."""

    owner: bytes
    holds: bool | None  # None if the rules of its queue are unknown
    mode: str | None  # "read" or "write" in a read-write lock
    fence: int
    lease: int
    remaining_s: float | None  # None if the lease has just ended


@dataclasses.dataclass(frozen=True, slots=True)
class Lock:
    """A lock, an election or a recipe's queue, with all its contenders in their order."""

    name: bytes
    kind: str
    limit: int | None
    behind: bytes  # the nested lock that comes first, if any
    queue: list[Contender]


class LockDescriber:
    """Describes the successive states of one page of locks."""

    def __init__(self) -> None:
        self._recent: dict[str, tuple[float, list[Row], Row]] = {}  # by id: the time, the related queues, the result

    async def describe(self, client: AsyncClient, queues: list[Row], *, has_next_page: bool) -> list[Row]:
        """Return one row for each lock that these queues belong to."""
        by_name = {bytes.fromhex(queue["id"]): queue for queue in queues}
        last_name = max(by_name, default=b"")
        previous, self._recent = self._recent, {}

        async def describe_one(name: bytes, queue: Row) -> Row:
            root = name.partition(b"/.")[0] + b"/"
            related = [each for other, each in by_name.items() if other == name or other.startswith(root)]
            at, old_related, row = previous.get(queue["id"], (0.0, [], {}))
            if related != old_related or dashboard_time() - at > REUSE_S:
                may_nest = len(related) > 1 or (has_next_page and last_name < root)
                at = dashboard_time()
                row = {**queue, "kind": "unknown", "holding": None}
                read = partial(client.range, serializable=True, timeout=READ_TIMEOUT_S)
                with contextlib.suppress(RaftkvError, ValueError):  # such as an unreadable or overwritten setting
                    row |= await _apply_rules(client, read, name, queue, may_nest=may_nest)
            self._recent[queue["id"]] = (at, related, row)
            return row

        rows = await asyncio.gather(*(describe_one(*item) for item in by_name.items() if _is_lock(item[0])))
        return list({row["id"]: row for row in rows if row["queue"]}.values())


async def read_holders(client: AsyncClient, name: bytes) -> dict[str, bool]:
    """Read the queue `name`. Return whether each of its first contenders holds, by its lease id in hex."""
    result = await client.range(name + b"/", prefix=True, sort="create", keys_only=True, limit=1000, serializable=True)
    queue = [contender_row(item) for item in result.items if item.key == b"%s/%x" % (name, item.lease)]
    row: Row = {"queue": queue, "more": result.count - len(result.items), "holding": None}
    row |= await _apply_rules(
        client, partial(client.range, serializable=True), name, row, may_nest=len(queue) < len(result.items)
    )
    if row["holding"] is None:
        return {}
    return {contender["lease"]: place < row["holding"] for place, contender in enumerate(row["queue"])}


async def list_locks(client: AsyncClient, prefix: bytes) -> list[Lock]:
    """Return the locks whose names begin with `prefix`, by name, as they were at one revision."""
    queues, revision = await _find_queues(client, prefix)
    read = partial(client.range, revision=revision)
    slots = asyncio.Semaphore(READS_AT_ONCE)
    outer_names = {name[:end] for name in queues for end, byte in enumerate(name) if byte == ord("/")}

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
        with contextlib.suppress(PermissionDenied, ValueError):  # an unreadable or overwritten setting
            async with slots:
                rules = await _apply_rules(client, read, name, row, may_nest=name in outer_names)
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
        if "name" in rules:  # a recipe's title may be cut or escaped, so take its name from the key
            root = name.partition(b"/.")[0]
            name = root + rules["name"].removeprefix(as_text(root)).encode()
        return Lock(name, rules.get("kind", "unknown"), rules.get("limit"), rules.get("behind", "").encode(), queue)

    names_by_lock: dict[bytes, list[bytes]] = {}
    for name in queues:
        names_by_lock.setdefault(re.sub(rb"(?<=/\.rwlock/)(read|write)\Z", b"", name), []).append(name)
    return sorted(await asyncio.gather(*map(read_lock, names_by_lock.values())), key=lambda lock: lock.name)


async def _find_queues(client: AsyncClient, prefix: bytes) -> tuple[dict[bytes, list[bytes]], int]:
    """Return the contenders' keys by the name of their queue, and the revision at which they were read."""
    items: dict[bytes, list[KeyValue]] = {}
    overwritten: set[tuple[bytes, int]] = set()  # the queue and the named lease of keys that may have lost that lease
    names: set[bytes] = set()
    revision = (await client.range(prefix, prefix=True, keys_only=True, limit=1)).revision
    async for item in client.scan(prefix, revision=revision, keys_only=True, page_size=5000):
        name, slash, _ = item.key.rpartition(b"/")
        lease = named_lease(name + b"/", item.key, item.lease) if slash else 0
        if not lease:
            continue
        items.setdefault(name, []).append(item)
        if item.key == contender_key(name, item.lease) or (item.version > 1 and has_lock_mark(lease)):
            names.add(name)
        elif item.version > 1:
            overwritten.add((name, lease))
    if overwritten:
        with contextlib.suppress(PermissionDenied):
            leases = set(await client.leases())
            names.update(name for name, lease in overwritten if lease in leases)
    # A prefix that reaches into a recipe's or a queue's keys would show only a part of the contenders.
    whole = (name for name in names if _is_lock(name) and (name.partition(b"/.")[0] + b"/").startswith(prefix))
    queues = {
        # A recipe counts every key in its own folder.
        name: items[name]
        if b"/." in name
        else await contenders_among(client._context, name + b"/", items[name], namespace=client.namespace)
        for name in sorted(whole)
    }
    return {name: [item.key for item in queue] for name, queue in queues.items() if queue}, revision


def _is_lock(name: bytes) -> bool:
    # These only count how often a lock was handed over, or show that a worker is alive.
    return not name.endswith(b"/.adopted") and b"/.shards/worker/" not in name


async def _apply_rules(client: AsyncClient, read: Read, name: bytes, queue: Row, *, may_nest: bool) -> Row:
    recipe = _RECIPE.fullmatch(name)
    if recipe is None:
        return {"kind": "lock", "holding": 1, **(await _with_nested(client, read, name) if may_nest else {})}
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
        case [b"queue", b"line" | b"dlq-line" as line]:
            return {"name": title if line == b"line" else f"{title}: dead letters", "kind": "queue", "holding": 0}
        case [b"schedule", b"leader"]:
            return {"name": title, "kind": "schedule", "holding": 1}
        case [b"shards", b"shard", shard]:
            return {"name": f"{title}: {as_text(unquote_to_bytes(shard))}", "kind": "shard", "holding": 1}
    return {}


async def _setting(read: Read, key: bytes) -> int:
    number = int(b"".join(item.value for item in (await read(key)).items))
    if not 0 < number < 2**63:  # a larger one could not be sent as JSON
        raise ValueError(f"{as_text(key)} is out of range")
    return number


async def _with_nested(client: AsyncClient, read: Read, name: bytes) -> Row:
    """As in etcd, the lock `a` also waits for older contenders of `a/b`."""
    prefix = name + b"/"
    result = await read(prefix, prefix=True, sort="create", keys_only=True, limit=1000)
    first = next(
        iter(await contenders_among(client._context, prefix, result.items, READ_TIMEOUT_S, namespace=client.namespace)),
        None,
    )
    if first is None:
        return {"holding": None}
    first_name = first.key.rpartition(b"/")[0]
    return {} if first_name == name else {"holding": 0, "behind": as_text(first_name)}


async def _read_write_lock(read: Read, prefix: bytes) -> Row:
    """Merge readers and writers into one queue. A writer holds alone, and readers hold up to the first writer."""
    result = await read(prefix, prefix=True, sort="create", limit=LISTED)
    modes = ["write" if item.key.startswith(prefix + b"write/") else "read" for item in result.items]
    holding = max(1, modes.index("write")) if "write" in modes else result.count
    if "write" not in modes and result.count > LISTED:
        # `read` keeps its own revision, if it has one.
        options: dict[str, Any] = {"prefix": True, "keys_only": True, "revision": result.revision, **read.keywords}
        for writer in (await read(prefix + b"write/", sort="create", limit=1, **options)).items:
            holding = len((await read(prefix, max_create_revision=writer.create_revision - 1, **options)).items)
    queue = [{**contender_row(item), "mode": mode} for item, mode in zip(result.items, modes, strict=True)]
    return {"queue": queue, "more": result.count - len(queue), "holding": holding}
