"""Three workers send mails, together at most 50 a second after a burst of 10.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio
import time

from raftkv import AsyncClient
from raftkv.recipes import RateLimit


async def work(client: AsyncClient) -> None:
    limit = RateLimit(client, "examples/mails", 50, burst=10)
    for _ in range(12):
        await limit.acquire()  # a web server would ask `await limit.allow()`, and answer 429 if it says no


async def main() -> None:
    began = time.monotonic()
    async with AsyncClient() as client:
        await asyncio.gather(work(client), work(client), work(client))
    assert time.monotonic() - began > 0.5
    print("36 mails took more than half a second")


asyncio.run(main())
