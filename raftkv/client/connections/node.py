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
    ETCD = enum.auto()  # also raftkv behind a proxy that passes on only etcd's API


class Node(abc.ABC):
    """The node behind one address."""

    def __init__(self, address: str, breaker: Breaker) -> None:
        self.address = address
        self.breaker = breaker
        self.kind = ServerKind.UNKNOWN  # as shown on the current connection
        self.cluster_id = self.member_id = 0  # 0 if not known yet
        self.name = ""  # of the member, once a member list has shown it
        self.health = Health.UNKNOWN  # NOT_SERVING while the node has no leader or is draining
        self.knows_leader: bool | None = None  # by its status; None until it is asked after a change of `health`
        self.suspect = False  # a probe got no response or a call broke, and the node has not responded since
        self.ignores_probe = False  # that probe is still unanswered
        self.is_in_other_cluster = False  # such a node is never used
        self.is_learner = False  # a non-voting member, which refuses most requests
        self.is_leaderless = False  # an etcd node has refused a request for lack of a leader, and has named none since
        self.reports_progress = False  # an etcd node that can be asked how far a watch has got
        self.lacks_health_service = False  # as `etcd grpc-proxy` does
        self.alive_generation = -1  # the generation of the view in which the node last responded
        self.response_count = 0
        self.round_trip_s = 0.0  # an upper estimate; timeouts that detect a dead node are longer by this much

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
        """Return what is wrong with the connection or its node, the worst first."""
        return self.suspect, self.is_learner, self.is_leaderless, self.health is Health.NOT_SERVING

    def is_healthy(self) -> bool:
        """Return whether nothing speaks against sending a request to the node."""
        return self.is_usable() and not any(self.unhealthy_flags()) and self.breaker.state is BreakerState.CLOSED
