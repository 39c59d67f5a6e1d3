"""Reports and a web shop share four database connections. Ten stuck reports do not keep the shop waiting.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio

from raftkv import AsyncClient
from raftkv.recipes import Bulkhead


async def main() -> None:
    async with AsyncClient() as client, asyncio.TaskGroup() as group:
        reports = Bulkhead(client, "examples/connections", 4, service="reports", share=2)
        shop = Bulkhead(client, "examples/connections", 4, service="shop", share=4)
        begun, unstuck = asyncio.Semaphore(0), asyncio.Event()

        async def report() -> None:
            async with reports.permit():
                begun.release()
                await unstuck.wait()

        for _ in range(10):
            group.create_task(report())
        for _ in range(2):
            await begun.acquire()
        async with shop.permit(timeout=30):
            print("connected:", ", ".join(holder.text for holder in await shop.holders()))
        unstuck.set()


asyncio.run(main())
