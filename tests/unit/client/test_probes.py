"""A node whose response to a probe is late counts as alive only if it sends other data meanwhile.

A probe is a health check. A node that sends nothing for `SILENCE_S` after it becomes `suspect`. The time is virtual.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv import AsyncClient
from raftkv.client.connections import health
from raftkv.client.connections.timing import SILENCE_S
from raftkv.client.connections.view import orders_progress
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server
from tests.support.ports import own_port
from tests.support.virtual.loop import running
from tests.unit.client.fake_cluster import settled


@pytest.mark.parametrize("sends_data", [True, False])
async def test_other_data_is_a_sign_of_life(sends_data):
    """A fake server never answers the probe. It is not suspected if it sends the response headers."""

    async def check(call):
        if sends_data:
            call.send_response_headers()
        await asyncio.Event().wait()

    server = Server({health.CHECK_PATH: check}, Limits(keepalive_s=600, batches_writes=True))
    running().network.listen(address := f"127.0.0.1:{own_port()}", server)
    async with AsyncClient(address, discover="none") as client:
        pool = client._context.pool
        # Turn off the client's status requests, because their answers would be data too.
        pool.monitor._search.follow = lambda _: asyncio.sleep(0)
        # `settled` connects, and waits until the client's first requests are over.
        await settled(client)
        pool.monitor.probe(pool.endpoints[0])
        await asyncio.sleep(1.2 * SILENCE_S)
        assert pool.endpoints[0].suspect is not sends_data
    await server.stop(0)


@pytest.mark.parametrize("version", ["3.4.31", "3.5.13", "3.6.0-rc.1", "3.10.0"])
def test_only_an_etcd_that_orders_progress_after_events_is_asked_for_it(version):
    """Before 3.4.31 and 3.5.13, etcd may answer a watch's progress request ahead of earlier events."""
    assert orders_progress(version)
    assert not any(map(orders_progress, ("", "unknown", "3.3.40", "3.4.23", "3.5.0", "3.5.12")))
