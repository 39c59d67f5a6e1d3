"""Finds the queues of a cluster, for `raftkv queues` and the dashboard."""

from __future__ import annotations

import contextlib
import re
from typing import Final, NamedTuple, cast

from raftkv.client import AsyncClient, ConfigError
from raftkv.common.prefixes import prefix_end
from raftkv.recipes.coordination.priority_queue import PriorityQueue
from raftkv.recipes.coordination.queue import Queue
from raftkv.recipes.coordination.queue_keys import LIVE, Part, QueueKind
from raftkv.recipes.coordination.queue_listing import in_batches
from raftkv.recipes.support.names import recipe_key_prefix

PAGE_SIZE: Final = 1000
_RECIPE_PREFIX: Final = re.compile(rb"(.+?)/\.([^/]*)/", re.DOTALL)


class FoundQueue(NamedTuple):
    """A queue that has keys. `idle_workers` is the number of its consumers that wait in line for an item."""

    name: bytes
    kind: QueueKind
    idle_workers: int

    def open(self, client: AsyncClient) -> Queue:
        """Return the queue's recipe."""
        return (Queue if self.kind == "queue" else PriorityQueue)(client, self.name)

    def live_part(self) -> Part:
        """Return the key prefixes of the queue's live items."""
        return Part(recipe_key_prefix(self.name, self.kind), LIVE)


async def find_queues(client: AsyncClient, prefix: bytes = b"") -> list[FoundQueue]:
    """Return the queues whose names begin with `prefix`, sorted by name.

    There is no index of queues, because a queue must work without access to keys outside its own prefix. The search
    therefore reads the names of the keys under `prefix`, but skips the rest of a recipe's keys at the end of each page.
    """
    parts: dict[tuple[bytes, QueueKind], Part] = {}
    start, end = prefix or b"\0", prefix_end(prefix)
    while True:
        page = await client.range(start, end, limit=PAGE_SIZE, keys_only=True, serializable=False)
        matches = [_RECIPE_PREFIX.match(item.key) for item in page]
        for name, kind in {match.groups() for match in matches if match}:
            if kind in (b"queue", b"priority-queue"):
                # Skip a name that no queue can have.
                with contextlib.suppress(ConfigError):
                    parts[name, cast("QueueKind", kind.decode())] = Part(recipe_key_prefix(name, kind.decode()), LIVE)
        if not page.more:
            break
        start = prefix_end(last[0]) if (last := matches[-1]) else page.items[-1].key + b"\0"
        if end != b"\0" and start >= end:
            break

    async def describe(found: tuple[bytes, QueueKind]) -> FoundQueue:
        line = await client.range(parts[found].line + b"/", prefix=True, count_only=True, serializable=False)
        return FoundQueue(*found, line.count)

    return await in_batches(describe, sorted(parts))
