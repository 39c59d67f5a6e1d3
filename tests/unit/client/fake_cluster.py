"""Fake servers that have only etcd's API and gRPC's health service, and whose responses a test can script.

The SDK, gRPC and HTTP/2 are real. In virtual time, a fake node listens on the virtual network with raftkv's own gRPC
server. On a real event loop, it listens on a socket with grpc.aio. The store and the consensus are faked: the nodes of
a `FakeCluster` share one dictionary, and the test says who leads.

As with etcd, the headers of responses do not name the leader, and there is no session stream. So the client makes only
unary calls, and sends its writes to the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from raftkv._pb import cluster_pb2, kv_pb2, maintenance_pb2
from raftkv.client import AsyncClient
from raftkv.local.faults import proxy
from raftkv.rpc.limits import Limits
from raftkv.rpc.methods import MethodServer
from tests.support.ports import own_port
from tests.support.virtual.loop import Loop

Services = dict[str, dict[str, grpc.RpcMethodHandler]]
Script = Callable[[str, Any, Any], Awaitable[Any]]
"""Gets a method's name, the request and the call's context before the store does. It may wait, abort or respond."""

# These are the encoded responses of the health service.
SERVING = b"\x08\x01"
NOT_SERVING = b"\x08\x02"


class Refused(Exception):
    """Makes a fake node answer with an error."""

    def __init__(self, code: grpc.StatusCode, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class FakeNode:
    """One member of a fake etcd. `calls` lists the names of the RPCs that it has received."""

    def __init__(self, cluster: FakeCluster, member_id: int) -> None:
        self.cluster = cluster
        self.member_id = member_id
        self.port = 0
        self.calls: list[str] = []
        self.script: Script | None = None
        self.serving = True
        self.health_changed = asyncio.Event()
        self.has_health = True
        self.watching = 0  # health streams that are open
        self.knows_leader = True
        self.message_bytes_max = 4 << 20
        self._server: grpc.aio.Server | MethodServer | None = None

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    async def start(self) -> None:
        self.port = self.port or own_port()
        if isinstance(loop := asyncio.get_running_loop(), Loop):
            self._server = MethodServer({}, Limits(message_bytes_max=self.message_bytes_max, calls_max=1000))
            for service, methods in self._services().items():
                self._server.add_registered_method_handlers(service, methods)
            loop.network.listen(self.endpoint, self._server)
            return
        options = [("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", self.message_bytes_max)]
        handlers = [grpc.method_handlers_generic_handler(*service) for service in self._services().items()]
        self._server = grpc.aio.server(handlers=handlers, options=options)
        assert self._server.add_insecure_port(self.endpoint), "the port is taken"
        await self._server.start()

    async def stop(self) -> None:
        """Stop at once, which breaks the calls in flight."""
        if self._server is not None:
            await self._server.stop(0)
            self._server = None

    def _services(self) -> Services:
        unary = {
            "KV": {
                "Range": (kv_pb2.RangeRequest, self.cluster.range),
                "Put": (kv_pb2.PutRequest, self.cluster.put),
                "DeleteRange": (kv_pb2.DeleteRangeRequest, self.cluster.delete),
                "Txn": (kv_pb2.TxnRequest, self.cluster.txn),
            },
            "Maintenance": {
                "Status": (maintenance_pb2.StatusRequest, self._status),
                "Alarm": (maintenance_pb2.AlarmRequest, lambda request: maintenance_pb2.AlarmResponse()),
                "MoveLeader": (maintenance_pb2.MoveLeaderRequest, self.cluster.move_leader),
            },
            "Cluster": {"MemberList": (cluster_pb2.MemberListRequest, self.cluster.member_list)},
        }
        services = {
            f"etcdserverpb.{service}": {name: self._unary(name, *what) for name, what in methods.items()}
            for service, methods in unary.items()
        }
        services["etcdserverpb.Maintenance"]["Snapshot"] = grpc.unary_stream_rpc_method_handler(
            self._snapshot,
            request_deserializer=maintenance_pb2.SnapshotRequest.FromString,
            response_serializer=maintenance_pb2.SnapshotResponse.SerializeToString,
        )
        if self.has_health:
            services["grpc.health.v1.Health"] = {
                "Watch": grpc.unary_stream_rpc_method_handler(self._watch_health),
                "Check": grpc.unary_unary_rpc_method_handler(self._check_health),
            }
        return services

    def _unary(self, name: str, request_class: Any, answer: Callable[[Any], Any]) -> grpc.RpcMethodHandler:
        async def handle(request: Any, context: Any) -> Any:
            self.calls.append(name)
            if self.script is not None:
                scripted = await self.script(name, request, context)
                if scripted is not None:
                    return scripted
            try:
                response = answer(request)
            except Refused as refusal:
                await context.abort(refusal.code, refusal.text)
            self.fill(response.header)
            return response

        return grpc.unary_unary_rpc_method_handler(
            handle, request_deserializer=request_class.FromString, response_serializer=lambda m: m.SerializeToString()
        )

    def fill(self, header: Any) -> None:
        """Fill in the header of a response."""
        header.cluster_id = self.cluster.cluster_id
        header.member_id = self.member_id
        header.raft_term = self.cluster.term
        header.revision = header.revision or self.cluster.revision

    def _status(self, request: Any) -> maintenance_pb2.StatusResponse:
        return maintenance_pb2.StatusResponse(
            version="3.5.0", leader=self.cluster.leader * self.knows_leader, raftTerm=self.cluster.term, isLearner=False
        )

    async def _snapshot(self, request: Any, context: Any) -> AsyncIterator[maintenance_pb2.SnapshotResponse]:
        self.calls.append("Snapshot")
        for blob in self.cluster.snapshot:
            yield maintenance_pb2.SnapshotResponse(blob=blob)

    async def _watch_health(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        self.watching += 1
        try:
            while True:
                changed = self.health_changed
                yield SERVING if self.serving else NOT_SERVING
                await changed.wait()
        finally:
            self.watching -= 1

    async def _check_health(self, request: bytes, context: Any) -> bytes:
        self.calls.append("Check")
        return SERVING

    def set_serving(self, serving: bool) -> None:
        self.serving = serving
        self.health_changed.set()
        self.health_changed = asyncio.Event()

    def count(self, name: str) -> int:
        return self.calls.count(name)


class FakeCluster:
    """The data, term and leader that the nodes share."""

    def __init__(self) -> None:
        self.cluster_id = 7
        self.term = 2
        self.leader = 1
        self.revision = 1
        self.data: dict[bytes, kv_pb2.KeyValue] = {}
        self.snapshot: list[bytes] = []
        self.nodes: list[FakeNode] = []

    def node_of(self, endpoint: str | None) -> FakeNode:
        return next(node for node in self.nodes if node.endpoint == endpoint)

    def elect(self, member_id: int) -> None:
        self.term += 1
        self.leader = member_id

    def put(self, request: kv_pb2.PutRequest) -> kv_pb2.PutResponse:
        self.revision += 1
        old = self.data.get(request.key)
        self.data[request.key] = kv_pb2.KeyValue(
            key=request.key,
            value=request.value,
            create_revision=old.create_revision if old else self.revision,
            mod_revision=self.revision,
            version=old.version + 1 if old else 1,
        )
        response = kv_pb2.PutResponse()
        if request.prev_kv and old:
            response.prev_kv.CopyFrom(old)
        return response

    def range(self, request: kv_pb2.RangeRequest) -> kv_pb2.RangeResponse:
        found = [self.data[key] for key in self._keys(request)]
        limit = request.limit or len(found)
        return kv_pb2.RangeResponse(kvs=found[:limit], more=len(found) > limit, count=len(found))

    def delete(self, request: kv_pb2.DeleteRangeRequest) -> kv_pb2.DeleteRangeResponse:
        keys = self._keys(request)
        if keys:
            self.revision += 1
        return kv_pb2.DeleteRangeResponse(deleted=len([self.data.pop(key) for key in keys]))

    def _keys(self, request: Any) -> list[bytes]:
        end = request.range_end
        if not end:
            return [request.key] if request.key in self.data else []
        return sorted(key for key in self.data if key >= request.key and (end == b"\0" or key < end))

    def txn(self, request: kv_pb2.TxnRequest) -> kv_pb2.TxnResponse:
        """Run a transaction. It compares only mod revisions and versions, which the SDK's own conditions use."""
        held = True
        for compare in request.compare:
            kv = self.data.get(compare.key)
            field = "mod_revision" if compare.target == kv_pb2.Compare.MOD else "version"
            held = held and (getattr(kv, field) if kv else 0) == getattr(compare, field)
        response = kv_pb2.TxnResponse(succeeded=held)
        for op in request.success if held else request.failure:
            if op.HasField("request_put"):
                response.responses.add(response_put=self.put(op.request_put))
            elif op.HasField("request_range"):
                response.responses.add(response_range=self.range(op.request_range))
            else:
                response.responses.add(response_delete_range=self.delete(op.request_delete_range))
        return response

    def move_leader(self, request: maintenance_pb2.MoveLeaderRequest) -> maintenance_pb2.MoveLeaderResponse:
        self.elect(request.targetID)
        return maintenance_pb2.MoveLeaderResponse()

    def member_list(self, request: cluster_pb2.MemberListRequest) -> cluster_pb2.MemberListResponse:
        return cluster_pb2.MemberListResponse(
            members=[
                cluster_pb2.Member(ID=n.member_id, name=f"n{n.member_id}", clientURLs=[f"http://{n.endpoint}"])
                for n in self.nodes
            ]
        )


