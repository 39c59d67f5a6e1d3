"""The part of the HTTP API for the dashboard's Queues view, which lists queues, and retries and removes their items.

Requests identify a queue by its name in hex ("queue") and its "kind", and an item by its id in hex ("item"). Whole
values are in base64, and times are Unix times. An update has "denied" if the user may not read the queue.
"""

from __future__ import annotations

import base64
import dataclasses
import functools
import hashlib
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import UTC
from typing import get_args

from raftkv.client import ConditionFailed, ConfigError, PermissionDenied
from raftkv.dashboard.key_folders import readable_places
from raftkv.dashboard.key_routes import Fields, Handler, hex_field, offset_field, revision_field, value_field
from raftkv.dashboard.keys import as_text
from raftkv.dashboard.live import LiveCluster
from raftkv.dashboard.lock_holders import Row
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.dashboard.polling import PAUSE_FACTOR, Poller
from raftkv.dashboard.queue_health import QueueHealth
from raftkv.recipes import Failure, ItemInfo, Queue
from raftkv.recipes.coordination.queue_items import ItemState
from raftkv.recipes.coordination.queue_keys import QueueKind
from raftkv.recipes.coordination.queue_listing import in_batches
from raftkv.recipes.coordination.queue_records import NOT_RECORDED, RELEASED, UNREPORTED
from raftkv.recipes.for_cli import FoundQueue, find_queues

QUEUES_PER_PAGE = 50
ITEMS_PER_PAGE = 20
# The page shows at most this much of an error. The queue recipe has already shortened it.
ERROR_BYTES_MAX = 2000
SEARCH_REUSE_MAX_S = 60.0
"""A search for queues is reused for `PAUSE_FACTOR` times as long as it took, but no longer than this."""

_CONFLICTS = {"ITEM_CLAIMED": "claimed", "ITEM_CHANGED": "changed"}
# The beginning of an error that cannot quote a value: the recipe's own words, or the name of an exception's class.
_SUMMARY = re.compile("|".join([*map(re.escape, (NOT_RECORDED, RELEASED, UNREPORTED)), r"_*[A-Z]\w*(?=: |\Z)"]))


@dataclasses.dataclass(slots=True)
class _Search:
    """The queues that the last search under a prefix has found, and the time until which that result is reused."""

    found: list[FoundQueue] = dataclasses.field(default_factory=list)
    until: float = 0.0


class QueueList:
    """Serves the Queues view of all open browser pages.

    `user` is the name with which the dashboard logs in to the cluster, or "" if it does not log in.
    """

    def __init__(self, live: LiveCluster, user: str) -> None:
        self._client = live.client
        self._user = user
        self._poller = Poller(live)
        self._health = QueueHealth(live.client)
        self._search_for = functools.lru_cache(16)(lambda _prefix: _Search())

    def follow_queues(self, query: Fields) -> AsyncGenerator[Row]:
        """Return a generator that repeatedly yields one page of the queues whose names begin with a prefix.

        If `query` has `attention=1`, the list has only the queues with troubles.
        """
        prefix = hex_field(query, "prefix", default="")
        offset = offset_field(query)
        only_troubled = query.get("attention") == "1"

        async def read() -> Row:
            rows, places = [], None
            try:
                rows = await in_batches(self._queue_row, await self._find(prefix))
            except PermissionDenied:
                places = [each["id"] for each in await readable_places(self._client, self._user)]
            troubled = [row for row in rows if row["troubles"]]
            listed = troubled if only_troubled else rows
            end = offset + QUEUES_PER_PAGE
            return {
                "queues": listed[offset:end],
                "count": len(rows),
                "troubled": len(troubled),
                # With many queues, the pause until the next update is long.
                "at": time.time(),
                "next": str(end) if end < len(listed) else "",
                # If the user may not read `prefix`, this lists the keys and prefixes that the user may read.
                "readable": places,
            }

        return self._poller.follow(read)

    def follow_items(self, query: Fields) -> AsyncGenerator[Row]:
        """Return a generator that repeatedly yields the counts of a queue, and one page of its items in a state.

        The items have their values and their whole errors only if `query` has `values=1`.
        """
        found, queue = self._named(query)
        state = query.get("state") or None
        if state not in (None, *get_args(ItemState.__value__)):
            raise ValueError(f"state: must be one of {', '.join(get_args(ItemState.__value__))}")
        after = hex_field(query, "cursor", default="")
        with_values = query.get("values") == "1"

        async def read() -> Row:
            items = await queue.items(state, after=after, limit=ITEMS_PER_PAGE + 1, values=with_values)
            row = await self._queue_row(found)
            return {
                "queue": row,
                "state": state or "",
                "items": [
                    _item_row(each, with_values=with_values) | {"claimedFor": self._health.claimed_s(row["id"], each)}
                    for each in items[:ITEMS_PER_PAGE]
                ],
                "next": items[-2].id.hex() if len(items) > ITEMS_PER_PAGE else "",
            }

        return self._poller.follow(functools.partial(_unless_denied, read))

    def follow_item(self, query: Fields) -> AsyncGenerator[Row]:
        """Return a generator that repeatedly yields one item with its whole error, or None if it does not exist."""
        _, queue = self._named(query)
        id = hex_field(query, "item")

        async def read() -> Row:
            info = await queue.info(id)
            return {"item": info and _item_row(info, with_values=True) | {"digest": _digest(info)}}

        return self._poller.follow(functools.partial(_unless_denied, read))

    async def read_value(self, query: Fields) -> Row:
        """Return the whole value of an item and its "digest", or None if the item does not exist."""
        info = await self._named(query)[1].info(hex_field(query, "item"))
        return {"value": info and base64.b64encode(info.item.data).decode(), "digest": info and _digest(info)}

    def writes(self) -> dict[str, Handler]:
        """Return the handlers of the POST requests that retry and remove items, by URL path.

        A request for an item that a worker has claimed changes nothing and returns a "conflict", unless it has "force".
        So does a retry whose "digest" is not that of the stored value.
        """

        async def act(action: Callable[[Queue, Fields], Awaitable[Row]], fields: Fields) -> Row:
            try:
                return await action(self._named(fields)[1], fields)
            except ConditionFailed as error:
                if error.code not in _CONFLICTS:
                    raise
                return {"conflict": _CONFLICTS[error.code]}
            finally:
                self._poller.refresh()

        actions = {"retry-item": _retry, "remove-item": _remove, "retry-dead": _retry_dead, "remove-dead": _remove_dead}
        return {path: functools.partial(act, action) for path, action in actions.items()}

    def _named(self, fields: Fields) -> tuple[FoundQueue, Queue]:
        if fields["kind"] not in get_args(QueueKind.__value__):
            raise ValueError(f"kind: must be one of {', '.join(get_args(QueueKind.__value__))}")
        found = FoundQueue(hex_field(fields, "queue"), fields["kind"], idle_workers=0)
        try:
            return found, found.open(self._client)
        except ConfigError as error:
            raise ValueError(f"queue: no queue can have this name ({error.message})") from None

    async def _find(self, prefix: bytes) -> list[FoundQueue]:
        search: _Search = self._search_for(prefix)
        if (started := dashboard_time()) >= search.until:
            search.found = await find_queues(self._client, prefix)
            ended = dashboard_time()
            search.until = ended + min(SEARCH_REUSE_MAX_S, PAUSE_FACTOR * (ended - started))
        return search.found

    async def _queue_row(self, found: FoundQueue) -> Row:
        """Return a queue's counts and troubles. The counts are None if the user may not read the whole queue."""
        id = f"{found.kind} {found.name.hex()}"
        row: Row = {"id": id, "queue": found.name.hex(), "kind": found.kind}
        queue = found.open(self._client)
        try:
            counts = await queue.counts()
            return row | {
                "counts": dataclasses.asdict(counts),
                "troubles": await self._health.troubles(id, found, counts),
            }
        except PermissionDenied:
            return row | {"counts": None, "troubles": []}


