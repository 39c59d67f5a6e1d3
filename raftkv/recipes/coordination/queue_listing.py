"""Counts and lists the items of a queue. Each result shows the state at one revision."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from itertools import batched
from typing import Final, NamedTuple

from raftkv.client import AsyncClient, Branches, Get, KeyValue, LeaseNotFound, RangeResult
from raftkv.common.prefixes import prefix_end
from raftkv.recipes.coordination.job_records import runner_text
from raftkv.recipes.coordination.queue_items import Failure, Item, ItemInfo, ItemState, QueueCounts
from raftkv.recipes.coordination.queue_keys import Part, is_delay
from raftkv.recipes.coordination.queue_records import NOT_RECORDED, decode_failure
from raftkv.recipes.support.transactions import items_from_gets, ranges_of

READS_AT_ONCE: Final = 25


class Stored(NamedTuple):
    """The keys of one item."""

    part: Part
    item: KeyValue
    claim: KeyValue | None
    record: KeyValue | None

    @property
    def id(self) -> bytes:
        """The item's id."""
        return self.part.id_of(self.item)

    @property
    def is_claimed(self) -> bool:
        """Whether a consumer has the item."""
        return self.claim is not None and not is_delay(self.claim, self.item)


async def count_items(client: AsyncClient, live: Part) -> QueueCounts:
    """Count the items of a queue by state."""
    counts = (Get(part.items, prefix=True, count_only=True) for part in (live, live.dead))
    result = await client.commit(Branches(then=(*counts, Get(live.claims, prefix=True))), guards=())
    items, dead, claims = ranges_of(result)
    states = Counter((await _claim_states(client, live, claims)).values())
    # The claim of an item that somebody has deleted by hand stays until its lease ends.
    waiting = max(0, items.count - states.total())
    return QueueCounts(waiting, states["claimed"], states["delayed"], dead.count, result.revision)


async def read_page(
    client: AsyncClient, part: Part, state: ItemState | None, after: bytes, limit: int, *, values: bool
) -> list[Stored]:
    """Read the first `limit` items of `part` whose ids follow `after`. Without a `state`, any state will do."""
    claims = await client.range(part.claims + after + b"\0", prefix_end(part.claims), serializable=False)
    revision = claims.revision
    claims_by_id = {claim.key.removeprefix(part.claims): claim for claim in claims}

    async def read(start: bytes, end: bytes | None = None, limit: int = 0, *, keys_only: bool) -> RangeResult:
        return await client.range(start, end, limit=limit, keys_only=keys_only, revision=revision, serializable=False)

    if state in ("claimed", "delayed"):
        ids = [id for id, each in (await _claim_states(client, part, claims)).items() if each == state]
    else:
        skipped = claims_by_id if state == "waiting" else {}
        found = await read(part.items + after + b"\0", prefix_end(part.items), limit + len(skipped), keys_only=True)
        ids = [id for id in map(part.id_of, found) if id not in skipped]
    if not (ids := ids[:limit]):
        return []
    records = await read(part.errors + ids[0], part.errors + ids[-1] + b"\0", keys_only=False)
    records_by_id = {record.key.removeprefix(part.errors): record for record in records}
    # Read each value with a request of its own, because a page of large values would not fit into one response.
    reads = await in_batches(lambda id: read(part.items + id, keys_only=not values), ids)
    return [
        Stored(part, item, claims_by_id.get(id), records_by_id.get(id))
        for id, items in zip(ids, reads, strict=True)
        for item in items
    ]


async def read_item(client: AsyncClient, live: Part, id: bytes) -> tuple[Stored | None, int]:
    """Return the live item or the dead letter with this id, and the revision of the read."""
    parts = (live, live.dead)
    gets = tuple(Get(prefix + id) for part in parts for prefix in (part.items, part.claims, part.errors))
    result = await client.commit(Branches(then=gets), guards=())
    for part, (item, claim, record) in zip(parts, batched(items_from_gets(result), 3, strict=True), strict=True):
        if item is not None:
            return Stored(part, item, claim, record), result.revision
    return None, result.revision


async def describe(
    client: AsyncClient, page: list[Stored], make_item: Callable[[bytes, bytes], Item]
) -> tuple[ItemInfo, ...]:
    """Describe stored items. `make_item` takes an item's id and its stored value."""

    async def delay_of(lease: int) -> tuple[int, float]:
        with contextlib.suppress(LeaseNotFound):
            return lease, max(0.0, (await client.lease_info(lease)).remaining_s)
        return lease, 0.0

    leases = {each.claim.lease for each in page if each.claim is not None and not each.is_claimed}
    delays = dict(await in_batches(delay_of, leases))
    return tuple(_info(each, make_item(each.id, each.item.value), delays) for each in page)


def _info(stored: Stored, item: Item, delays: dict[int, float]) -> ItemInfo:
    failure = decode_failure(stored.record)
    claim = stored.claim
    state: ItemState = "waiting" if claim is None else "claimed" if stored.is_claimed else "delayed"
    deliveries: int | None
    if stored.part.is_dead:
        state = "dead"
        failure = failure or Failure(NOT_RECORDED, None, "", None)
        deliveries = failure.deliveries
    else:
        deliveries = stored.item.version - 1
        if failure is None and (failed := deliveries - stored.is_claimed) > 0:
            failure = Failure(NOT_RECORDED, None, "", failed)
    owner = "" if claim is None else runner_text(claim.value)
    return ItemInfo(item, state, deliveries, owner, None if claim is None else delays.get(claim.lease), failure)


async def _claim_states(client: AsyncClient, part: Part, claims: RangeResult) -> dict[bytes, ItemState]:
    """Return by item id, in order, whether each of `claims` has a consumer or only delays its item."""
    claims_by_lease = Counter(claim.lease for claim in claims)
    states: dict[bytes, ItemState] = {}
    unclear: dict[bytes, KeyValue] = {}
    for claim in claims:
        id = claim.key.removeprefix(part.claims)
        # Only a consumer writes an owner, and only delays share a lease. That saves reading most items.
        states[id] = "claimed" if claim.value else "delayed"
        if not claim.value and claim.version == 1 and claims_by_lease[claim.lease] == 1:
            unclear[id] = claim

    async def settle(id: bytes) -> None:
        found = await client.range(part.items + id, keys_only=True, revision=claims.revision, serializable=False)
        if not found.items:
            del states[id]
        elif not is_delay(unclear[id], found.items[0]):
            states[id] = "claimed"

    await in_batches(settle, unclear)
    return states


async def in_batches[T, R](read: Callable[[T], Awaitable[R]], arguments: Iterable[T]) -> list[R]:
    """Return the results of `read` for all `arguments`, with a limited number of calls at a time."""
    results: list[R] = []
    for batch in batched(arguments, READS_AT_ONCE, strict=False):
        results += await asyncio.gather(*map(read, batch))
    return results