class Proxy(proxy.Proxy):
    """A real TCP proxy in front of a node, which can freeze or reset each connection."""

    def __init__(self, node: FakeNode) -> None:
        super().__init__(node.endpoint, own_port())
        self.endpoint = self.address
        # Each connection has a link, whose key is the task that serves the connection. The newest link is the last.
        self.links: dict[asyncio.Task[None], proxy.ProxiedLink] = {}

    async def link_of(self, port: int) -> proxy.ProxiedLink:
        link = self.links[asyncio.current_task()] = proxy.ProxiedLink()
        link.set(self.link.conditions)
        return link

    def set(self, **conditions: Any) -> None:
        for link in (self.link, *self.links.values()):
            link.set(proxy.Conditions(**conditions))

    def freeze_latest(self) -> None:
        list(self.links.values())[-1].set(proxy.Conditions(is_cut=True))

    def reset(self) -> None:
        for task in self.links:
            task.cancel()


async def quiet(seconds: float = 0.5) -> None:
    """Let clients and nodes finish what they are doing. Only in virtual time is a pause certain to be enough."""
    assert isinstance(asyncio.get_running_loop(), Loop)
    await asyncio.sleep(seconds)


async def settled(client: AsyncClient) -> None:
    """Connect, and let the client learn who leads and who else answers."""
    await client.connect()
    await quiet()


@contextlib.asynccontextmanager
async def mute_socket() -> AsyncIterator[str]:
    """The address of a socket that accepts connections and never answers."""
    server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", port := own_port())
    yield f"127.0.0.1:{port}"
    server.close()


def failing(code: grpc.StatusCode, text: str, *trailers: tuple[str, str], times: int = 10**9, only: str = "") -> Script:
    """Return a script that fails the first `times` calls of the method `only`, or else of all reads and writes."""
    left = times

    async def script(name: str, request: Any, context: Any) -> None:
        nonlocal left
        if (not only and name in ("Range", "Put", "Txn", "DeleteRange")) or name == only:
            left -= 1
            if left >= 0:
                await context.abort(code, text, trailers)

    return script


def holding(release: asyncio.Event, *names: str) -> Script:
    """Return a script that holds up the calls of the named methods, without executing them, until `release` is set."""

    async def script(name: str, request: Any, context: Any) -> None:
        if name in names:
            await release.wait()

    return script
