"""Decides whether a queue needs attention. A *trouble* is one reason for that:

dead        it has dead letters
failing     one of its first items has failed before
unserved    items wait, but no worker has one or takes one
"""

from __future__ import annotations

from raftkv.dashboard.node_feed import dashboard_time
from raftkv.recipes import ItemInfo, Queue, QueueCounts

ITEMS_CHECKED = 10
"""The number of first items that are checked for failures. A failed item keeps its place, so it is near the front."""
UNSERVED_S = 5.0
"""A queue is unserved if it has no claim, and its first waiting item has not been taken for this long."""


class QueueHealth:
    """Finds the troubles of queues, and remembers for that how long their first items have been waiting."""

    def __init__(self) -> None:
        # For each queue that has waiting items but no claim: its first waiting item, and since when that item has
        # been seen unchanged. Each delivery changes it.
        self._first_waiting: dict[str, tuple[ItemInfo, float]] = {}

    async def troubles(self, queue_id: str, queue: Queue, counts: QueueCounts) -> list[str]:
        """Return the troubles of `queue`, which has just been counted. `queue_id` identifies it between calls."""
        has_items = counts.waiting or counts.claimed or counts.delayed
        front = await queue.items(limit=ITEMS_CHECKED, values=False) if has_items else ()
        first = None
        if counts.waiting and not counts.claimed:
            waiting = [each for each in front if each.state == "waiting"]
            first = next(iter(waiting or await queue.items("waiting", limit=1, values=False)), None)
        found = {
            "dead": counts.dead > 0,
            "failing": any(each.failure for each in front),
            "unserved": self._waited_s(queue_id, first) >= UNSERVED_S,
        }
        return [trouble for trouble, applies in found.items() if applies]

    def _waited_s(self, queue_id: str, first: ItemInfo | None) -> float:
        earlier, since = self._first_waiting.pop(queue_id, (None, 0.0))
        if first is None:
            return 0.0
        since = since if first == earlier else dashboard_time()
        self._first_waiting[queue_id] = (first, since)
        return dashboard_time() - since
