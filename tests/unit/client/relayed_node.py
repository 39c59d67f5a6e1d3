"""A real node in virtual time, behind a relay that lets a test count, hold up or refuse the client's requests.

The SDK, the transport and the node are real, so the client uses its session, joins a lock with the grant of its lease,
and waits with the `Lock` RPC. Unless the test sets a script, the relay passes every request on unchanged.

`RelayedNode` has the same methods for tests as `FakeEtcd`, so that one test can run on both.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial

from raftkv._pb import kv_pb2, session_pb2
from raftkv.client import methods
from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.channel import Channel
from raftkv.rpc.methods import Context
from raftkv.rpc.server import Server
from tests.support.virtual.cluster import Cluster
from tests.support.virtual.proxy import ADDRESS, LIMITS, PATHS, relay
from tests.unit.client.fake_cluster import Script


class RelayedNode:
    """A cluster of one real node. `calls` lists the names of the requests that have reached the relay.

    A request on the session stream has the name of its unary RPC, such as "LeaseGrant". A script gets no request.
    """

    endpoint = ADDRESS
    # A waiter for a lock on raftkv waits inside this RPC.
    waiting_call = "Lock"

    def __init__(self, virtual: Cluster) -> None:
        self.calls: list[str] = []
        self.script: Script | None = None
        # A renewal waits at the relay until this event is set.
        self.renewing = asyncio.Event()
        self.renewing.set()
        self.watches = 0  # streams that are open
        self._virtual = virtual

    async def start(self) -> None:
        (self._member,) = await self._virtual.start(1)
        self._channel = Channel(self._member.config.listen_client, LIMITS)
        self._server = Server({path: partial(self._forward, path) for path in PATHS}, LIMITS)
        self._virtual.network.listen(ADDRESS, self._server)

    async def stop(self) -> None:
        """Stop the relay at once, which breaks the calls in flight."""
        await self._server.stop(0)
        await self._channel.close()

    def count(self, name: str) -> int:
        return self.calls.count(name)

    @property
    def leases(self) -> dict[int, float]:
        """The TTL in seconds of each lease, by its ID."""
        return {lease: record.ttl_ms / 1000 for lease, record in self._member.node.api.machine.leases.items()}

    def keys(self, prefix: bytes) -> list[bytes]:
        found = self._member.node.api.machine.range(kv_pb2.RangeRequest(key=prefix, range_end=b"\0"))
        return [kv.key for kv in found.kvs if kv.key.startswith(prefix)]

    async def delete(self, key: bytes) -> None:
        """Delete a key through another client."""
        async with self._virtual.client() as other:
            await other.delete(key)

    async def revoke(self, lease: int) -> None:
        """Revoke a lease through another client."""
        async with self._virtual.client() as other:
            await other.revoke_lease(lease)

    async def run_script(self, name: str, call: Call) -> None:
        """Count a request, and wait while the script holds it up. Raise CallStatus if the script refuses it."""
        self.calls.append(name)
        if self.script is not None:
            await self.script(name, None, Context(call, None))

    async def _forward(self, path: str, call: Call) -> None:
        if path == methods.SESSION_STREAM.path:
            await _SessionCall(self, call).relay(self._channel)
        elif path == methods.LEASE_KEEP_ALIVE.path:
            await relay(_RenewalCall(self, call), self._channel, path)
        elif path == methods.WATCH.path:
            await self._forward_watch(call)
        elif path.startswith("/grpc.health."):
            await relay(call, self._channel, path)
        else:
            await self.run_script(path.rpartition("/")[2], call)
            await relay(call, self._channel, path)

    async def _forward_watch(self, call: Call) -> None:
        self.calls.append("Watch")
        self.watches += 1
        try:
            await relay(call, self._channel, methods.WATCH.path)
        finally:
            self.watches -= 1


class _FilteredCall:
    """Stands for a client's call in `relay`. A subclass decides when `read` returns each request."""

    def __init__(self, node: RelayedNode, call: Call) -> None:
        self._node = node
        self._call = call

    def __getattr__(self, name: str) -> object:
        return getattr(self._call, name)


class _RenewalCall(_FilteredCall):
    async def read(self) -> bytes | None:
        request = await self._call.read()
        if request is not None:
            self._node.calls.append("KeepAlive")
            await self._node.renewing.wait()
        return request


class _SessionCall(_FilteredCall):
    """Runs the script for each request of a session stream. A request that is held up does not delay the others."""

    def __init__(self, node: RelayedNode, call: Call) -> None:
        super().__init__(node, call)
        self._admitted: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._scripted: dict[int, asyncio.Task[None]] = {}  # by the request's ID

    async def relay(self, channel: Channel) -> None:
        receiving = asyncio.create_task(self._receive())
        try:
            await relay(self, channel, methods.SESSION_STREAM.path)
        finally:
            for task in (receiving, *self._scripted.values()):
                task.cancel()

    async def read(self) -> bytes | None:
        return await self._admitted.get()

    async def _receive(self) -> None:
        with contextlib.suppress(CallStatus):
            while (message := await self._call.read()) is not None:
                self._on_batch(session_pb2.SessionRequests.FromString(message))
        self._admitted.put_nowait(None)

    def _on_batch(self, batch: session_pb2.SessionRequests) -> None:
        for request_id in self._scripted.keys() & batch.cancelled:
            self._scripted[request_id].cancel()
        if self._node.script is None:
            self._node.calls += map(_name_of, batch.requests)
            self._admitted.put_nowait(batch.SerializeToString())
            return
        for request in batch.requests:
            self._scripted[request.id] = asyncio.create_task(self._admit(request))

    async def _admit(self, request: session_pb2.SessionRequest) -> None:
        try:
            await self._node.run_script(_name_of(request), self._call)
        except CallStatus as status:
            error = session_pb2.SessionError(code=status.code.value[0], message=status.reason)
            refusal = session_pb2.SessionResponse(id=request.id, error=error)
            self._call.send_response_headers()
            self._call.send(session_pb2.SessionResponses(responses=[refusal]).SerializeToString())
        else:
            self._admitted.put_nowait(session_pb2.SessionRequests(requests=[request]).SerializeToString())


def _name_of(request: session_pb2.SessionRequest) -> str:
    """Return the name of a request's method as an RPC, such as "LeaseGrant" for SESSION_METHOD_LEASE_GRANT."""
    return session_pb2.SessionMethod.Name(request.method).removeprefix("SESSION_METHOD_").title().replace("_", "")
