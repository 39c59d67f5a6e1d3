"""The standard gRPC health service (grpc.health.v1), with a separate status for each of the node's services.

    "" (liveness)                      SERVING until the node stops
    KV, Lease, Watch and most others   SERVING unless the node reports a problem, such as "no leader"
    Maintenance, Auth, Activity        SERVING until the node stops; Maintenance works even without a quorum

Most services have two names here, one in raftkv's own package and one in etcd's.

A *watcher* is a caller of this service's `Watch` method. A stopping node sends the final status and closes the streams,
so watchers do not delay the shutdown.

gRPC's own asyncio servicer is not used, because in some supported versions before 1.86, it drops all watchers of a
service when any of them disconnects.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from raftkv.rpc.methods import Context, MethodServer
from raftkv.rpc.shares import Shares
from raftkv.server.settings.parsing import request_parser
from raftkv.state.responses import field_header

# The reason for NOT_SERVING during shutdown.
STOPPING = "stopping"
# The service name that stands for the whole process.
LIVENESS = ""
SERVICES_NEEDING_HEALTHY_NODE = (
    *("raftkv.v1.KV", "etcdserverpb.KV"),
    *("raftkv.v1.Lease", "etcdserverpb.Lease"),
    *("raftkv.v1.Cluster", "etcdserverpb.Cluster"),
    *("raftkv.v1.Watch", "etcdserverpb.Watch"),
    *("raftkv.v1.Lock", "v3lockpb.Lock"),
    *("raftkv.v1.Election", "v3electionpb.Election"),
    "raftkv.v1.Session",
    "raftkv.v1.Quota",
    "raftkv.v1.Usage",
    "raftkv.v1.Samples",
)
SERVICES_UP_UNTIL_SHUTDOWN = (
    *("raftkv.v1.Maintenance", "etcdserverpb.Maintenance"),
    *("raftkv.v1.Auth", "etcdserverpb.Auth"),
    "raftkv.v1.Activity",
)
WATCHERS_MAX = 10_000
"""The limit on concurrent `Watch` calls. IP addresses that have few calls may use a reserve beyond this limit, so that
one address cannot lock out the others.
"""
SERVICE_NAME_MAX = 256


class HealthService:
    """The health of one node. Everything here runs on one event loop."""

    def __init__(self) -> None:
        self._reasons: frozenset[str] = frozenset(("starting",))
        # This event is set at the next change, and is then replaced by a new event.
        self._change_event = asyncio.Event()
        self._watchers = Shares(WATCHERS_MAX)

    @property
    def reasons(self) -> frozenset[str]:
        """The reasons why this node is not serving. Empty if it is serving."""
        return self._reasons

    @property
    def watcher_count(self) -> int:
        """The number of open `Watch` calls, which are notified when the status changes."""
        return self._watchers.total

    def register(self, server: MethodServer) -> None:
        """Add this service to `server`, which must not have started yet."""
        # Register the handlers by hand, because the methods in the generated gRPC code depend on the installed version
        # of grpcio-health-checking.
        codec = request_parser(HealthCheckRequest), HealthCheckResponse.SerializeToString
        handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Check": grpc.unary_unary_rpc_method_handler(self.Check, *codec),
            "List": grpc.unary_unary_rpc_method_handler(self.List),
            "Watch": grpc.unary_stream_rpc_method_handler(self.Watch, *codec),
        }
        server.add_registered_method_handlers("grpc.health.v1.Health", handlers)

    def update(self, reasons: frozenset[str]) -> None:
        """Set the reasons for not serving, and notify the watchers. Once `STOPPING` is set, do nothing."""
        if reasons == self._reasons or STOPPING in self._reasons:
            return
        self._reasons = reasons
        change_event, self._change_event = self._change_event, asyncio.Event()
        change_event.set()

    def status(self, service: str) -> int | None:
        """Return the status of a service, or None if there is no such service."""
        if service in SERVICES_NEEDING_HEALTHY_NODE:
            is_serving = not self._reasons
        elif service in SERVICES_UP_UNTIL_SHUTDOWN or service == LIVENESS:
            is_serving = STOPPING not in self._reasons
        else:
            return None
        return HealthCheckResponse.SERVING if is_serving else HealthCheckResponse.NOT_SERVING

    async def Check(self, request: HealthCheckRequest, context: Context) -> HealthCheckResponse:
        """Return the current status of the requested service."""
        await _check_name(request, context)
        status = self.status(request.service)
        if status is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"raftkv: unknown service {request.service!r}")
        return HealthCheckResponse(status=status)

    async def List(self, request: bytes, context: Context) -> bytes:
        """Return the status of every service, as a serialized HealthListResponse.

        The message is encoded by hand, because older versions of grpcio-health-checking lack it. Its only field is
        `map<string, HealthCheckResponse> statuses = 1`.
        """
        response = b""
        for service in (LIVENESS, *SERVICES_NEEDING_HEALTHY_NODE, *SERVICES_UP_UNTIL_SHUTDOWN):
            status = HealthCheckResponse(status=self.status(service)).SerializeToString()
            response += _field(1, _field(1, service.encode()) + _field(2, status))
        return response

    async def Watch(self, request: HealthCheckRequest, context: Context) -> AsyncGenerator[HealthCheckResponse]:
        """Yield the current status and then every change, until the node stops."""
        await _check_name(request, context)
        if not self._watchers.allows(context.peer_host):
            await context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED, f"raftkv: too many health watchers; the limit is {WATCHERS_MAX}"
            )
        self._watchers.add(context.peer_host)
        try:
            last_sent_status: int | None = None
            while True:
                # Fetch the event before the status, so that no change is missed.
                change_event = self._change_event
                status = self.status(request.service)
                if status is None:
                    status = HealthCheckResponse.SERVICE_UNKNOWN
                if status != last_sent_status:
                    last_sent_status = status
                    yield HealthCheckResponse(status=status)
                if STOPPING in self._reasons:
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped")
                await change_event.wait()
        finally:
            self._watchers.add(context.peer_host, -1)


def _field(number: int, content: bytes) -> bytes:
    return field_header(number, len(content)) + content


async def _check_name(request: HealthCheckRequest, context: Context) -> None:
    if request.ByteSize() > SERVICE_NAME_MAX:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"raftkv: service: the limit is {SERVICE_NAME_MAX} bytes")
