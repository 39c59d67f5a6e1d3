"""The Election service: clients campaign for a name, and the winner leads until it resigns or its lease expires.

Each candidate has a key that is attached to its lease, and the candidate with the oldest key leads. In this module,
"the leader" is that elected client, not the leader of the cluster. `LockQueue` manages the keys, and raises `KeyGone`
if the caller's key no longer exists or belongs to another lease.

The API is etcd's v3 Election, with one difference. After waiting, `Campaign` verifies that the caller's key still
exists. In etcd, a candidate whose lease has expired can still win.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator

from raftkv._pb.common_pb2 import Event, KeyValue
from raftkv._pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ProclaimResponse,
    ResignRequest,
    ResignResponse,
)
from raftkv.server.auth.access import Access, Caller, RequiredLogin
from raftkv.server.errors import LeaderNotGiven, NobodyElected, NotElected
from raftkv.server.load.pools import CallPool
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.lock_queue import KeyGone, LockQueue, queue_key_range
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of
from raftkv.server.watch.buffers import HistoryGone

OBSERVERS_MAX = 10_000
OBSERVER_BYTES_MAX = 16 * 1024 * 1024
"""Per-node limits on the number of `Observe` streams and the total size of their requests. These streams do not count
toward the general limits on in-flight requests."""
_NO_SUCH_REVISION = -1
"""A create_revision that no key has."""


class ElectionService:
    """Serves raftkv.v1.Election, which has the same methods as v3electionpb.Election."""

    def __init__(self, node: NodeApi, access: Access, queue: LockQueue) -> None:
        self._node = node
        self._access = access
        # Candidates queue for a name just as waiters queue for a lock.
        self._queue = queue
        self.observers = CallPool("election_observers", OBSERVERS_MAX, OBSERVER_BYTES_MAX)

    def service(self) -> Service:
        """Return the service definition to register with the server."""
        # The flags of a method:
        #   mutates: the method may change replicated state.
        #   inflight_limited: the general limits on in-flight requests apply.
        #   waits_for_others: the method may wait for other clients, so the latency metrics exclude it.
        #   endless: the stream never finishes by itself, so the node closes it at shutdown.
        return Service(
            ("raftkv.v1.Election", "v3electionpb.Election"),
            (
                ServiceMethod(
                    "Campaign",
                    self.campaign,
                    mutates=True,
                    inflight_limited=False,
                    login=RequiredLogin.ANY_USER,
                    waits_for_others=True,
                ),
                ServiceMethod("Proclaim", self.proclaim, mutates=True, login=RequiredLogin.ANY_USER),
                ServiceMethod("Leader", self.leader, login=RequiredLogin.ANY_USER),
                ServiceMethod(
                    "Observe", stream=self.observe, endless=True, inflight_limited=False, login=RequiredLogin.ANY_USER
                ),
                ServiceMethod("Resign", self.resign, mutates=True, login=RequiredLogin.ANY_USER),
            ),
        )

    async def campaign(self, raw: bytes, context: Context) -> bytes:
        """Wait until the caller is elected, and return the `LeaderKey` that it needs for Proclaim and Resign."""
        request = CampaignRequest.FromString(raw)
        caller = self._access.caller(context)
        try:
            # `hold` enforces the node's limits on the number and size of waiting calls.
            with self._queue.waiters.hold(caller.rate_limit_key, len(raw)):
                held_key = await self._queue.acquire(
                    caller, request.name, request.lease, request.value, deadline_of(context)
                )
        except KeyGone:
            raise NotElected from None
        response = CampaignResponse()
        leader = response.leader
        leader.name = request.name
        leader.key = held_key.key
        leader.rev = held_key.create_revision
        leader.lease = held_key.lease
        # Report the revision at which the caller's key was found to be the oldest in the queue.
        response.header.revision = held_key.revision
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def proclaim(self, raw: bytes, context: Context) -> bytes:
        """Change the value of the leader's key, which `Leader` and `Observe` return."""
        request = ProclaimRequest.FromString(raw)
        caller = self._access.caller(context)
        if not request.HasField("leader"):
            raise LeaderNotGiven
        leader = request.leader
        response = ProclaimResponse()
        # `leader.rev` is the key's create_revision. If the client has omitted it, it is 0, and the call must fail. A
        # create_revision of 0 would match a missing key, so `_NO_SUCH_REVISION` takes its place.
        try:
            response.header.revision = await self._queue.proclaim(
                caller, leader.key, leader.rev or _NO_SUCH_REVISION, leader.lease, request.value, deadline_of(context)
            )
        except KeyGone:
            raise NotElected from None
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def leader(self, raw: bytes, context: Context) -> bytes:
        """Return the key and value of the current leader."""
        request = LeaderRequest.FromString(raw)
        caller = self._access.caller(context)
        # The leader has the oldest of the candidates' keys. Unlike Observe, this call does not retry while the cluster
        # has no quorum.
        leader_kv, revision = await self._queue.read_oldest(
            caller, request.name, deadline_of(context), wait_for_quorum=False
        )
        if leader_kv is None:
            raise NobodyElected
        return self._leader_response(leader_kv, revision)

    async def observe(self, raw: bytes, context: Context) -> AsyncGenerator[bytes]:
        """Send the leader's key and value now, and again after every proclamation or leader change."""
        request = LeaderRequest.FromString(raw)
        caller = self._access.caller(context)
        with self.observers.hold(caller.rate_limit_key, len(raw)):
            async with contextlib.aclosing(self._observe(caller, request.name, deadline_of(context))) as leaders:
                async for response in leaders:
                    yield response

    async def _observe(self, caller: Caller, name: bytes, deadline: float | None) -> AsyncGenerator[bytes]:
        while True:
            leader_kv, revision = await self._queue.read_oldest(caller, name, deadline, wait_for_quorum=True)
            # The listener delivers key changes. It raises an error if the caller's read permission is revoked.
            with self._queue.listen(lambda: caller.check_read(*queue_key_range(name))) as listener:
                try:
                    if leader_kv is None:
                        # Nobody is elected, so watch the candidates' keys from the next revision on, until a client
                        # campaigns.
                        listener.add(*queue_key_range(name), revision + 1)
                        while (await listener.next()).event.type == Event.DELETE:
                            pass
                        continue
                    yield self._leader_response(leader_kv, revision)
                    listener.add(leader_kv.key, leader_kv.key + b"\0", revision + 1)
                    while (change := await listener.next()).event.type == Event.PUT:
                        yield self._leader_response(change.event.kv, change.revision)
                except HistoryGone:
                    # The changes are no longer available, for example after a compaction, so start over from the
                    # current leader.
                    continue

    async def resign(self, raw: bytes, context: Context) -> bytes:
        """Delete the caller's key to end its leadership or campaign. Do nothing if the key does not exist."""
        request = ResignRequest.FromString(raw)
        caller = self._access.caller(context)
        if not request.HasField("leader"):
            raise LeaderNotGiven
        leader = request.leader
        response = ResignResponse()
        # Avoid a create_revision of 0, with which `release` would delete the key unconditionally.
        create_revision = leader.rev or _NO_SUCH_REVISION
        _, response.header.revision = await self._queue.release(
            caller, leader.key, create_revision, deadline_of(context)
        )
        fill_header(self._node, response.header)
        return response.SerializeToString()

    def _leader_response(self, leader_kv: KeyValue, revision: int) -> bytes:
        response = LeaderResponse(kv=leader_kv)
        response.header.revision = revision
        fill_header(self._node, response.header)
        return response.SerializeToString()
