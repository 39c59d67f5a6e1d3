"""The records of the failures of a queue's items.

A record is a key of its own, because consumers of 0.11.0 would hand out anything in an item's value, and count any
write of an item as a delivery. A record is worth less than the work:

- It is written only together with the full reserve for a claim. If the two do not fit, the write goes without them.
- A claim that does not fit into the quota takes the room of records.
- Consumers of 0.11.0 remove an item without its record, which is then an *orphan*. `RecordSweeper` deletes orphans.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Final

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    Branches,
    Delete,
    Get,
    InvalidRequest,
    KeyValue,
    Op,
    RangeResult,
    TimeoutArg,
    TxnResult,
)
from raftkv.client.for_recipes import shared_by, without_quota_wait
from raftkv.common.prefixes import prefix_end
from raftkv.recipes.coordination.job_records import runner_text, shortened
from raftkv.recipes.coordination.queue_items import Failure
from raftkv.recipes.coordination.queue_keys import Part
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.transactions import ranges_of

RELEASED: Final = "the worker has released its claim"
UNREPORTED: Final = "the worker reported no error: it died, was cancelled, lost its claim or runs raftkv 0.11"
NOT_RECORDED: Final = (
    "no error was recorded: the worker died, was cancelled, lost its claim or runs raftkv 0.11, or the quota was full"
)
# A record is about as large as a claim, so this many records make room for any claim.
RECORDS_FOR_ROOM: Final = 4
SWEEP_PAGE_SIZE: Final = 64
# The longest time that `client.close` waits for a sweep.
SWEEP_WAIT_S: Final = 1.0


def new_failure(error: str, owner: bytes, deliveries: int) -> Failure:
    """Return a failure that has just happened under a claim of `owner`. Its texts have a limited size."""
    return Failure(shortened(error), datetime.now(UTC), runner_text(owner), deliveries)


def encode_failure(failure: Failure) -> bytes:
    """Return the value of the record of `failure`."""
    return json.dumps(asdict(failure), default=datetime.isoformat, ensure_ascii=False, separators=(",", ":")).encode()


def decode_failure(record: KeyValue | None) -> Failure | None:
    """Return the failure in a record, or None if there is no record or somebody has spoilt it."""
    try:
        match None if record is None else json.loads(record.value):
            case {"error": str(error), "time": str(time), "worker": str(worker), "deliveries": int(deliveries)}:
                return Failure(shortened(error), datetime.fromisoformat(time), shortened(worker), deliveries)
    except ValueError:
        pass
    return None


async def commit_with_extras(
    client: AsyncClient, with_extras: Branches, plain: Branches, timeout: TimeoutArg = DEFAULT
) -> TxnResult:
    """Commit the transaction `with_extras`, or `plain` if a quota or another limit refuses the first."""
    try:
        with without_quota_wait():
            return await client.commit(with_extras, guards=(), timeout=timeout)
    except InvalidRequest:
        return await client.commit(plain, guards=(), timeout=timeout)


async def find_room(client: AsyncClient, part: Part, size: int) -> tuple[tuple[Op, ...], bool]:
    """Look for room for a claim of `size` bytes, which a quota has refused.

    Return the deletions of the records that must give way, and whether the spare key exists but is too small.
    """
    # The records of live items go first, because their next failure writes them again.
    gets = (Get(each.errors, prefix=True, limit=RECORDS_FOR_ROOM) for each in (part.live, part.dead))
    spare, live, dead = ranges_of(await client.commit(Branches(then=(Get(part.spare), *gets)), guards=()))
    missing = size - sum(map(_size_of, spare))
    deletions: list[Op] = []
    for record in (*live, *dead)[:RECORDS_FOR_ROOM]:
        if missing > 0:
            deletions.append(Delete(record.key))
            missing -= _size_of(record)
    return tuple(deletions), bool(spare.items) and missing > 0


def _size_of(stored: KeyValue) -> int:
    return len(stored.key) + len(stored.value)


def first_record(part: Part) -> Get:
    """Return the read whose result `sweep_if_due` needs."""
    return Get(part.errors, prefix=True, keys_only=True, limit=1)


def sweep_if_due(client: AsyncClient, part: Part, items: RangeResult, records: RangeResult) -> None:
    """Delete orphans in the background if the reads of the first `items` and the first record prove that some exist."""
    if not records.items:
        return
    surplus = records.count - items.count
    if surplus > 0 or records.items[0].key.removeprefix(part.errors) < part.id_of(items.items[0]):
        shared_by(client, RecordSweeper).start(client, part, surplus)


class RecordSweeper:
    """Deletes orphans for one client, with at most one task for each part of a queue."""

    def __init__(self, _pool: object) -> None:
        self._prefixes: set[bytes] = set()

    def start(self, client: AsyncClient, part: Part, surplus: int) -> None:
        """Begin a sweep of `part`, which has at least `surplus` orphans. After an error, the next look starts anew."""
        prefix = client.namespace + part.prefix
        if prefix not in self._prefixes:
            self._prefixes.add(prefix)
            task = in_background(_sweep(client, part, surplus))
            task.add_done_callback(lambda _: self._prefixes.discard(prefix))
            client.delay_close(task, SWEEP_WAIT_S)


async def _sweep(client: AsyncClient, part: Part, surplus: int) -> None:
    async def delete_if_orphan(record: KeyValue) -> bool:
        item_key = part.items + record.key.removeprefix(part.errors)
        if (await client.range(item_key, keys_only=True, serializable=False)).items:
            return False
        await client.delete(record.key, guards=())
        return True

    start, end = part.errors, prefix_end(part.errors)
    while page := (await client.range(start, end, limit=SWEEP_PAGE_SIZE, keys_only=True, serializable=False)).items:
        deleted = sum(await asyncio.gather(*map(delete_if_orphan, page)))
        surplus -= deleted
        # Consumers work from the front, so most orphans are there.
        if not deleted and surplus <= 0:
            return
        start = page[-1].key + b"\0"
