"""Election: clients campaign for a name, and one client at a time is elected, until it resigns or its lease ends.

In this module, "the leader" is the elected client, not the leader of the cluster.

Same as etcd v3 Election, with one difference. After waiting, `Campaign` checks the caller's own key again before it
answers, as `Lock` does. In etcd a campaign can win with a lease that has ended.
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
from raftkv.server.auth.access import Access, Caller, Needs
from raftkv.server.errors import LeaderNotGiven, NobodyElected, NotElected
from raftkv.server.limits import Inflight
from raftkv.server.node_api import NodeApi, fill_header
from raftkv.server.services.lock_queue import KeyGone, LockQueue, range_of
from raftkv.server.services.methods import Context, Method, Service, deadline_of
from raftkv.server.watch.buffers import HistoryGone

OBSERVERS_MAX = 10_000
OBSERVER_BYTES_MAX = 16 * 1024 * 1024
"""The most `Observe` streams of a node, and the most bytes of their requests. The limits for all requests in progress
do not count these streams."""


class ElectionService:
    """Serves raftkv.v1.Election, which has the same methods as v3electionpb.Election."""

    def __init__(self, node: NodeApi, access: Access, queue: LockQueue) -> None:
        self._node = node
        self._access = access
        self._queue = queue
        self.observers = Inflight(OBSERVERS_MAX, OBSERVER_BYTES_MAX, "election_observers")

    def service(self) -> Service:
        """The service, ready to be registered."""
        return Service(
            ("raftkv.v1.Election", "v3electionpb.Election"),
            (
                Method("Campaign", self.campaign, mutates=True, limited=False, needs=Needs.USER, waits=True),
                Method("Proclaim", self.proclaim, mutates=True, needs=Needs.USER),
                Method("Leader", self.leader, needs=Needs.USER),
                Method("Observe", stream=self.observe, endless=True, limited=False, needs=Needs.USER),
                Method("Resign", self.resign, mutates=True, needs=Needs.USER),
            ),
        )

    async def campaign(self, raw: bytes, context: Context) -> bytes:
        """Wait until the caller is elected, and answer with its key."""
        request = CampaignRequest.FromString(raw)
        caller = self._access.caller(context)
        try:
            with self._queue.waiters.during(len(raw)):
                held = await self._queue.acquire(
                    caller, request.name, request.lease, request.value, deadline_of(context)
                )
        except KeyGone:
            raise NotElected from None
        response = CampaignResponse()
        leader = response.leader
        leader.name, leader.key, leader.rev, leader.lease = request.name, held.key, held.create_revision, held.lease
        response.header.revision = held.revision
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
        try:  # `leader.rev` is the key's create_revision. No key has -1, so a request without `rev` gets NotElected.
            response.header.revision = await self._queue.proclaim(
                caller, leader.key, leader.rev or -1, leader.lease, request.value, deadline_of(context)
            )
        except KeyGone:
            raise NotElected from None
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def leader(self, raw: bytes, context: Context) -> bytes:
        """Answer with the key of the current leader."""
        request = LeaderRequest.FromString(raw)
        caller = self._access.caller(context)
        # The leader has the oldest of the candidates' keys.
        kv, revision = await self._queue.oldest(caller, request.name, deadline_of(context), keep_trying=False)
        if kv is None:
            raise NobodyElected
        return self._leader_response(kv, revision)

    async def observe(self, raw: bytes, context: Context) -> AsyncGenerator[bytes, None]:
        """Send the key of the current leader, then each value it proclaims, then the same of every later leader."""
        request = LeaderRequest.FromString(raw)
        caller = self._access.caller(context)
        with self.observers.during(len(raw)):
            async with contextlib.aclosing(self._observe(caller, request.name, deadline_of(context))) as leaders:
                async for response in leaders:
                    yield response

    async def _observe(self, caller: Caller, name: bytes, deadline: float | None) -> AsyncGenerator[bytes, None]:
        while True:
            kv, revision = await self._queue.oldest(caller, name, deadline, keep_trying=True)
            with self._queue.listen(lambda: caller.check_read(*range_of(name))) as listener:
                try:
                    if kv is None:  # wait until a client campaigns
                        listener.add(*range_of(name), revision + 1)
                        while (await listener.next()).event.type == Event.DELETE:
                            pass
                        continue
                    yield self._leader_response(kv, revision)
                    listener.add(kv.key, kv.key + b"\0", revision + 1)
                    while (change := await listener.next()).event.type == Event.PUT:
                        yield self._leader_response(change.event.kv, change.revision)
                except HistoryGone:  # changes were missed: start again with the present leader
                    continue

    async def resign(self, raw: bytes, context: Context) -> bytes:
        """Delete the caller's key, which ends its leadership or its campaign. Without such a key, nothing happens."""
        request = ResignRequest.FromString(raw)
        caller = self._access.caller(context)
        if not request.HasField("leader"):
            raise LeaderNotGiven
        leader = request.leader
        response = ResignResponse()
        create_revision = leader.rev or -1  # no key has the create_revision -1, so nothing is deleted
        _, response.header.revision = await self._queue.release(
            caller, leader.key, create_revision, deadline_of(context)
        )
        fill_header(self._node, response.header)
        return response.SerializeToString()

    def _leader_response(self, kv: KeyValue, revision: int) -> bytes:
        response = LeaderResponse(kv=kv)
        response.header.revision = revision
        fill_header(self._node, response.header)
        return response.SerializeToString()
