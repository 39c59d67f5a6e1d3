"""A payment service is down. One worker finds that out, and the other does not even try.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio

from raftkv import AsyncClient, BreakerConfig
from raftkv.recipes import BreakerOpen, CircuitBreaker, deadline, retry, share_breaker

RULES = BreakerConfig(failures_max=3, reset_s=5)
first, second = CircuitBreaker("examples/payments", RULES), CircuitBreaker("examples/payments", RULES)


async def pay() -> None:
    print("calling the payment service")
    raise ConnectionRefusedError("the payment service is down")


@retry(breaker=first)
async def pay_patiently() -> None:
    await pay()


async def main() -> None:
    told = asyncio.Event()
    second.on_change(lambda state: told.set())
    async with AsyncClient() as client, share_breaker(client, first), share_breaker(client, second), deadline(30):
        try:
            await pay_patiently()
        except ConnectionError as error:
            print("first worker:", error)
        await told.wait()
        try:
            with second.call():
                await pay()
        except BreakerOpen as error:
            print("second worker:", error)


asyncio.run(main())
