"""Five tasks withdraw 30 from an account of 100 at the same time. The expected version lets only three succeed.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio
import contextlib
import uuid

from raftkv import AsyncClient
from raftkv.recipes import EventLog, LogEvent, VersionConflict


def apply(balance: int, event: LogEvent) -> int:
    return balance + int(event.data["amount"])


async def withdraw(account: EventLog, amount: int) -> None:
    while (now := await account.rebuild(apply, 0, snapshots="balance")).state >= amount:
        with contextlib.suppress(VersionConflict):  # another task was faster, so decide again
            await account.append({"amount": -amount}, expected_version=now.version)
            return


async def main() -> None:
    async with AsyncClient() as client:
        account = EventLog(client, f"examples/accounts/{uuid.uuid4()}")
        await account.append({"amount": 100}, expected_version=0)
        await account.save_snapshot("balance", await account.rebuild(apply, 0))
        withdrawals = asyncio.gather(*(withdraw(account, 30) for _ in range(5)))
        async for event in account.subscribe():
            print(event.version, event.data)
            if event.version == 4:
                break
        await withdrawals
        now, then = await account.rebuild(apply, 0), await account.rebuild(apply, 0, until=2)
        print(f"balance {now.state} at version {now.version}; it was {then.state} at version {then.version}")


asyncio.run(main())
