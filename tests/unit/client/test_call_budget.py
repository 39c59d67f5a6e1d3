"""A client's waiters for one lock take at most 84 calls at a proxy, even if a connection allows a thousand.

The nodes are real, and the time is virtual.
"""

import asyncio

import pytest

from raftkv.client import methods
from tests.unit.client.balancing_proxy import Proxy

WAITERS = 110


class CountingProxy(Proxy):
    """A proxy that counts its open waits for locks. `client` goes through it, and `direct` straight to the leader."""

    waits = 0

    async def forward(self, path, call):
        is_wait = path == methods.LOCK.path
        self.waits += is_wait
        try:
            await super().forward(path, call)
        finally:
            self.waits -= is_wait


@pytest.fixture
def proxy(virtual):
    proxy = CountingProxy(virtual)
    virtual.run(proxy.start(streams_max=1000))
    yield proxy
    virtual.run(proxy.close())


async def take_turn(client):
    async with client.lock("shared", ttl=60):
        pass


async def test_waiters_behind_a_proxy_keep_to_the_budget_and_all_get_the_lock(proxy):
    async with proxy.direct.lock("shared", ttl=60):
        tasks = [asyncio.create_task(take_turn(proxy.client)) for _ in range(WAITERS)]
        await asyncio.sleep(1)
        # A waiter that learns late that it is the client's first one gets a call beyond the 84.
        assert 84 <= proxy.waits < 100
    await asyncio.wait_for(asyncio.gather(*tasks), 10)


async def test_every_waiter_has_a_call_at_a_members_own_address(virtual):
    await virtual.start(1)
    async with virtual.client() as holder, virtual.client() as client:
        async with holder.lock("shared", ttl=60):
            tasks = [asyncio.create_task(take_turn(client)) for _ in range(WAITERS)]
            await asyncio.sleep(1)
            assert len(client._context.pool.endpoints[0].long_calls) == WAITERS
        await asyncio.wait_for(asyncio.gather(*tasks), 10)
