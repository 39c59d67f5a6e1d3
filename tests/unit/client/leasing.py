"""A fake etcd with what locks and elections need: leases, watches of deletions, and conditions in transactions.

The SDK and the transport are real, and the server is faked, as in fake_cluster.py. No lease runs out by itself here.
`FakeEtcd.revoke` ends a lease at the server, and `LeaseClock` moves the time of its holder.

`FakeEtcd` has the same methods for tests as `RelayedNode`, which is a real node, so that one test can run on both.
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import pytest

from raftkv._pb import common_pb2, kv_pb2, lease_pb2, watch_pb2
from raftkv.client import AsyncClient
from tests.unit.client.fake_cluster import FakeCluster, FakeNode, Refused, Services

MakeClient = Callable[..., AsyncClient]
NO_LEASE = Refused(grpc.StatusCode.NOT_FOUND, "etcdserver: requested lease not found")
FIELDS = {
    kv_pb2.Compare.VERSION: "version",
    kv_pb2.Compare.CREATE: "create_revision",
    kv_pb2.Compare.MOD: "mod_revision",
    kv_pb2.Compare.VALUE: "value",
    kv_pb2.Compare.LEASE: "lease",
}
RELATIONS = {
    kv_pb2.Compare.EQUAL: operator.eq,
    kv_pb2.Compare.GREATER: operator.gt,
    kv_pb2.Compare.LESS: operator.lt,
    kv_pb2.Compare.NOT_EQUAL: operator.ne,
}


class LeaseClock:
    """Replaces the SDK's clock for the deadlines of leases. It stands still, except in `advance`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.moment = 1000.0
        monkeypatch.setattr("raftkv.client.clock.now", lambda: self.moment)

    def advance(self, seconds: float) -> None:
        self.moment += seconds


