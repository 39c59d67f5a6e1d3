"""Large answers on a slow line arrive, and their client keeps its leases meanwhile.

`SlowLine` is a TCP proxy before a real node. It forwards requests at once, and answers at `BYTES_PER_S`.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster
from tests.support.proxies import SlowLine

pytestmark = pytest.mark.integration

TTL_S = 10
VALUE = bytes(1_200_000)
BYTES_PER_S = 200_000
"""At this rate, two answers with `VALUE` take longer than the TTL."""


async def test_a_large_event_and_a_large_range_arrive_and_the_lease_stays():
    async with AsyncLocalCluster(1) as cluster, AsyncClient(cluster.endpoints, timeout=60) as direct:
        revision = (await direct.put("large", VALUE)).revision
        with SlowLine(cluster.endpoints[0], BYTES_PER_S) as line:
            async with (
                AsyncClient(line.endpoint, timeout=60) as client,
                client.lease(TTL_S) as lease,
                asyncio.timeout(60),
            ):
                await client.put("leased", "alive", lease=lease.id)
                async with client.watch("large", start_revision=revision) as watch:
                    assert (await anext(aiter(watch))).value == VALUE
                assert [item.value for item in await client.range("large", prefix=True)] == [VALUE]
                assert not lease.why_lost
                assert await direct.get("leased") is not None
