"""The health service, grpc.health.v1, with a true status for each service.

    ""                                             SERVING while the process runs: its liveness
    KV, Lease, Watch and most others               SERVING unless `ServingStatus` has a reason against it
    Maintenance, Auth                              SERVING until the node stops: Maintenance works without a quorum

Most services have two names here, one in raftkv's own package and one in etcd's.

When the node stops, every watcher gets the last status, and its stream ends. So the server need not wait for watchers.

The gRPC library's own servicer for asyncio is not used, because it forgets all watchers of a service when one leaves.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import cast

import grpc
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse

from raftkv.rpc.methods import Context, MethodServer

STOPPING = "stopping"  # a reason not to serve; once it is set, the reasons do not change
LIVENESS = ""  # the service name in a request for the health of the whole process
# Services by what they need to work; see above.
NEEDS_A_HEALTHY_NODE = (
    *("raftkv.v1.KV", "etcdserverpb.KV"),
    *("raftkv.v1.Lease", "etcdserverpb.Lease"),
    *("raftkv.v1.Cluster", "etcdserverpb.Cluster"),
    *("raftkv.v1.Watch", "etcdserverpb.Watch"),
    *("raftkv.v1.Lock", "v3lockpb.Lock"),
    *("raftkv.v1.Election", "v3electionpb.Election"),
    "raftkv.v1.Session",
    "raftkv.v1.Quota",
)
NEEDS_A_PROCESS = (
    *("raftkv.v1.Maintenance", "etcdserverpb.Maintenance"),
    *("raftkv.v1.Auth", "etcdserverpb.Auth"),
)
WATCHERS_MAX = 10_000
"""This many calls of `Watch` may be open at a time; further ones are refused."""


class HealthService(health_pb2_grpc.HealthServicer):
    """The health of one node. Everything here runs on one event loop."""

    def __init__(self) -> None:
        self._reasons: frozenset[str] = frozenset(("starting",))
        self._changed = asyncio.Event()  # set at the next change, and then replaced by a new event
        self._watchers = 0

    @property
    def reasons(self) -> frozenset[str]:
        """Why this node does not serve; empty while it does."""
        return self._reasons

    def register(self, server: MethodServer) -> None:
        """Add this service to `server`, which must not have started yet."""
        health_pb2_grpc.add_HealthServicer_to_server(self, cast("grpc.aio.Server", server))

    def update(self, reasons: frozenset[str]) -> None:
        """The reasons not to serve have changed. After "stopping", they do not change again."""
        if reasons == self._reasons or STOPPING in self._reasons:
            return
        self._reasons = reasons
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def status(self, service: str) -> int | None:
        """The status of a service; None if there is no such service."""
        if service in NEEDS_A_HEALTHY_NODE:
            serves = not self._reasons
        elif service in NEEDS_A_PROCESS or service == LIVENESS:
            serves = STOPPING not in self._reasons
        else:
            return None
        return HealthCheckResponse.SERVING if serves else HealthCheckResponse.NOT_SERVING

    async def Check(self, request: HealthCheckRequest, context: Context) -> HealthCheckResponse:
        """The status now."""
        status = self.status(request.service)
        if status is None:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"raftkv: no service {request.service!r}")
        return HealthCheckResponse(status=status)

    async def Watch(self, request: HealthCheckRequest, context: Context) -> AsyncGenerator[HealthCheckResponse, None]:
        """The status now, and again each time it changes, until the node stops."""
        if self._watchers >= WATCHERS_MAX:
            await context.abort(
                grpc.StatusCode.RESOURCE_EXHAUSTED, f"raftkv: {WATCHERS_MAX} watchers of health are the most"
            )
        self._watchers += 1
        try:
            sent: int | None = None
            while True:
                changed = self._changed  # taken first, so that no change is missed after the status is read
                status = self.status(request.service)
                if status is None:
                    status = HealthCheckResponse.SERVICE_UNKNOWN
                if status != sent:
                    sent = status
                    yield HealthCheckResponse(status=status)
                if STOPPING in self._reasons:
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: server stopped")
                await changed.wait()
        finally:
            self._watchers -= 1
