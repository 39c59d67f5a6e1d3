"""`Repairs` retries and removes the items of a queue, for an operator.

A removal only deletes keys, so it works under the NOSPACE alarm. A retry replaces an item's key by one of the same
length, so it works under a full quota.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import count
from typing import Final

from raftkv.client import (
    AsyncClient,
    Branches,
    Comparison,
    ConditionFailed,
    Delete,
    DeleteResult,
    Get,
    InvalidRequest,
    Key,
    KeyValue,
    Op,
    Put,
    Text,
    TxnResult,
)
from raftkv.client.for_recipes import shared_by, to_bytes
from raftkv.common.prefixes import prefix_end
from raftkv.recipes.coordination.queue_keys import Part, RisingSuffixes, new_id
from raftkv.recipes.coordination.queue_listing import Stored, read_item
from raftkv.recipes.coordination.queue_records import commit_with_extras
from raftkv.recipes.support.names import quoted
from raftkv.recipes.support.transactions import pause_after_conflict, ranges_of

# The most dead letters that one transaction retries, and that one transaction removes.
RETRY_PAGE_SIZE: Final = 100
REMOVAL_PAGE_SIZE: Final = 1000


class Repairs:
    """Retries and removes the items of the queue whose live part is `live`. `title` names the queue in errors."""

    def __init__(self, client: AsyncClient, live: Part, title: str) -> None:
        self._client = client
        self._live = live
        self._dead = live.dead
        self._title = title

    async def retry(
        self, id: bytes, data: bytes | None = None, *, if_data: Text | None = None, force: bool = False
    ) -> bytes:
        """Move an item to the end of the queue, with `data` as its value if that is given. Return its new id."""
        for conflicts in count():
            stored, revision = await self._read(id, force)
            if if_data is not None and stored.item.value != to_bytes(if_data, "if_data"):
                raise ConditionFailed(f"item {quoted(id)} of {self._title} has another value", code="ITEM_CHANGED")
            moved = self._id_at_end(id, revision)
            put = Put(self._live.items + moved, stored.item.value if data is None else data)
            if await self._requeue(_is_unchanged(stored), (*_deletions(stored.part, id), put)):
                return moved
            await pause_after_conflict(conflicts)
        raise AssertionError("`count` never ends")

    async def remove(self, id: bytes, *, force: bool = False) -> None:
        """Remove an item."""
        await self._remove(id, force=force)
        await self._tidy_up()

    async def retry_dead(self, revision: int) -> int:
        """Retry the unclaimed items that were dead letters at `revision`, or now if that is 0. Return their number."""
        return await self._repair_dead(revision, RETRY_PAGE_SIZE, self._retry_page, self.retry)

    async def remove_dead(self, revision: int) -> int:
        """Remove the unclaimed items that were dead letters at `revision`, or now if that is 0. Return their number."""
        removed = await self._repair_dead(revision, REMOVAL_PAGE_SIZE, self._remove_page, self._remove)
        await self._tidy_up()
        return removed

    async def _read(self, id: bytes, force: bool) -> tuple[Stored, int]:
        stored, revision = await read_item(self._client, self._live, id)
        if stored is None:
            raise ConditionFailed(f"{self._title} has no item {quoted(id)}", code="NO_SUCH_ITEM")
        if stored.is_claimed and not force:
            text = f"a worker is processing item {quoted(id)} of {self._title}; pass force=True to take it away"
            raise ConditionFailed(text, code="ITEM_CLAIMED")
        return stored, revision

    def _id_at_end(self, id: bytes, revision: int) -> bytes:
        priority = id.rpartition(b"/")[0] or b"0"
        return new_id(priority, revision, shared_by(self._client, RisingSuffixes).next())

    async def _requeue(self, when: tuple[Comparison, ...], ops: tuple[Op, ...]) -> TxnResult:
        with_room = Branches(when, (*ops, self._live.keep_room()))
        return await commit_with_extras(self._client, with_room, Branches(when, ops))

    async def _remove(self, id: bytes, *, force: bool = False) -> None:
        for conflicts in count():
            stored, _ = await self._read(id, force)
            # An item that fails again and again changes too often for the stricter condition.
            when = (Key(stored.item.key).version > 0,) if force else _is_unchanged(stored)
            if await self._client.commit(Branches(when, _deletions(stored.part, id)), guards=()):
                return
            await pause_after_conflict(conflicts)

    async def _repair_dead(
        self,
        revision: int,
        page_size: int,
        repair_page: Callable[[Sequence[KeyValue], int], Awaitable[int]],
        repair_one: Callable[[bytes], Awaitable[object]],
    ) -> int:
        """Repair the dead letters of `revision`, and return their number.

        Args:
            repair_page: repairs a page in one transaction and returns the number of items, or changes nothing and
                returns 0. The items of that page then go through `repair_one`.
        """
        start, end = self._dead.items, prefix_end(self._dead.items)
        repaired = 0
        while True:
            found = await self._client.range(start, end, limit=page_size, keys_only=True, serializable=False)
            # Leave newer dead letters alone, or a worker that fails every retried item would keep this loop going.
            revision = min(revision or found.revision, found.revision)
            page = [item for item in found if item.create_revision <= revision]
            if page and (page_count := await repair_page(page, revision)):
                repaired += page_count
            else:
                for item in page:
                    # Skip an item that is claimed, or that somebody else has repaired.
                    with contextlib.suppress(ConditionFailed):
                        await repair_one(self._dead.id_of(item))
                        repaired += 1
            if not found.more:
                return repaired
            start = found.items[-1].key + b"\0"

    def _clear(self, page: Sequence[KeyValue], revision: int) -> Branches:
        """Return a transaction that deletes the dead letters of `page`, unless their range has claims or new items."""
        dead = self._dead
        first, end = dead.id_of(page[0]), dead.id_of(page[-1]) + b"\0"
        has_no_additions = Key(dead.items + first, dead.items + end).create_revision <= revision
        has_no_claims = Key(dead.claims + first, dead.claims + end).version == 0
        deletions = tuple(Delete(prefix + first, end=prefix + end) for prefix in (dead.items, dead.errors))
        return Branches((has_no_additions, has_no_claims), deletions)

    async def _remove_page(self, page: Sequence[KeyValue], revision: int) -> int:
        result = await self._client.commit(self._clear(page, revision), guards=())
        return next((each.deleted for each in result.results if isinstance(each, DeleteResult)), 0)

    async def _retry_page(self, page: Sequence[KeyValue], revision: int) -> int:
        clear = self._clear(page, revision)
        try:
            found = await self._client.range(page[0].key, page[-1].key + b"\0", serializable=False)
            are_unchanged = (Key(item.key).mod_revision == item.mod_revision for item in found)
            puts = (
                Put(self._live.items + self._id_at_end(self._dead.id_of(item), found.revision), item.value)
                for item in found
            )
            return len(found.items) if await self._requeue((*clear.when, *are_unchanged), (*clear.then, *puts)) else 0
        except InvalidRequest:
            # The page is too large for one request. Any other refusal recurs with its first item.
            return 0

    async def _tidy_up(self) -> None:
        """Delete the spare key and any orphaned records if the queue is empty, so that it leaves no keys behind."""
        parts = (self._live, self._dead)
        counts = Branches(then=tuple(Get(part.items, prefix=True, count_only=True) for part in parts))
        # Count first, because a comparison of a long range is slow.
        if not any(found.count for found in ranges_of(await self._client.commit(counts, guards=()))):
            are_empty = tuple(Key(part.items, prefix=True).version == 0 for part in parts)
            deletions = (Delete(self._live.spare), *(Delete(part.errors, prefix=True) for part in parts))
            await self._client.commit(Branches(are_empty, deletions), guards=())


def _is_unchanged(stored: Stored) -> tuple[Comparison, ...]:
    # Every claim rewrites the item, so this also proves that no consumer has taken the item since the read.
    return (Key(stored.item.key).mod_revision == stored.item.mod_revision,)


def _deletions(part: Part, id: bytes) -> tuple[Op, ...]:
    return tuple(Delete(prefix + id) for prefix in (part.items, part.claims, part.errors))
