"""Three processes share twelve feeds. When one leaves, the others take over its feeds and keep their own.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator

from raftkv import AsyncClient, Lock
from raftkv.recipes import ShardedTask


@contextlib.asynccontextmanager
async def process(name: str) -> AsyncIterator[ShardedTask]:
    async with AsyncClient() as client:  # its own client, like a real process

        async def poll(feed: int, hold: Lock) -> None:
            item = await client.get(f"examples/offsets/{feed}")  # where the last owner has stopped
            offset = int(item.text) if item else 0
            while True:
                offset += 1
                await client.put(f"examples/offsets/{feed}", str(offset))
                await asyncio.sleep(0.5)

        async with ShardedTask(client, "examples/feeds", 12, poll, owner=name) as task:
            yield task


async def settled(task: ShardedTask, counts: dict[str, int]) -> dict[int, str]:
    while True:
        owners = await task.owners()
        if Counter(owners.values()) == counts:
            print(*(f"{feed}:{owner}" for feed, owner in sorted(owners.items())))
            return owners
        await asyncio.sleep(0.1)


async def main() -> None:
    async with process("ann") as task, process("bob"):
        async with process("cyd"):
            before = await settled(task, {"ann": 4, "bob": 4, "cyd": 4})
        after = await settled(task, {"ann": 6, "bob": 6})
    print(f"{sum(before[feed] != after[feed] for feed in before)} of 12 feeds have moved")


asyncio.run(main())
