"""An impatient customer sends one payment five times. It is booked once, and all five calls get the same receipt.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio
import uuid

from raftkv import AsyncClient, Put
from raftkv.recipes import current_attempt, once


async def main() -> None:
    runs = []
    async with AsyncClient() as client:

        @once(client, key="request_id", name="examples/pay")
        async def pay(request_id: uuid.UUID, cents: int) -> str:
            runs.append(request_id)
            receipt = uuid.uuid4().hex
            current_attempt().write(Put(f"examples/payments/{receipt}", str(cents)))  # committed with the answer
            return receipt

        request_id = uuid.uuid4()
        receipts = await asyncio.gather(*(pay(request_id, 1200) for _ in range(5)))
        print(f"{len(receipts)} calls, {len(runs)} run, {len(set(receipts))} answer")


asyncio.run(main())
