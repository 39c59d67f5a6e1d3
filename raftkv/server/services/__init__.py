"""The gRPC services for clients.

Each is served under a raftkv name, such as `raftkv.v1.KV`. Most are also served under an etcd name, such as
`etcdserverpb.KV`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import grpc
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from raftkv.rpc.buffers import Buffers
from raftkv.rpc.methods import MethodServer
from raftkv.server.auth.access import Access
from raftkv.server.auth.passwords import Passwords
from raftkv.server.health.verdict import HealthVerdict
from raftkv.server.node_api import NodeApi
from raftkv.server.services.auth import AuthService
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.cluster import ClusterService
from raftkv.server.services.election import ElectionService
from raftkv.server.services.kv import KVService
from raftkv.server.services.lease import LeaseService
from raftkv.server.services.load_limits import LoadLimits
from raftkv.server.services.lock import LockService
from raftkv.server.services.lock_queue import LockQueue
from raftkv.server.services.maintenance import MaintenanceService
from raftkv.server.services.methods import MethodCounts, MethodRegistry, Service
from raftkv.server.services.prefix_quotas import PrefixQuotaService
from raftkv.server.services.quota import StorageQuota
from raftkv.server.services.session import SessionService
from raftkv.server.services.usage import UsageService
from raftkv.server.services.watch import WatchService
from raftkv.server.settings.parsing import request_parser
from raftkv.server.watch.history import LOOP_REVISIONS_MAX
from raftkv.server.watch.hub import WatchHub
from raftkv.server.watch.seek_timer import SeekTimer

HEALTH_NAME = "grpc.health.v1.Health"
"""gRPC's health service. It shares the server with these services, but is implemented in `raftkv.server.health`."""
SMALL_RESPONSES_BYTES = 64 << 20
"""The memory that unsent responses may use beyond `max_response_bytes`, so that small responses still fit beside one
response of the maximum size.
"""


class Services:
    """The running gRPC services of one node.

    The constructor registers the standard services, and one more service from each of `service_factories`, with
    `server`, which must not have started yet.
    """

    def __init__(self, server: MethodServer, node: NodeApi, *service_factories: Callable[[Access], Service]) -> None:
        load_limits = LoadLimits(node.config, node.environment)
        self.inflight_reads = load_limits.inflight_reads
        self.inflight = load_limits.inflight
        """Counts in-flight requests, except administrative requests and calls that may wait indefinitely."""
        config = node.config
        self.buffers = server.buffers = Buffers(
            config.inflight_bytes_max, config.max_response_bytes, SMALL_RESPONSES_BYTES
        )
        self._background_reads = BackgroundReads(node, self.buffers.outgoing)
        self.count_keys = self._background_reads.count_keys
        self.watches = WatchHub(
            lambda: node.machine,
            asyncio.get_running_loop(),
            self._background_reads.start_in_thread,
            node.exit_fatal,
            LOOP_REVISIONS_MAX,
            # A node that has watches must learn of each commit at once.
            on_watched=node.local_readers.set_watched,
            revision_bytes_max=config.max_response_bytes,
            make_room=self.buffers.outgoing.make_room,
            seek_cost=SeekTimer(node.clock, node.environment.thread_clock).cost_of,
        )
        access = self._access = Access(node)
        self.refusals = access.refusals
        self._passwords = Passwords(node.config.bcrypt_cost, node.environment)
        node.on_applied = self._on_applied
        node.on_verdict = self._on_verdict
        registry = MethodRegistry(node, access, load_limits)
        self._streams = registry.streams
        self.counts: dict[str, MethodCounts] = registry.counts
        """Call statistics for each method, keyed by "raftkv.v1.Service/Method"."""
        quota = StorageQuota(node, self.inflight)
        kv = KVService(node, access, self._background_reads, quota)
        lease = LeaseService(node, access, quota, self._background_reads)
        self._lock_queue = LockQueue(node, access, self._background_reads, quota, self.watches, lease.pool)
        self.waiters = self._lock_queue.waiters
        """Counts waiting Lock and Campaign calls, separately from `inflight`."""
        election = ElectionService(node, access, self._lock_queue)
        self.observers = election.observers
        """Counts open Observe streams, separately from `inflight`."""
        self.watch_service = WatchService(node, access, self.watches, load_limits)
        session = SessionService(
            node, access, kv, lease, self._lock_queue.lines, self._background_reads, quota, load_limits, self.counts
        )
        cluster = ClusterService(node, access)
        all_services: tuple[Service, ...] = (
            kv.service(),
            lease.service(),
            session.service(),
            cluster.service(),
            MaintenanceService(node, access, self._background_reads).service(),
            self.watch_service.service(),
            LockService(node, access, self._lock_queue).service(),
            election.service(),
            AuthService(node, access, self._passwords).service(),
            PrefixQuotaService(node, access).service(),
            UsageService(node, access, self._background_reads, quota).service(),
            *(create_service(access) for create_service in service_factories),
        )
        for service in all_services:
            registry.add(server, service)
        # This service holds only MemberReplace, which etcd does not have.
        registry.add(server, cluster.raftkv_only_service())
        self.names = tuple(name for service in all_services for name in service.names)
        """The full names of all services, raftkv's and etcd's."""
        # Reflection lists only each service's first name, which is raftkv's. It cannot describe the etcd names,
        # because this process deliberately loads no descriptors of etcd's messages.
        reflected_names = (*(service.names[0] for service in all_services), HEALTH_NAME, reflection.SERVICE_NAME)
        reflect = grpc.stream_stream_rpc_method_handler(
            reflection.aio.ReflectionServicer(reflected_names).ServerReflectionInfo,
            request_parser(ServerReflectionRequest),
            ServerReflectionResponse.SerializeToString,
        )
        server.add_registered_method_handlers(reflection.SERVICE_NAME, {"ServerReflectionInfo": reflect})

    def _on_applied(self) -> None:
        # Permissions are rechecked before changes are delivered, so that a watch that has lost its permission gets no
        # further changes.
        self._access.on_applied()
        self.watches.deliver_changes()
        self.watch_service.on_applied()

    def _on_verdict(self, verdict: HealthVerdict) -> None:
        self._streams.enforce(verdict)
        if verdict.out_of_service:
            self._lock_queue.end_waiting(verdict.out_of_service)

    def end_streams(self) -> None:
        """Close all long-lived streams with a gRPC status and reject new ones, so that the server stops promptly."""
        self._streams.begin_shutdown()
        self._lock_queue.begin_shutdown()
        self.watches.close()

    def close(self) -> None:
        """Wait until no thread reads the storage. Call this after stopping the server, before closing the storage."""
        self._lock_queue.close()
        self._passwords.close()
        self._background_reads.close()
