"""The gRPC services for clients. Each is served under its raftkv name and, if etcd has it, under etcd's name."""

from __future__ import annotations

import asyncio
from typing import cast

import grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc

from raftkv.rpc.methods import MethodServer
from raftkv.server.auth.access import Access
from raftkv.server.auth.passwords import Passwords
from raftkv.server.node_api import NodeApi
from raftkv.server.services.admission import Admission
from raftkv.server.services.auth import AuthService
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.cluster import ClusterService
from raftkv.server.services.election import ElectionService
from raftkv.server.services.kv import KVService
from raftkv.server.services.lease import LeaseService
from raftkv.server.services.lock import LockService
from raftkv.server.services.lock_queue import LockQueue
from raftkv.server.services.maintenance import MaintenanceService
from raftkv.server.services.methods import MethodCounts, MethodRegistry, Service
from raftkv.server.services.prefix_quotas import PrefixQuotaService
from raftkv.server.services.quota import Quota
from raftkv.server.services.session import SessionService
from raftkv.server.services.watch import WatchService
from raftkv.server.watch.hub import WatchHub

HEALTH_NAME = "grpc.health.v1.Health"
"""gRPC's health service. `HealthService` serves it on the same server."""


class Services:
    """The running services of one node."""

    def __init__(self, server: MethodServer, node: NodeApi, *more: Service) -> None:
        admission = Admission(node.config)
        self.inflight = admission.inflight
        """The requests in progress, except operators' requests and long waits."""
        self._reads = BackgroundReads(node)
        # While there are watches, `local_readers` has the leader notify this node of commits at once.
        self.watches = WatchHub(
            lambda: node.machine,
            asyncio.get_running_loop(),
            self._reads.begin,
            node.fatal,
            on_watched=node.local_readers.set_watched,
        )
        access = self._access = Access(node)
        self._passwords = Passwords(node.config.bcrypt_cost)
        node.on_applied = self._on_applied
        registry = MethodRegistry(node, access, admission)
        self._streams = registry.streams
        self.counts: dict[str, MethodCounts] = registry.counts
        """How the calls of each method ended, by "raftkv.v1.Service/Method"."""
        quota = Quota(node, self.inflight)
        kv = KVService(node, access, self._reads, quota)
        lease = LeaseService(node, access, quota, self._reads)
        self._lock_queue = LockQueue(node, access, self._reads, quota, self.watches)
        self.waiters = self._lock_queue.waiters
        """The calls of Lock and Campaign in progress. They may wait long, so `inflight` does not count them."""
        election = ElectionService(node, access, self._lock_queue)
        self.observers = election.observers
        """The calls of Observe in progress, which `inflight` does not count either."""
        cluster = ClusterService(node, access)
        every: tuple[Service, ...] = (
            kv.service(),
            lease.service(),
            SessionService(node, access, kv, lease, self._reads, quota, admission, self.counts).service(),
            cluster.service(),
            MaintenanceService(node, access, self._reads).service(),
            WatchService(node, access, self.watches, admission).service(),
            LockService(node, access, self._lock_queue).service(),
            election.service(),
            AuthService(node, access, self._passwords).service(),
            PrefixQuotaService(node, access).service(),
            *more,
        )
        for service in every:
            registry.add(server, service)
        registry.add(server, cluster.own_service())  # the method of Cluster that etcd does not have
        self.names = tuple(name for service in every for name in service.names)
        """The full names of all services, raftkv's and etcd's."""
        # Reflection shows only raftkv's names, because this process deliberately has no descriptors of etcd's messages.
        shown = (*(service.names[0] for service in every), HEALTH_NAME, reflection.SERVICE_NAME)
        servicer = reflection.aio.ReflectionServicer(shown)
        add_reflection = reflection_pb2_grpc.add_ServerReflectionServicer_to_server
        add_reflection(servicer, cast("grpc.aio.Server", server))  # type: ignore[no-untyped-call]  # it is generated

    def _on_applied(self) -> None:
        self._access.on_applied()  # first, so that no watch gets a change from after the end of its right
        self.watches.advance()

    def end_streams(self) -> None:
        """End all long-lived streams with a status, and refuse new ones, so that the server can stop at once."""
        self._streams.end()
        self._lock_queue.end()
        self.watches.close()

    def close(self) -> None:
        """Wait until no thread reads the state. Call it after the server has stopped, before the storage is closed."""
        self._lock_queue.close()
        self._passwords.close()
        self._reads.close()


def register(server: MethodServer, node: NodeApi, *more: Service) -> Services:
    """Serve `node`, and `more` services, on `server`, which must not have been started yet."""
    return Services(server, node, *more)
