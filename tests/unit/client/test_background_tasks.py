"""A client keeps working however one of its background tasks has ended, or it reports that it cannot.

The nodes are real, and the time is virtual.
"""

import asyncio

import pytest

TTL_S = 6


async def assert_renews_a_new_lock(client):
    async with client.lock("later", ttl=TTL_S) as lock:
        await asyncio.sleep(3 * TTL_S)
        assert lock.held


@pytest.mark.parametrize("turns", range(6))
async def test_renewals_resume_after_the_last_lock_was_released_as_its_node_died(virtual, turns):
    """The release ends the renewal stream, and the stream fails within a few iterations of the event loop.

    If both happen in one iteration, a TaskGroup of Python 3.11 and 3.12 makes the stream's task look cancelled.
    """
    [node] = await virtual.start(1)
    async with virtual.client(timeout=30) as client:
        async with client.lock("earlier", ttl=TTL_S):
            # The first renewal opens the stream.
            await asyncio.sleep(TTL_S / 2)
            await node.crash()
            # The process stands still until the reset of its connection has arrived.
            virtual.loop.stall(0.5)
            node.start()
            for _ in range(turns):
                await asyncio.sleep(0)
        await assert_renews_a_new_lock(client)
