"""A proxy that balances each call, as HAProxy and nginx do. It speaks real HTTP/2 to its clients and to the nodes."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import grpc

from raftkv.client import methods
from raftkv.client.connections import health
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.channel import READY, Channel
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server
from tests.support.virtual.cluster import Cluster
from tests.support.virtual.loop import Loop

HOST = "127.0.0.9"
ADDRESS = f"{HOST}:2379"
# Like nginx, the proxy does not find a frozen node by pings.
LIMITS = Limits(message_bytes_max=4 << 20, calls_max=1000, keepalive_s=3600)
PATHS = (
    *(each.path for each in vars(methods).values() if isinstance(each, methods.Method | methods.StreamMethod)),
    *(health.CHECK_PATH, health.WATCH_PATH),
)
# HTTP/2 adds these headers to each call by itself.
TRANSPORT_HEADERS = (":", "content-type", "te", "user-agent")


class BalancingProxy:
    """A process that passes each call to a random node to which it has a connection, frozen or not."""

    name = "proxy"

    def __init__(self, cluster: Cluster, streams_max: int) -> None:
        self._cluster = cluster
        self._streams_max = streams_max
        # Only watches and waits for locks are stranded, because the client can recover only those behind a proxy.
        self._lasting: dict[asyncio.Task[None], None] = {}
        self.loop = Loop(cluster.scheduler, self.name, cluster.network)
        cluster.network.names[HOST] = self.name
        self.loop.post(self._listen)

    def _listen(self) -> None:
        self._channels = [Channel(each.config.listen_client, LIMITS) for each in self._cluster.members]
        handlers = {path: partial(self._forward, path) for path in PATHS}
        self._cluster.network.listen(ADDRESS, Server(handlers, replace(LIMITS, calls_max=self._streams_max)))

    async def _forward(self, path: str, call: Call) -> None:
        connected = [each for each in self._channels if each.get_state(try_to_connect=True) is READY]
        relaying = asyncio.create_task(relay(call, self._cluster.random.choice(connected or self._channels), path))
        if path in (methods.WATCH.path, methods.LOCK.path):
            self._lasting[relaying] = None
            relaying.add_done_callback(self._lasting.pop)
        try:
            await relaying
        except asyncio.CancelledError:
            await call.wait_end()

    def strand_lasting_calls(self) -> None:
        """Never answer the open watches and waits for locks again, as if their nodes had frozen for good."""
        for relaying in self._lasting:
            relaying.cancel()


async def relay(call: Call, channel: Channel, path: str, on_request: Callable[[bytes], object] = len) -> None:
    """Pass `call` on to the node at `channel`, until either side ends it. Show each request to `on_request`."""
    metadata = [(name, value) for name, value in call.headers.items() if not name.startswith(TRANSPORT_HEADERS)]
    upstream = channel.stream_stream(path, bytes, bytes)(metadata=tuple(metadata))

    async def forward_requests() -> None:
        with contextlib.suppress(CallStatus, grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while (request := await call.read()) is not None:
                on_request(request)
                await upstream.write(request)
            await upstream.done_writing()
        await call.wait_end()
        upstream.cancel()

    requests = asyncio.create_task(forward_requests())
    try:
        async for response in upstream:
            call.send_response_headers()
            call.send(response)
    except grpc.aio.AioRpcError as error:
        call.close(CallStatus(error.code(), error.details(), tuple(error.trailing_metadata())))
    finally:
        requests.cancel()
        upstream.cancel()
