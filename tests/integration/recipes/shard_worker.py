"""A worker for test_sharded_processes.py. It keeps writing its fencing token to `out/<shard>` for each of its shards.

When it is stopped, it adds "end" to the token.
"""

import asyncio
import sys
import time

import raftkv
from raftkv import recipes
from raftkv.recipes import blocking

style, url, namespace, ttl = sys.argv[1:]


async def main():
    async def work(shard, hold):
        # With a plain guard, only the cluster can reject the writes of a former owner.
        guard = hold.guard()
        try:
            while True:
                await client.put(f"out/{shard}", str(guard.token), guards=[guard])
                await asyncio.sleep(0.2)
        finally:
            await asyncio.sleep(0.2)
            await client.put(f"out/{shard}", f"{guard.token} end", guards=[guard])

    async with raftkv.AsyncClient(url, namespace=namespace) as client:
        await recipes.ShardedTask(client, "feeds", 6, work, ttl=float(ttl)).run()


def work(shard, hold):
    guard = hold.guard()
    while not hold.lost.wait(0.2):
        client.put(f"out/{shard}", str(guard.token), guards=[guard])
    time.sleep(0.2)
    client.put(f"out/{shard}", f"{guard.token} end", guards=[guard])


if style == "asyncio":
    asyncio.run(main())
else:
    with raftkv.Client(url, namespace=namespace) as client:
        blocking.ShardedTask(client, "feeds", 6, work, ttl=float(ttl)).run()
