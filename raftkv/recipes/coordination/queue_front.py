"""`Front`: what the consumers of one client know about the first free items of a queue.

A consumer *looks* for free items, and then *bids* for one; see `queue_bid`. The consumers of one client help each other
with both steps:

- Those that look at the same moment share one read.
- Each *aims* at the first item for which none of the others is bidding, so that a bid seldom needs a second item.

Consumers of other clients are noticed only through the items that they take first. Bids then name more items, and fewer
again while they get the item at which they aim.

All of this only chooses the items of a bid. The cluster checks that an item is free.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftkv.client import AsyncClient, Branches, Get, InvalidRequest, KeyValue, RequestTooLarge, TimeoutArg
from raftkv.client.for_recipes import shared_by
from raftkv.recipes.coordination.queue_bid import Bid, Outcome
from raftkv.recipes.coordination.queue_keys import Part
from raftkv.recipes.coordination.queue_records import first_record, sweep_if_due
from raftkv.recipes.support.transactions import ranges_of

# The most items in one bid. Each is one level of nesting, of which a node allows 32, and counts as three operations.
BID_ITEMS_MAX: Final = 16
# Only some looks check the records of the dead letters for orphans, because counting dead letters is slow on etcd.
DEAD_CHECK_INTERVAL_S: Final = 10.0
# A client remembers the fronts of this many queues. A consumer keeps its own for as long as it waits.
FRONTS_MAX: Final = 256


class Look(NamedTuple):
    """Whether a queue had a free item at `revision`."""

    has_free_item: bool
    revision: int


@dataclass(slots=True)
class _SharedRead:
    task: asyncio.Task[None]
    waiter_count: int = 0


class Front:
    """The first free items of one part of a queue, and the bids of one client for them."""

    def __init__(self, part: Part) -> None:
        self._part = part
        # The reads that have not been sent yet, so that a consumer can still join them.
        self._unsent: dict[tuple[AsyncClient, TimeoutArg], _SharedRead] = {}
        self._looker_count = 0
        # Reads are numbered as they are sent. `_look` and `_free` come from the read `_newest_read`.
        self._sent_reads = self._newest_read = 0
        self._look = Look(has_free_item=False, revision=0)
        self._free: list[KeyValue] = []
        # The number of claimed and delayed items that the next read expects among the first items.
        self._claim_count = 0
        # The keys of the items at which an open bid aims.
        self._aims: set[bytes] = set()
        # The items that a bid has found taken, by key and mod revision, each with the last read that may still show it.
        self._gone: dict[tuple[bytes, int], int] = {}
        # The number of items in the next bid, and the most that the cluster may accept. 0 allows only plain bids.
        self._width = 1
        self._width_max = BID_ITEMS_MAX
        self._checked_dead_at = -math.inf

    async def look(self, client: AsyncClient, timeout: TimeoutArg) -> Look:
        """Look for free items, with a linearizable read that is sent after this call has begun."""
        # A program that cancels all other tasks may cancel the read, but not this consumer.
        while (read := await self._join_read(client, timeout)).cancelled():
            pass
        read.result()
        return self._look

    async def _join_read(self, client: AsyncClient, timeout: TimeoutArg) -> asyncio.Task[None]:
        """Wait for the end of the next read, and return its task. The last waiter that leaves cancels the read."""
        if (read := self._unsent.get((client, timeout))) is None or read.task.done():
            task = asyncio.create_task(self._read_soon(client, timeout), name="raftkv queue look")
            # Retrieve the exception, which asyncio would log if all waiters were cancelled at the same moment.
            task.add_done_callback(lambda _: task.cancelled() or task.exception())
            read = self._unsent[client, timeout] = _SharedRead(task)
        read.waiter_count += 1
        self._looker_count += 1
        try:
            await asyncio.wait((read.task,))
        finally:
            self._looker_count -= 1
            read.waiter_count -= 1
            if not read.waiter_count:
                read.task.cancel()
                if self._unsent.get((client, timeout)) is read:
                    del self._unsent[client, timeout]
        return read.task

    async def _read_soon(self, client: AsyncClient, timeout: TimeoutArg) -> None:
        # Let the other consumers that are ready to run join this read.
        await asyncio.sleep(0)
        del self._unsent[client, timeout]
        self._sent_reads += 1
        number = self._sent_reads
        part = self._part
        limit = 0
        while True:
            wanted = self._looker_count + len(self._aims) + len(self._gone)
            limit = max(2 * limit, self._claim_count + wanted + BID_ITEMS_MAX + self._width)
            get_claims = Get(part.claims, prefix=True, keys_only=True)
            get_items = Get(part.items, prefix=True, keys_only=True, limit=limit)
            reads = Branches(then=(get_claims, get_items, first_record(part), *self._first_dead_record_if_due()))
            result = await client.commit(reads, guards=(), timeout=timeout)
            claims, items, records, *dead_records = ranges_of(result)
            sweep_if_due(client, part, items, records)
            if any(found.items for found in dead_records):
                await self._check_dead_records(client, timeout)
            claim_keys = {claim.key for claim in claims}
            free = [item for item in items if part.claim_of(item) not in claim_keys]
            if len(free) >= wanted or not items.more:
                break
            self._claim_count = len(claim_keys)
        self._claim_count = len(items.items) - len(free)
        if number > self._newest_read:
            self._newest_read, self._look = number, Look(bool(free), result.revision)
            self._gone = {item: last_read for item, last_read in self._gone.items() if last_read >= number}
            self._free = self._without_gone(free)

    def _without_gone(self, items: list[KeyValue]) -> list[KeyValue]:
        return [item for item in items if (item.key, item.mod_revision) not in self._gone]

    def _first_dead_record_if_due(self) -> tuple[Get, ...]:
        now = asyncio.get_running_loop().time()
        if 0 <= now - self._checked_dead_at < DEAD_CHECK_INTERVAL_S:
            return ()
        self._checked_dead_at = now
        return (first_record(self._part.dead),)

    async def _check_dead_records(self, client: AsyncClient, timeout: TimeoutArg) -> None:
        dead = self._part.dead
        reads = Branches(then=(Get(dead.items, prefix=True, keys_only=True, limit=1), first_record(dead)))
        sweep_if_due(client, dead, *ranges_of(await client.commit(reads, guards=(), timeout=timeout)))

    async def take[T](self, attempt: Callable[[Bid], Awaitable[T | None]], *, is_last_try: bool = False) -> T | None:
        """Bid for an item that the latest look has found. Return None if other consumers were faster.

        Args:
            attempt: sends the bid and settles it. It returns what it has taken, or None.
            is_last_try: do not follow a lost bid with a wider one.
        """
        was_early = False
        while self._free:
            bid, aim = self._next_bid()
            is_widest = self._width >= self._width_max
            self._aims.add(aim.key)
            try:
                taken = await attempt(bid)
            except InvalidRequest as error:
                if bid.is_plain or not (isinstance(error, RequestTooLarge) or error.code == "TOO_MANY_OPS"):
                    raise
                # Only the cluster knows its limits.
                self._width_max = min(self._width_max, len(bid.items) // 2)
                continue
            finally:
                self._note_end(bid, aim)
            if taken is not None:
                return taken
            if bid.outcome is Outcome.EARLY:
                # Our request has overtaken another. If that happens twice, the other may be stuck, so compete with it.
                if was_early:
                    self._aims.clear()
                was_early = True
            elif bid.outcome is not Outcome.LOST or is_widest or is_last_try or self._first_without_bid() is None:
                break
            self._width = BID_ITEMS_MAX
        return None

    def _first_without_bid(self) -> int | None:
        return next((index for index, item in enumerate(self._free) if item.key not in self._aims), None)

    def _next_bid(self) -> tuple[Bid, KeyValue]:
        """Return a bid, and the item at which it aims."""
        free = self._free
        width = min(self._width, self._width_max)
        # If all items are spoken for, compete for the first, because another consumer's bid may still fail.
        position = (self._first_without_bid() or 0) if width else 0
        # The items before the aim are included, in case this bid overtakes those that aim at them.
        start = max(position - width // 2, 0)
        end = start + max(width, 1)
        return Bid(self._part, free[start:end], free[start - 1] if start else None, free[end : end + 1]), free[position]

    def _note_end(self, bid: Bid, aim: KeyValue) -> None:
        self._aims.discard(aim.key)
        if bid.gone:
            self._gone.update(((item.key, item.mod_revision), self._sent_reads) for item in bid.gone)
            self._free = self._without_gone(self._free)
        if bid.outcome is Outcome.WON:
            needed = 1 if bid.gone[-1] is aim else 2 * len(bid.gone)
            self._width = min(max(self._width - 1, needed), BID_ITEMS_MAX)


class _Fronts:
    """The fronts of one client and its clones, with the most recently used one last."""

    def __init__(self, _pool: object) -> None:
        self.by_prefix = OrderedDict[tuple[bytes, bytes], Front]()


def front_of(client: AsyncClient, part: Part) -> Front:
    """Return the front of `part` that all queue objects of `client` share."""
    fronts = shared_by(client, _Fronts).by_prefix
    key = client.namespace, part.prefix
    if key not in fronts:
        fronts[key] = Front(part)
    fronts.move_to_end(key)
    if len(fronts) > FRONTS_MAX:
        fronts.popitem(last=False)
    return fronts[key]