async def _unless_denied(read: Callable[[], Awaitable[Row]]) -> Row:
    try:
        return await read() | {"denied": False}
    except PermissionDenied:
        # The page merges each update into the previous one, so clear what an earlier update has shown.
        return {"denied": True, "queue": None, "item": None, "items": None, "next": ""}


async def _retry(queue: Queue, fields: Fields) -> Row:
    id = hex_field(fields, "item")
    correction = {"value": value_field(fields)} if "value" in fields else {}
    # Each delivery changes the item's revision, so a correction is conditional on the value instead.
    if "digest" in fields and (info := await queue.info(id)):
        if _digest(info) != fields["digest"]:
            return {"conflict": "changed"}
        correction["if_data"] = info.item.data
    new_id = await queue.retry(id, force=fields.get("force") is True, **correction)
    return {"item": new_id.hex()}


async def _remove(queue: Queue, fields: Fields) -> Row:
    await queue.remove(hex_field(fields, "item"), force=fields.get("force") is True)
    return {}


async def _retry_dead(queue: Queue, fields: Fields) -> Row:
    return {"count": await queue.retry_dead(revision=_counted_revision(fields))}


async def _remove_dead(queue: Queue, fields: Fields) -> Row:
    return {"count": await queue.remove_dead(revision=_counted_revision(fields))}


def _counted_revision(fields: Fields) -> int:
    # Revision 0 would include dead letters that the user has not been told of.
    if not (revision := revision_field(fields)):
        raise ValueError("revision: must be the revision of the queue's counts")
    return revision


def _digest(info: ItemInfo) -> str:
    return hashlib.sha256(info.item.data).hexdigest()


def _item_row(info: ItemInfo, *, with_values: bool) -> Row:
    return {
        "id": info.id.hex(),
        "state": info.state,
        "deliveries": info.deliveries,
        "owner": as_text(info.owner.encode()),
        "delay": info.delay_s,
        "preview": as_text(info.item.data) if with_values else None,
        "failure": info.failure and _failure_row(info.failure, with_message=with_values),
    }


def _failure_row(failure: Failure, *, with_message: bool) -> Row:
    """Return the row of a failure. An error's message may quote the item's value, so it is hidden together with it."""
    summary = match[0] if (match := _SUMMARY.match(failure.error)) else ""
    return {
        "summary": as_text(summary.encode()),
        "error": as_text(failure.error.encode(), ERROR_BYTES_MAX) if with_message or summary == failure.error else None,
        # A record that somebody has overwritten may hold a time without a zone, which not every system can convert.
        "time": failure.time and failure.time.replace(tzinfo=failure.time.tzinfo or UTC).timestamp(),
        "worker": as_text(failure.worker.encode()),
        "deliveries": failure.deliveries,
    }
