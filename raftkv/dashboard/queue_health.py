"""Decides whether a queue needs attention. A *trouble* is one reason for that:

dead        it has dead letters
failing     one of its items has failed before
stuck       a worker has held one item for a long time
unserved    items wait, but no worker has one or takes one
"""

from __future__ import annotations

from raftkv.client import AsyncClient
from raftkv.dashboard.node_feed import dashboard_time
from raftkv.recipes import ItemInfo, Queue, QueueCounts
from raftkv.recipes.for_cli import FoundQueue

ITEMS_CHECKED = 10
"""The number of first items, of first claims and of first records of failures that are checked."""
STUCK_S = 60.0
"""An item is stuck if one claim has held it for this long. A claim has no time, so this counts from its first sight."""
UNSERVED_S = 5.0
"""A queue is unserved if it has no claim, and its first waiting item has not been taken for this long."""


class QueueHealth:
    """Finds the troubles of queues, and remembers for that how long their first items have waited or been claimed."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        # For each queue that has claims: when its first ones were first seen, by item id and delivery.
        self._claims: dict[str, dict[tuple[bytes, int | None], float]] = {}
        # For each queue that has waiting items but no claim: its first waiting item, and since when that item has
        # been seen unchanged. Each delivery changes it.
        self._first_waiting: dict[str, tuple[ItemInfo, float]] = {}

    async def troubles(self, queue_id: str, found: FoundQueue, counts: QueueCounts) -> list[str]:
        """Return the troubles of a queue that has just been counted. `queue_id` identifies it between calls."""
        queue = found.open(self._client)
        claimed = await queue.items("claimed", limit=ITEMS_CHECKED, values=False) if counts.claimed else ()
        self._note_claims(queue_id, claimed)
        has_items = counts.waiting or counts.claimed or counts.delayed
        front = await queue.items(limit=ITEMS_CHECKED, values=False) if has_items else ()
        first = None
        if counts.waiting and not counts.claimed:
            waiting = [each for each in front if each.state == "waiting"]
            first = next(iter(waiting or await queue.items("waiting", limit=1, values=False)), None)
        checks = {
            "dead": counts.dead > 0,
            # An item that has only killed its workers has no record, but stays near the front.
            "failing": any(each.failure for each in front) or (bool(front) and await self._has_record(found, queue)),
            "stuck": any((self.claimed_s(queue_id, each) or 0) >= STUCK_S for each in claimed),
            "unserved": self._waited_s(queue_id, first) >= UNSERVED_S,
        }
        return [trouble for trouble, applies in checks.items() if applies]

    def claimed_s(self, queue_id: str, info: ItemInfo) -> float | None:
        """Return for how long the current claim on an item has been seen, or None if that is not known."""
        since = self._claims.get(queue_id, {}).get((info.id, info.deliveries))
        return None if since is None or info.state != "claimed" else dashboard_time() - since

    def _note_claims(self, queue_id: str, claimed: tuple[ItemInfo, ...]) -> None:
        earlier = self._claims.pop(queue_id, {})
        if claims := [(each.id, each.deliveries) for each in claimed]:
            self._claims[queue_id] = {claim: earlier.get(claim, dashboard_time()) for claim in claims}

    async def _has_record(self, found: FoundQueue, queue: Queue) -> bool:
        """Return whether a live item has the record of a failure. Workers of 0.11.0 leave records without items."""
        prefix = found.live_part().errors
        for record in await self._client.range(prefix, prefix=True, keys_only=True, limit=ITEMS_CHECKED):
            if await queue.info(record.key.removeprefix(prefix)):
                return True
        return False

    def _waited_s(self, queue_id: str, first: ItemInfo | None) -> float:
        earlier, since = self._first_waiting.pop(queue_id, (None, 0.0))
        if first is None:
            return 0.0
        since = since if first == earlier else dashboard_time()
        self._first_waiting[queue_id] = (first, since)
        return dashboard_time() - since
