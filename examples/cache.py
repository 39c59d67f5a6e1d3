"""Two workers cache prices from a database. When one changes a price, the other sees it.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio

from raftkv import AsyncClient
from raftkv.recipes import Cache, KeyCache

database: dict[str, int | None] = {"tea": 3}


async def load(article: str) -> int | None:
    await asyncio.sleep(0.05)
    return database.get(article)


async def store(article: str, price: int | None) -> None:
    database[article] = price


async def main() -> None:
    async with (
        AsyncClient() as client,
        Cache(client, "examples/prices", load) as shop,
        Cache(client, "examples/prices", load, store=store) as office,
        KeyCache(client, "examples/shop/") as settings,
    ):
        await asyncio.gather(*(shop.get("tea") for _ in range(1000)))
        print(f"1000 customers, {shop.stats().loads} query")

        await office.put("tea", 4)  # write-through
        async with office.changing("tea"):  # cache-aside: your own code changes the source
            database["tea"] = 5
        while await shop.get("tea") != 5:  # noqa: ASYNC110 - the news takes a moment
            await asyncio.sleep(0.001)

        await settings.put("examples/shop/currency", "EUR")  # a key of the cluster
        currency = await settings.get("examples/shop/currency") or b""
        print(f"the shop sells tea for {await shop.get('tea')} {currency.decode()}")


asyncio.run(main())
