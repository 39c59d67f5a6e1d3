"""Chooses the endpoint for each request.

**Linearizable reads and session writes** go to the leader, which saves a forwarding hop. Both kinds of request are
safe to retry if the leader dies. A *session write* is a write within a Raft client session. It carries a sequence
number, which the cluster uses to detect duplicates.

**Other writes** go to a healthy follower. If the leader dies, the follower still learns from its own log whether the
write was committed, and responds. The caller then sees a short delay instead of an unknown outcome.

The chosen endpoint is cached until something happens that could change the choice.

**The leader** is tracked as (term, leader id), and a report from a newer term replaces that pair. Within a term, the
router ignores a report of "no leader", because the reporting node may simply be cut off.

**Generations.** The *generation* is a counter that increases on every cluster event: a new leader, a broken connection,
or an unresponsive node. A follower gets writes only after it has responded in the current generation. Until some
follower has responded, writes go to the leader. This rule keeps writes away from a former leader whose process is
frozen. Its open connections make such a node look like a healthy follower.

**etcd.** etcd's followers keep forwarding writes to a dead leader until they notice its death. Those writes hang for
seconds, so the client sends writes directly to etcd's leader. If the leader is unreachable, the client *holds* (delays)
writes until the next leader is known. If etcd hides its leader from the client's user, any node that fails may have
been the leader, so writes are held until a linearizable request has succeeded since. A partitioned etcd node passes
health checks, so it is avoided once it has refused a request for lack of a leader.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Collection, Sequence
from typing import Final

from raftkv.client.connections.breaker import BreakerState
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.health import Health
from raftkv.client.options import Routing


class RoutingPurpose(enum.Enum):
    """The kind of a request, which determines where it is routed."""

    READ = enum.auto()  # a linearizable read
    WRITE = enum.auto()  # a write outside a session; a retry could execute it twice
    SESSION = enum.auto()  # a stream of session writes and linearizable reads, all of which may be retried
    STALE_READ = enum.auto()  # a serializable read, which any node serves locally
    LEADER = enum.auto()  # a request that only the leader can execute


class EndpointRouter:
    """Chooses among the endpoints of one client. An endpoint is *ready* while its gRPC channel is connected.

    An endpoint is *suspect* if it failed to respond to a request and has not responded since. An endpoint that
    `is_in_other_cluster` has reported a different cluster id than the client's cluster, and is never chosen.

    The client's `routing` option is "auto" (see the module docstring), "leader" (always prefer the leader) or "any".
    """

    __slots__ = (
        "_cached_choices",
        "_endpoints",
        "_leader_at_last_release",
        "_leader_preferred",
        "_random",
        "_routing",
        "_uses_etcd_routing",
        "generation",
        "is_awaiting_etcd_leader",
        "is_leader_hidden",
        "leader_id",
        "term",
    )

    def __init__(self, endpoints: Sequence[Endpoint], routing: Routing, rng: random.Random) -> None:
        self._endpoints = tuple(endpoints)
        self._routing: Final = routing
        self._random: Final = rng
        self._cached_choices: dict[RoutingPurpose, Endpoint] = {}
        # Whether a request prefers the leader (True), prefers another node (False), or takes any node (None).
        self._leader_preferred: Final[dict[RoutingPurpose, bool | None]] = {
            RoutingPurpose.READ: {"auto": True, "leader": True, "any": None}[routing],
            RoutingPurpose.WRITE: {"auto": False, "leader": True, "any": None}[routing],
            RoutingPurpose.SESSION: {"auto": True, "leader": True, "any": None}[routing],
            RoutingPurpose.STALE_READ: {"auto": False, "leader": True, "any": None}[routing],
            RoutingPurpose.LEADER: True,
        }
        self.term = 0  # the highest Raft term seen in a response
        self.leader_id = 0  # member id of the leader in `term`; 0 if not known
        # The current generation. Each endpoint's `alive_generation` is the generation in which it last responded.
        self.generation = 0
        self.is_awaiting_etcd_leader = False  # True while writes wait for etcd to elect a new leader
        self.is_leader_hidden = False  # True if etcd does not tell this user who leads
        self._uses_etcd_routing = False  # True if the cluster is etcd and the routing is "auto"
        # The (term, leader id) at the time of the last `release_held_writes`. Writes are not held again for that pair.
        self._leader_at_last_release = (0, 0)

    def set_endpoints(self, endpoints: Sequence[Endpoint]) -> None:
        """Choose among these endpoints from now on."""
        self._endpoints = tuple(endpoints)
        self._cached_choices.clear()

    def record_leader(self, term: int, leader_id: int) -> bool:
        """Record the leader that a response reported, and return whether it is a new leader."""
        if term < self.term or (term == self.term and (leader_id in (0, self.leader_id))):
            return False
        leader_changed = leader_id != self.leader_id
        if leader_id:
            self.is_awaiting_etcd_leader = False
        self.generation += 1
        self.term = term
        self.leader_id = leader_id
        if leader_changed:
            self._cached_choices.clear()
        return leader_changed and leader_id != 0

    def record_hidden_leader(self) -> None:
        """Record that etcd has a working leader now, without knowing which."""
        self.is_leader_hidden, self.leader_id = True, 0
        self.release_held_writes()

    def forget_leader(self) -> None:
        """Forget the term and the leader. Call this if they may have come from a node of a different cluster."""
        self.term = self.leader_id = 0
        self.generation += 1
        self._cached_choices.clear()

    def clear_route_cache(self) -> None:
        """Clear the cached choices. Call this when an endpoint's health, member id or connection changes."""
        self._cached_choices.clear()

    def start_new_generation(self) -> None:
        """Start a new generation, in which every node must respond again to count as alive."""
        self.generation += 1
        self._cached_choices.clear()
        if self.is_leader_hidden:
            self._leader_at_last_release = (0, 0)
        self.must_hold_writes()  # updates `is_awaiting_etcd_leader`

    def must_hold_writes(self) -> bool:
        """Return whether writes have to wait because etcd's leader is gone and the next one is not known yet."""
        if (
            self._uses_etcd_routing
            and not self.is_awaiting_etcd_leader
            and self._leader_at_last_release != (self.term, self.leader_id)
        ):
            leader = self.leader()
            # An endpoint whose member id is not known yet may be the leader.
            candidates = [leader] if leader is not None else [node for node in self._endpoints if not node.member_id]
            self.is_awaiting_etcd_leader = not self.leader_id or any(
                node.suspect or node.is_leaderless or not node.is_ready() for node in candidates
            )
        return self.is_awaiting_etcd_leader

    def set_etcd(self, is_etcd: bool) -> None:
        """Record whether the cluster is etcd."""
        if is_etcd is not self._uses_etcd_routing and self._routing == "auto":
            self._uses_etcd_routing = is_etcd
            self._leader_preferred[RoutingPurpose.WRITE] = is_etcd
            self._cached_choices.clear()

    def release_held_writes(self) -> None:
        """Stop holding writes.

        Call this when no new leader has appeared in time. The old leader may still be alive, even though this client
        cannot reach it.
        """
        self.is_awaiting_etcd_leader = False
        self._leader_at_last_release = (self.term, self.leader_id)

    def mark_alive(self, endpoint: Endpoint) -> None:
        """Record that the node has responded in the current generation."""
        if endpoint.alive_generation != self.generation:
            endpoint.alive_generation = self.generation
            self._cached_choices.clear()
        if self.is_awaiting_etcd_leader and endpoint is self.leader() and endpoint.is_ready() and not endpoint.suspect:
            self.is_awaiting_etcd_leader = endpoint.is_leaderless

    def leader(self) -> Endpoint | None:
        """Return the leader, if it is known and among the endpoints."""
        if self.leader_id:
            for endpoint in self._endpoints:
                if endpoint.member_id == self.leader_id:
                    return endpoint
        return None

    def pick(self, purpose: RoutingPurpose, avoid: Collection[Endpoint] = ()) -> Endpoint | None:
        """Choose an endpoint. Return None if no endpoint is connected.

        If the chosen endpoint's circuit breaker is not closed, the request may use up one of the breaker's trial calls.

        Args:
            purpose: the kind of request.
            avoid: endpoints that already failed this request; used only if there is no other.
        """
        endpoint = self._cached_choices.get(purpose)
        if (
            endpoint is not None
            and not avoid
            and endpoint.breaker.state is BreakerState.CLOSED
            and not endpoint.suspect
            and endpoint.is_ready()
        ):
            return endpoint
        return self._choose(purpose, avoid)

    def should_move(self, purpose: RoutingPurpose, endpoint: Endpoint) -> bool:
        """Return whether a stream at `endpoint` should move to another node because the leader has changed."""
        prefers_leader, leader = self._leader_preferred[purpose], self.leader()
        if prefers_leader is None or leader is None:
            return False
        if (endpoint is leader) is prefers_leader:  # the endpoint already has the preferred role
            return False
        if prefers_leader:
            return self._is_proven(leader)
        return any(node is not leader and self._is_proven(node) for node in self._endpoints)

    def has_other_proven_node(self, endpoint: Endpoint) -> bool:
        """Return whether another node is *proven*, meaning that it can serve and has responded in this generation."""
        return any(other is not endpoint and self._is_proven(other) for other in self._endpoints)

    def _is_proven(self, endpoint: Endpoint) -> bool:
        return (
            endpoint.alive_generation == self.generation
            and not endpoint.is_in_other_cluster
            and not endpoint.is_learner
            and _is_healthy(endpoint)
        )

    def any_ready(self) -> bool:
        """Return whether any endpoint of the client's cluster is connected."""
        return self.any_ready_except(())

    def any_ready_except(self, avoid: Collection[Endpoint]) -> bool:
        """Return whether an endpoint that is not in `avoid` is connected."""
        return any(node not in avoid and not node.is_in_other_cluster and node.is_ready() for node in self._endpoints)

    def _choose(self, purpose: RoutingPurpose, avoid: Collection[Endpoint]) -> Endpoint | None:
        prefers_leader = self._leader_preferred[purpose]
        best_endpoints: list[Endpoint] = []
        best_rank: tuple[int, ...] = ()
        any_not_serving = any(
            node.health is Health.NOT_SERVING and node.alive_generation == self.generation for node in self._endpoints
        )
        for endpoint in self._endpoints:
            if endpoint.is_in_other_cluster or not endpoint.is_ready():
                continue
            is_leader = endpoint.member_id != 0 and endpoint.member_id == self.leader_id
            # The lowest rank wins, and the most important criterion comes first. An open circuit breaker does not
            # exclude an endpoint, so that a request is still attempted when all breakers are open.
            rank = (
                endpoint in avoid,
                not endpoint.breaker.would_admit(),
                endpoint.suspect,
                endpoint.is_learner,
                endpoint.is_leaderless,
                self._health_rank(endpoint, any_not_serving),
                self._role_rank(endpoint, is_leader, prefers_leader),
            )
            if not best_endpoints or rank < best_rank:
                best_endpoints, best_rank = [endpoint], rank
            elif rank == best_rank:
                best_endpoints.append(endpoint)
        if not best_endpoints:
            return None
        previous = self._cached_choices.get(purpose)
        choice = (
            previous if previous in best_endpoints and previous is not None else self._random.choice(best_endpoints)
        )
        if not avoid:
            self._cached_choices[purpose] = choice
        choice.breaker.admit()
        return choice

    def _health_rank(self, endpoint: Endpoint, any_not_serving: bool) -> int:
        """Rank the node by how likely it is to be able to serve. 0 is best.

        Args:
            any_not_serving: whether any node has reported NOT_SERVING in this generation. If so, a node that has not
                responded in this generation gets the worst rank, because it may be frozen.
        """
        if endpoint.health is Health.NOT_SERVING:
            return 1
        return 2 if any_not_serving and endpoint.alive_generation != self.generation else 0

    def _role_rank(self, endpoint: Endpoint, is_leader: bool, prefers_leader: bool | None) -> int:
        """Rank the node by how well its role suits the request. 0 is best.

        Suppose that the request prefers a follower, and the leader is known. Then followers that have responded in
        this generation come first, the leader is second, and the other followers are last.

        In all other cases, nodes with the preferred role come first. Within a role, nodes that have responded in this
        generation come first.
        """
        has_not_responded = endpoint.alive_generation != self.generation  # in this generation
        if prefers_leader is False and self.leader_id:
            return 1 if is_leader else 2 * has_not_responded
        has_wrong_role = prefers_leader is not None and is_leader is not prefers_leader
        return 2 * has_wrong_role + has_not_responded


def _is_healthy(endpoint: Endpoint) -> bool:
    return (
        endpoint.is_ready()
        and not endpoint.suspect
        and endpoint.health is not Health.NOT_SERVING
        and endpoint.breaker.state is BreakerState.CLOSED
    )