class LeasingCluster(FakeCluster):
    """A store that knows leases, create revisions and what was deleted."""

    def __init__(self) -> None:
        super().__init__()
        self.leases: dict[int, int] = {}  # TTL in seconds, by ID
        self.granted: dict[int, int] = {}  # including those that ended
        self.deleted: list[common_pb2.Event] = []
        self.compacted = 0
        self.changed = asyncio.Event()

    def tell(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    def put(self, request: kv_pb2.PutRequest) -> kv_pb2.PutResponse:
        if request.lease and request.lease not in self.leases:
            raise NO_LEASE
        response = super().put(request)
        self.data[request.key].lease = request.lease
        return response

    def range(self, request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        found = [self.data[key] for key in self._keys(request)]
        if request.max_create_revision:
            found = [kv for kv in found if kv.create_revision <= request.max_create_revision]
        if request.sort_target == kv_pb2.RangeRequest.CREATE:
            descending = request.sort_order == kv_pb2.RangeRequest.DESCEND
            found.sort(key=lambda kv: kv.create_revision, reverse=descending)
        limit = request.limit or len(found)
        return kv_pb2.RangeResponse(kvs=found[:limit], more=len(found) > limit, count=len(found))

    def delete(self, request: kv_pb2.DeleteRangeRequest) -> kv_pb2.DeleteRangeResponse:
        keys = self._keys(request)
        response = super().delete(request)
        for key in keys:
            kv = common_pb2.KeyValue(key=key, mod_revision=self.revision)
            self.deleted.append(common_pb2.Event(type=common_pb2.Event.DELETE, kv=kv))
        self.tell()
        return response

    def txn(self, request: kv_pb2.TxnRequest) -> kv_pb2.TxnResponse:
        """Run a transaction. A comparison of a missing key sees zeros."""
        holds = True
        for compare in request.compare:
            found = [self.data[key] for key in self._keys(compare)] or [kv_pb2.KeyValue()]
            field = FIELDS[compare.target]
            relation = RELATIONS[compare.result]
            holds = holds and all(relation(getattr(kv, field), getattr(compare, field)) for kv in found)
        plain = kv_pb2.TxnRequest(success=request.success if holds else request.failure)
        response = super().txn(plain)
        response.succeeded = holds
        response.header.revision = self.revision
        return response

    def grant(self, request: lease_pb2.LeaseGrantRequest) -> lease_pb2.LeaseGrantResponse:
        self.leases[request.ID] = self.granted[request.ID] = request.TTL
        return lease_pb2.LeaseGrantResponse(ID=request.ID, TTL=request.TTL)

    def revoke(self, request: lease_pb2.LeaseRevokeRequest) -> lease_pb2.LeaseRevokeResponse:
        if request.ID not in self.leases:
            raise NO_LEASE
        self.expire(request.ID)
        return lease_pb2.LeaseRevokeResponse()

    def time_to_live(self, request: lease_pb2.LeaseTimeToLiveRequest) -> lease_pb2.LeaseTimeToLiveResponse:
        ttl_s = self.leases.get(request.ID, -1)
        return lease_pb2.LeaseTimeToLiveResponse(ID=request.ID, TTL=ttl_s, grantedTTL=max(0, ttl_s))

    def expire(self, lease: int) -> None:
        del self.leases[lease]
        for key in [key for key, kv in self.data.items() if kv.lease == lease]:
            self.delete(kv_pb2.DeleteRangeRequest(key=key))


class FakeEtcd(FakeNode):
    """A member of a fake etcd that has leases and watches."""

    # A waiter for a lock on etcd watches the key of its predecessor.
    waiting_call = "Watch"

    def __init__(self, cluster: LeasingCluster, member_id: int = 1) -> None:
        super().__init__(cluster, member_id)
        self.cluster: LeasingCluster = cluster
        # A renewal waits until this event is set.
        self.renewing = asyncio.Event()
        self.renewing.set()
        self.watches = 0  # streams that are open
        # A member without a leader refuses streams.
        self.has_leader = True
        self.refused_streams = 0

    @property
    def leases(self) -> dict[int, int]:
        """The TTL in seconds of each lease, by its ID."""
        return self.cluster.leases

    def keys(self, prefix: bytes) -> list[bytes]:
        return sorted(key for key in self.cluster.data if key.startswith(prefix))

    async def delete(self, key: bytes) -> None:
        """Delete a key, as another client would."""
        self.cluster.delete(kv_pb2.DeleteRangeRequest(key=key))

    async def revoke(self, lease: int) -> None:
        """Revoke a lease, as another client would."""
        self.cluster.expire(lease)

    def _services(self) -> Services:
        keep_alive = grpc.stream_stream_rpc_method_handler(
            self._keep_alive,
            request_deserializer=lease_pb2.LeaseKeepAliveRequest.FromString,
            response_serializer=lease_pb2.LeaseKeepAliveResponse.SerializeToString,
        )
        watch = grpc.stream_stream_rpc_method_handler(
            self._watch,
            request_deserializer=watch_pb2.WatchRequest.FromString,
            response_serializer=watch_pb2.WatchResponse.SerializeToString,
        )
        lease = {
            "LeaseGrant": self._unary("LeaseGrant", lease_pb2.LeaseGrantRequest, self.cluster.grant),
            "LeaseRevoke": self._unary("LeaseRevoke", lease_pb2.LeaseRevokeRequest, self.cluster.revoke),
            "LeaseTimeToLive": self._unary(
                "LeaseTimeToLive", lease_pb2.LeaseTimeToLiveRequest, self.cluster.time_to_live
            ),
            "LeaseKeepAlive": keep_alive,
        }
        return super()._services() | {"etcdserverpb.Lease": lease, "etcdserverpb.Watch": {"Watch": watch}}

    async def _keep_alive(
        self, requests: AsyncIterator[lease_pb2.LeaseKeepAliveRequest], context: Any
    ) -> AsyncIterator[lease_pb2.LeaseKeepAliveResponse]:
        if not self.has_leader:
            self.refused_streams += 1
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        async for request in requests:
            self.calls.append("KeepAlive")
            await self.renewing.wait()
            response = lease_pb2.LeaseKeepAliveResponse(ID=request.ID, TTL=self.leases.get(request.ID, 0))
            self.fill(response.header)
            yield response

    async def _watch(
        self, requests: AsyncIterator[watch_pb2.WatchRequest], context: Any
    ) -> AsyncIterator[watch_pb2.WatchResponse]:
        if not self.has_leader:
            self.refused_streams += 1
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
        wanted = (await anext(requests)).create_request
        first = wanted.start_revision or self.cluster.revision + 1
        self.calls.append("Watch")
        self.watches += 1
        try:
            yield self._response(created=True)
            if first < self.cluster.compacted:
                yield self._response(canceled=True, compact_revision=self.cluster.compacted)
                return
            while True:
                changed = self.cluster.changed
                for event in [each for each in self.cluster.deleted if each.kv.mod_revision >= first]:
                    first = event.kv.mod_revision + 1
                    if event.kv.key == wanted.key:
                        yield self._response(events=[event])
                await changed.wait()
        finally:
            self.watches -= 1

    def _response(self, **fields: Any) -> watch_pb2.WatchResponse:
        response = watch_pb2.WatchResponse(watch_id=1, **fields)
        self.fill(response.header)
        return response


async def start_fake_etcd() -> FakeEtcd:
    """Start a fake etcd of one member."""
    etcd = FakeEtcd(LeasingCluster())
    etcd.cluster.nodes = [etcd]
    await etcd.start()
    return etcd
