"""A stand-in for a proxy that balances each call, as HAProxy and nginx do. The nodes behind it are real.

The proxy speaks real HTTP/2 to its client, in virtual time. Its choice of a node is scripted by the test.
"""

import asyncio
from dataclasses import replace
from functools import partial

from raftkv import AsyncClient
from raftkv._pb.watch_pb2 import WatchRequest
from raftkv.client import methods
from raftkv.rpc.channel import Channel
from raftkv.rpc.server import Server
from tests.support.virtual.proxy import ADDRESS, LIMITS, PATHS, relay


class Proxy:
    """Sends new calls of `balanced_paths`, by default watches and waits for locks, to `backend`, and others to the
    leader.

    `backend` is a follower at first. `client` goes through the proxy, and `direct` straight to the leader.
    `failed_attempts` has the events of `client`'s hook, and `watch_requests` the kind of each request on a watch
    stream.
    """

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
        handlers = {path: partial(self.forward, path) for path in PATHS}
        self.virtual.network.listen(ADDRESS, Server(handlers, replace(LIMITS, calls_max=streams_max)))
        self.client = AsyncClient(ADDRESS, event_hooks={"attempt_failed": self.failed_attempts.append})
        self.direct = self.virtual.client(self.leader)

    async def close(self):
        for each in (self.client, self.direct, *self.channels.values()):
            await each.close()

    def freeze(self, *, noticed_after_s=0):
        """Freeze `backend` for ten minutes. After `noticed_after_s`, new calls go to the leader instead."""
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
        await relay(call, self.channels[member], path, partial(self.note_request, path))

    def note_request(self, path, request):
        if path == methods.WATCH.path:
            self.watch_requests.append(WatchRequest.FromString(request).WhichOneof("request_union"))
