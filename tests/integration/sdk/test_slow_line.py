"""Large answers on a slow line arrive, and their client keeps its leases meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import socket

import pytest

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

pytestmark = pytest.mark.integration

TTL_S = 10
VALUE = bytes(1_200_000)
BYTES_PER_S = 200_000
"""At this rate, two answers with `VALUE` take longer than the TTL."""
PIECE_BYTES = 1 << 13


@contextlib.asynccontextmanager
async def slow_line(endpoint):
    """Yield the address of a proxy that forwards requests at once, and answers slowly."""
    host, port = endpoint.split(":")
    connections = []

    async def pump(reader, writer, byte_s):
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(PIECE_BYTES):
                writer.write(data)
                await asyncio.sleep(byte_s * len(data))

    async def forward(client_reader, client_writer):
        connections.append(asyncio.current_task())
        upstream = socket.socket()
        # The kernel would grow this buffer to megabytes. No sender can overtake what is queued there.
        upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * PIECE_BYTES)
        upstream.connect((host, int(port)))
        node_reader, node_writer = await asyncio.open_connection(sock=upstream, limit=PIECE_BYTES)
        await asyncio.gather(pump(client_reader, node_writer, 0), pump(node_reader, client_writer, 1 / BYTES_PER_S))

    async with await asyncio.start_server(forward, host, 0) as server:
        yield f"{host}:{server.sockets[0].getsockname()[1]}"
        await asyncio.gather(*connections)


async def test_a_large_event_and_a_large_range_arrive_and_the_lease_stays():
    async with AsyncLocalCluster(1) as cluster, AsyncClient(cluster.endpoints, timeout=60) as direct:
        revision = (await direct.put("large", VALUE)).revision
        async with (
            slow_line(cluster.endpoints[0]) as address,
            AsyncClient(address, timeout=60) as client,
            client.lease(TTL_S) as lease,
            asyncio.timeout(60),
        ):
            await client.put("leased", "alive", lease=lease.id)
            async with client.watch("large", start_revision=revision) as watch:
                assert (await anext(aiter(watch))).value == VALUE
            assert [item.value for item in await client.range("large", prefix=True)] == [VALUE]
            assert not lease.why_lost
            assert await direct.get("leased") is not None
