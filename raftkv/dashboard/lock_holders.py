"""Works out who holds a lock and who waits, by the rules of the recipe that the lock belongs to.

The nodes list *queues*: the keys `<name>/<lease id in hex>` that share a name, the oldest first. In a plain lock, the
first one holds. Recipes follow other rules, which need a few more keys. This module reads those with ordinary requests,
so it works with any server.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from typing import Any

from raftkv.client import AsyncClient, RaftkvError
from raftkv.dashboard.keys import as_text, contender_row
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.lock_keys import is_contender

LISTED = 20  # the most contenders that are listed after reading a queue again
REUSE_S = 2.0
"""An unchanged queue is looked at again after this long, because a key that is not on the page may have changed."""
READ_TIMEOUT_S = 5.0

Row = dict[str, Any]
"""A queue has "id" (its name in hex), "name", "queue" (the first contenders) and "more" (the number of the others).

`describe` adds "kind", "holding" (how many contenders hold, from the first on; None if unknown) and, if the recipe
has one, its "limit".
"""

_RECIPE = re.compile(rb"(.*?)/\.(.*)", re.DOTALL)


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
                at, row = dashboard_time(), {**queue, "kind": "unknown", "holding": None}
                with contextlib.suppress(RaftkvError, ValueError):  # such as an unreadable or overwritten setting
                    row |= await _apply_rules(
                        client.with_options(timeout=READ_TIMEOUT_S), name, queue, may_nest=may_nest
                    )
            self._recent[queue["id"]] = (at, related, row)
            return row

        # An `.adopted` key only counts how often a lock was handed over.
        rows = await asyncio.gather(
            *(describe_one(*item) for item in by_name.items() if not item[0].endswith(b"/.adopted"))
        )
        return list({row["id"]: row for row in rows if row["queue"]}.values())


async def read_holders(client: AsyncClient, name: bytes) -> dict[str, bool]:
    """Read the queue `name`. Return whether each of its first contenders holds, by its lease id in hex."""
    result = await client.range(name + b"/", prefix=True, sort="create", keys_only=True, limit=1000, serializable=True)
    queue = [contender_row(item) for item in result.items if item.key == b"%s/%x" % (name, item.lease)]
    row: Row = {"queue": queue, "more": result.count - len(result.items), "holding": None}
    row |= await _apply_rules(client, name, row, may_nest=len(queue) < len(result.items))
    if row["holding"] is None:
        return {}
    return {contender["lease"]: place < row["holding"] for place, contender in enumerate(row["queue"])}


async def _apply_rules(client: AsyncClient, name: bytes, queue: Row, *, may_nest: bool) -> Row:
    recipe = _RECIPE.fullmatch(name)
    if recipe is None:
        return {"kind": "lock", "holding": 1, **(await _with_nested(client, name) if may_nest else {})}
    count, folder = len(queue["queue"]) + queue["more"], name.rpartition(b"/")[0] + b"/"
    title = as_text(recipe[1])
    match recipe[2].split(b"/"):
        case [b"semaphore", b"place"]:
            limit = await _setting(client, folder + b"permits")
            return {"name": title, "kind": "semaphore", "limit": limit, "holding": min(limit, count)}
        case [b"bulkhead", service, b"place"]:
            limit, title = await _setting(client, folder + b"share"), f"{title}: {as_text(service)}"
            return {"name": title, "kind": "share", "limit": limit, "holding": min(limit, count)}
        case [b"rwlock", b"read" | b"write"]:
            return {"id": folder.hex(), "name": title, "kind": "read-write", **await _read_write_lock(client, folder)}
        case [b"double-barrier", b"party"]:
            limit = await _setting(client, folder + b"parties")
            has_begun = count >= limit or await client.get(folder + b"ready", serializable=True) is not None
            return {"name": title, "kind": "barrier", "limit": limit, "holding": min(limit, count) if has_begun else 0}
        case [b"queue", b"line" | b"dlq-line" as line]:
            return {"name": title if line == b"line" else f"{title}: dead letters", "kind": "queue", "holding": 0}
        case [b"schedule", b"leader"]:
            return {"name": title, "kind": "schedule", "holding": 1}
    return {}


async def _setting(client: AsyncClient, key: bytes) -> int:
    item = await client.get(key, serializable=True)
    number = int(b"" if item is None else item.value)
    if not 0 < number < 2**63:  # a larger one could not be sent as JSON
        raise ValueError(f"{as_text(key)} is out of range")
    return number


async def _with_nested(client: AsyncClient, name: bytes) -> Row:
    """As in etcd, the lock `a` also waits for older contenders of `a/b`."""
    prefix = name + b"/"
    result = await client.range(prefix, prefix=True, sort="create", keys_only=True, limit=1000, serializable=True)
    first = next((item for item in result.items if is_contender(prefix, item.key, item.lease)), None)
    if first is None:
        return {"holding": None}
    first_name = first.key.rpartition(b"/")[0]
    return {} if first_name == name else {"holding": 0, "behind": as_text(first_name)}


async def _read_write_lock(client: AsyncClient, prefix: bytes) -> Row:
    """Merge readers and writers into one queue. A writer holds alone, and readers hold up to the first writer."""
    result = await client.range(prefix, prefix=True, sort="create", limit=LISTED, serializable=True)
    modes = ["write" if item.key.startswith(prefix + b"write/") else "read" for item in result.items]
    holding = max(1, modes.index("write")) if "write" in modes else result.count
    if "write" not in modes and result.count > LISTED:
        options: dict[str, Any] = {"prefix": True, "keys_only": True, "revision": result.revision, "serializable": True}
        for writer in (await client.range(prefix + b"write/", sort="create", limit=1, **options)).items:
            holding = len((await client.range(prefix, max_create_revision=writer.create_revision - 1, **options)).items)
    queue = [{**contender_row(item), "mode": mode} for item, mode in zip(result.items, modes, strict=True)]
    return {"queue": queue, "more": result.count - len(queue), "holding": holding}
