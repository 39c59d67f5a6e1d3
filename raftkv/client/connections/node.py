"""What a client knows about one node."""

from __future__ import annotations

import abc
import enum

from raftkv.client.connections.breaker import Breaker, BreakerState
from raftkv.client.connections.health import Health


class ServerKind(enum.Enum):
    """The API that a server offers."""

    UNKNOWN = enum.auto()
    RAFTKV = enum.auto()
    # A raftkv node also counts as ETCD if it is behind a proxy that forwards only etcd's API.
    ETCD = enum.auto()


class Node(abc.ABC):
    """The client's knowledge of the node at one address: its identity, its health and its round-trip time."""

    def __init__(self, address: str, breaker: Breaker) -> None:
        self.address = address
        self.breaker = breaker
        # Whether the server is raftkv or etcd, as far as the current connection has shown.
        self.kind = ServerKind.UNKNOWN
        # Both IDs are 0 until they are known.
        self.cluster_id = self.member_id = 0
        # The member's name, or "" until a member list has shown it.
        self.name = ""
        # The health is NOT_SERVING while the node has no leader or is shutting down.
        self.health = Health.UNKNOWN
        # Whether the node's status shows a leader. It is recorded only while the node is NOT_SERVING, and is reset to
        # None when `health` changes.
        self.knows_leader: bool | None = None
        # True if a probe got no response or a call broke, and the node has not responded since.
        self.suspect = False
        # True while a probe that has timed out on a silent connection is still waiting for its response.
        self.ignores_probe = False
        # True if the node has reported another cluster's ID. The client never routes calls to such a node.
        self.is_in_other_cluster = False
        # A learner is a non-voting member, which rejects most requests.
        self.is_learner = False
        # True if this etcd node has rejected a request because it has no leader, and has not reported a leader since.
        self.is_leaderless = False
        # True if this etcd node responds reliably to a watch's progress request, that is, only after all earlier
        # events.
        self.reports_progress = False
        # True if the server does not implement gRPC's health service. `etcd grpc-proxy` is an example.
        self.lacks_health_service = False
        # True once the health service has responded at this address, on any connection.
        self.has_reported_health = False
        # The value of `ClusterView.generation` at the time when the node last responded.
        self.alive_generation = -1
        self.response_count = 0
        # An upper estimate of the round-trip time. It is added to the timeouts that detect a dead node.
        self.round_trip_s = 0.0

    @property
    def label(self) -> str:
        """The address for a log, with the member's name if that is known."""
        return f"{self.address} ({self.name})" if self.name else self.address

    @abc.abstractmethod
    def is_ready(self) -> bool:
        """Return whether the node is connected."""

    def is_usable(self) -> bool:
        """Return whether the node is connected and belongs to the client's cluster."""
        return not self.is_in_other_cluster and self.is_ready()

    def unhealthy_flags(self) -> tuple[bool, ...]:
        """Return one flag for each problem that the node or its connection can have, the most serious problem first."""
        return self.suspect, self.is_learner, self.is_leaderless, self.health is Health.NOT_SERVING

    def is_healthy(self) -> bool:
        """Return whether the node is usable, none of its `unhealthy_flags` is set, and its breaker is closed."""
        return self.is_usable() and not any(self.unhealthy_flags()) and self.breaker.state is BreakerState.CLOSED
