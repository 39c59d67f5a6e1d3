"""A stand-in for a proxy that balances each call, as HAProxy and nginx do. The nodes behind it are real.

The proxy speaks real HTTP/2 to its client, in virtual time. Its choice of a node is scripted by the test.
"""

import asyncio
import contextlib
from dataclasses import replace
from functools import partial

import grpc

from raftkv import AsyncClient
from raftkv._pb.watch_pb2 import WatchRequest
from raftkv.client import methods
from raftkv.client.connections import health
from raftkv.rpc.call import CallStatus
from raftkv.rpc.channel import Channel
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server

ADDRESS = "127.0.0.9:2379"
# Like nginx, the proxy does not find a frozen node by pings.
LIMITS = Limits(message_bytes_max=4 << 20, calls_max=1000, keepalive_s=3600)
PATHS = [each.path for each in vars(methods).values() if isinstance(each, methods.Method | methods.StreamMethod)]


class Proxy:
    """Sends new watches and waits for locks to `backend`, and all other calls to the leader."""

    def __init__(self, virtual):
        self.virtual = virtual
        self.balanced_paths = [methods.WATCH.path, methods.LOCK.path]
        self.watch_requests = []
        self.failed_attempts = []

    async def start(self, streams_max=LIMITS.calls_max):
        """Start three nodes, and the proxy, which allows `streams_max` open calls on each client connection."""
        members = await self.virtual.start(3)
        [self.leader] = self.virtual.leaders()
        self.backend = next(each for each in members if each is not self.leader)
        self.channels = {each: Channel(each.config.listen_client, LIMITS) for each in members}
        paths = (*PATHS, health.CHECK_PATH, health.WATCH_PATH)
        handlers = {path: partial(self.forward, path) for path in paths}
        self.virtual.network.listen(ADDRESS, Server(handlers, replace(LIMITS, calls_max=streams_max)))
        self.client = AsyncClient(ADDRESS, event_hooks={"attempt_failed": self.failed_attempts.append})
        self.direct = self.virtual.client(self.leader)

    async def close(self):
        for each in (self.client, self.direct, *self.channels.values()):
            await each.close()

    def freeze(self, *, noticed_after_s=0):
        self.backend.loop.stall(600)
        asyncio.get_running_loop().call_later(noticed_after_s, setattr, self, "backend", self.leader)

    async def fail_over(self):
        """Kill the node that serves the watches and the waits for locks, so that the client sends them all again."""
        killed, self.backend = self.backend, self.leader
        await killed.crash()

    def connections(self):
        """Return the client's end of each open connection to the proxy, oldest first."""
        # The proxy and its client both run in the process of the clients. The network lists the dialing end first.
        return [end for end in self.virtual.network.ends if end.loop is end.other.loop][::2]

    def restart(self):
        """Break the connections between the proxy and its client."""
        self.virtual.network.reset("clients", "clients")

    async def forward(self, path, call):
        member = self.backend if path in self.balanced_paths else self.leader
        upstream = self.channels[member].stream_stream(path, bytes, bytes)()

        async def forward_requests():
            with contextlib.suppress(CallStatus, grpc.aio.AioRpcError, asyncio.InvalidStateError):
                while (request := await call.read()) is not None:
                    if path == methods.WATCH.path:
                        self.watch_requests.append(WatchRequest.FromString(request).WhichOneof("request_union"))
                    await upstream.write(request)
                await upstream.done_writing()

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
