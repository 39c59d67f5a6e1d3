"""A node whose response to a probe is late counts as alive only if it sends other data meanwhile."""

from __future__ import annotations

import asyncio
import time

import pytest

from raftkv.client.calls.session_stream import open_session_stream
from raftkv.client.connections import health
from raftkv.client.connections.breaker import BreakerConfig
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.view import orders_progress
from raftkv.client.methods import SESSION_STREAM
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server
from tests.support.ports import own_port
from tests.support.virtual.loop import running

PROBE_S = 1.0


@pytest.mark.parametrize("sends_data", [True, False])
async def test_other_data_is_a_sign_of_life(sends_data):
    is_late = False

    async def check(call):
        if not is_late:
            call.send_response_headers()
            call.send(b"")
            return
        if sends_data:
            call.send_response_headers()  # sends headers, but no response
        await asyncio.Event().wait()

    handlers = {health.CHECK_PATH: check, SESSION_STREAM.path: lambda _: asyncio.Event().wait()}
    server = Server(handlers, Limits(keepalive_s=600, batches_writes=True))
    running().network.listen(address := f"127.0.0.1:{own_port()}", server)
    endpoint = Endpoint(
        address,
        options=(),
        interceptors=(),
        breaker=BreakerConfig(),
        clock=time.monotonic,
        on_breaker=lambda *_: None,
    )
    stream = await open_session_stream(endpoint)
    try:
        assert await asyncio.gather(endpoint.is_alive(30), stream.is_alive(30)) == [True, True]
        is_late = True
        assert await asyncio.gather(endpoint.is_alive(PROBE_S), stream.is_alive(PROBE_S)) == [sends_data] * 2
    finally:
        stream.close()
        await endpoint.channel.close()
        await server.stop(0)


@pytest.mark.parametrize("version", ["3.4.31", "3.5.13", "3.6.0-rc.1", "3.10.0"])
def test_only_an_etcd_that_orders_progress_after_events_is_asked_for_it(version):
    assert orders_progress(version)
    assert not any(map(orders_progress, ("", "unknown", "3.3.40", "3.4.23", "3.5.0", "3.5.12")))
