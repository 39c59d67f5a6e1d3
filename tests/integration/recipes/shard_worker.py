"""A worker for test_sharded_processes.py. It writes its fence for each of its shards, and "end" when it is stopped."""

import asyncio
import sys
import time

import raftkv
from raftkv import recipes
from raftkv.recipes import blocking

style, url, namespace, ttl = sys.argv[1:]


async def main():
    async def work(shard, hold):
        guard = hold.guard()  # so that only the cluster can stop a former owner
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
