"""`ClusterView`: what a client knows about its cluster, and where a call should go. It does no I/O and has no clock.

The *generation* increases on every cluster event: a new leader, a broken connection, or an unresponsive node. A node is
*proven* once it has responded in the current generation, and a follower gets writes only then. This keeps writes away
from a frozen former leader, whose open connections make it look like a healthy follower. A node is probed for
that proof only when a decision depends on it, so that a failover does not make every client probe every node.

The client belongs to the cluster of the first node that knows a leader. Within a term, a report of "no leader" is
ignored, because the reporting node may be cut off.

While raftkv has no quorum, a write that is close to its deadline is not sent. A node would keep it until the deadline,
and if its refusal came too late, the caller would get an unknown outcome for a write that was never executed.

While etcd's leader is out of reach, writes are *held*, because a follower would forward them to a leader that may be
dead. The hold ends when there is a new leader, or when a follower has shown that the old one still works.
That takes a linearizable read there. If the leader is draining after SIGTERM, and other clients keep it waiting, writes
go through a follower after 0.1 s. etcd 3.5.30 names its leader only to root, so other users write to any member. They
hold their writes whenever a member fails, until a linearizable request has succeeded.
"""

from __future__ import annotations

import logging
import random
import re
from collections.abc import Collection, Sequence
from typing import Final, Generic, Protocol, TypeVar

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv._pb.maintenance_pb2 import StatusResponse
from raftkv.client.connections.breaker import BreakerState
from raftkv.client.connections.health import Health
from raftkv.client.connections.node import Node, ServerKind
from raftkv.client.connections.routing import RoutingPurpose, prefers_leader
from raftkv.client.options import Routing

LOG: Final = logging.getLogger("raftkv")
NodeT = TypeVar("NodeT", bound=Node)
NodeT_contra = TypeVar("NodeT_contra", bound=Node, contravariant=True)

ROUND_TRIP_MAX_S: Final = 5.0  # at this point, keepalive ends the connection
UNSENT_WITHIN_S: Final = 10.0  # a write with more time is sent, because by default a node refuses it after 7 s
# Python 3.11 looks up the members of an enum slowly.
_UNKNOWN = ServerKind.UNKNOWN
_RAFTKV = ServerKind.RAFTKV
_ETCD = ServerKind.ETCD
_CLOSED = BreakerState.CLOSED


class Effects(Protocol[NodeT_contra]):
    """The I/O that a view asks for; see `ClusterMonitor`."""

    def probe(self, node: NodeT_contra) -> None: ...
    def find_leader(self) -> None: ...
    def move_streams(self, node: NodeT_contra) -> None: ...
    def on_new_leader(self) -> None: ...
    def on_view_changed(self) -> None: ...


class ClusterView(Generic[NodeT]):
    """Takes events (`on_...`) and answers questions. An `epoch` is the node's `breaker.connection_epoch` at sending."""

    def __init__(self, routing: Routing, rng: random.Random, effects: Effects[NodeT]) -> None:
        self.nodes: tuple[NodeT, ...] = ()
        self.kind = _UNKNOWN
        self.cluster_id = 0  # 0 if not known yet
        self.highest_revision = 0  # the highest seen in any response
        self.term = self.leader_id = 0  # the highest term seen, and its leader if that is known
        self.is_leader_hidden = False  # etcd does not tell this user who leads
        self.generation = 0
        self.lacks_quorum = False  # no node serves, and those that were asked know no leader
        self._routing: Final = routing
        self._random: Final = rng
        self._effects: Final = effects
        self._choices: dict[RoutingPurpose, NodeT] = {}  # kept until something changes
        self._last_choices: dict[RoutingPurpose, NodeT] = {}
        self._none_served = False
        self._released_for = (0, 0)  # writes are not held for this term and leader

    # --- questions --------------------------------------------------------------------------------------------------

    @property
    def is_raftkv(self) -> bool:
        """Whether sessions and raftkv's other services are available."""
        return self.kind is _RAFTKV

    @property
    def is_etcd(self) -> bool:
        """Whether only etcd's API is available. At first, neither this nor `is_raftkv` is true."""
        return self.kind is _ETCD

    def leader(self) -> NodeT | None:
        """Return the leader, if it is known and among the nodes."""
        return next((node for node in self.nodes if node.member_id == self.leader_id != 0), None)

    def any_ready(self, avoid: Collection[NodeT] = ()) -> bool:
        """Return whether a node of the cluster is connected, apart from those in `avoid`."""
        return any(node not in avoid and node.is_usable() for node in self.nodes)

    def round_trip_s(self) -> float:
        """Return the longest round trip to a connected node."""
        return max((node.round_trip_s for node in self.nodes if node.is_usable()), default=0.0)

    def none_serves(self) -> bool:
        """Return whether nodes have reported their health, and all that still respond report NOT_SERVING."""
        return {node.health for node in self._reporting_nodes()} == {Health.NOT_SERVING}

    def _reporting_nodes(self) -> list[NodeT]:
        nodes = [node for node in self.nodes if node.health is not Health.UNKNOWN and node.is_usable()]
        return [node for node in nodes if not node.suspect] or nodes  # a frozen node still seems to serve

    def must_keep_unsent(self, remaining_s: float) -> bool:
        """Return whether a write with this much time left has to wait in the client for a quorum."""
        return self.lacks_quorum and remaining_s <= UNSENT_WITHIN_S

    def has_better_node(self, node: NodeT) -> bool:
        """Return whether a proven node is healthier than this one."""
        flags = node.unhealthy_flags()
        return any(flags) and self._any_proven(
            [
                each
                for each in self.nodes
                if each.unhealthy_flags() < flags
                and each.is_usable()
                and not each.suspect
                and (node.suspect or each.breaker.would_admit())
            ]
        )

    def has_healthy_node(self) -> bool:
        """Return whether a connected node has none of its `unhealthy_flags` set."""
        return any(node.is_usable() and not any(node.unhealthy_flags()) for node in self.nodes)

    def lacks_spare(self) -> bool:
        """Return whether one more failure would leave no connected node that is healthy."""
        return sum(node.is_usable() and not any(node.unhealthy_flags()) for node in self.nodes) < 2

    def has_alternative(self, tried: Collection[NodeT]) -> bool:
        """Return whether a node that was not tried is as sound as any other."""
        usable = [node for node in self.nodes if node.is_usable()]
        return bool(usable) and min(usable, key=lambda node: self._rank(node, None, tried)) not in tried

    def is_status_inconclusive(self, node: NodeT) -> bool:
        """Return whether the node's status is worth asking for again."""
        has_leader = self.leader_id or self.is_leader_hidden
        return not has_leader or node.is_leaderless or node.is_learner or self._none_served or self.must_hold_writes()

    def must_hold_writes(self) -> bool:
        """Return whether writes have to wait because etcd's leader may be gone."""
        if self.kind is not _ETCD or self._routing != "auto" or self._released_for == (self.term, self.leader_id):
            return False
        leader = self.leader()
        # A node whose member id is not known yet may be the leader.
        candidates = [leader] if leader is not None else [node for node in self.nodes if not node.member_id]
        return not self.leader_id or any(n.suspect or n.is_leaderless or not n.is_ready() for n in candidates)

    def should_move(self, purpose: RoutingPurpose, node: NodeT) -> bool:
        """Return whether a stream at `node` should move to another node because the leader has changed."""
        wants_leader = prefers_leader(purpose, self._routing, is_etcd=False)
        leader = self.leader()
        if wants_leader is None or leader is None or (node is leader) is wants_leader:
            return False
        targets = [each for each in self.nodes if (each is leader) is wants_leader and each.kind is not _ETCD]
        return self._any_proven([each for each in targets if each.is_healthy()])

    def pick(self, purpose: RoutingPurpose, avoid: Collection[NodeT] = ()) -> NodeT | None:
        """Choose a node, or return None if none is connected. Among equally sound nodes, those in `avoid` come last."""
        previous = self._choices.get(purpose)
        if previous and not avoid and previous.breaker.state is _CLOSED and previous.is_ready():
            return previous
        wants_leader = prefers_leader(purpose, self._routing, is_etcd=self.is_etcd)
        ranks = {node: self._rank(node, wants_leader, avoid) for node in self.nodes if node.is_usable()}
        if not ranks:
            return None
        best = [node for node, rank in ranks.items() if rank == min(ranks.values())]
        last = self._last_choices.get(purpose)  # streams that stay together need fewer probes
        choice = self._last_choices[purpose] = last if last is not None and last in best else self._random.choice(best)
        # A better node may lack only the proof, which the next call should have.
        if not choice.is_healthy() or (wants_leader is False and choice is self.leader()):
            self._any_proven([node for node in ranks if node is not choice and node.member_id and node.is_healthy()])
        if not avoid and not choice.suspect:
            self._choices[purpose] = choice
        return choice

    def _rank(self, node: NodeT, wants_leader: bool | None, avoid: Collection[NodeT]) -> tuple[int, ...]:
        """The lowest rank wins. An open breaker excludes no node, so that a request is tried even if all are open."""
        is_leader = node.member_id == self.leader_id != 0
        is_unproven = node.alive_generation != self.generation
        # While another node reports an election, a leader that has not responded may be frozen.
        may_be_frozen = (
            is_unproven
            and is_leader
            and any(
                other.health is Health.NOT_SERVING and other.alive_generation == self.generation for other in self.nodes
            )
        )
        if wants_leader is False and self.leader_id:
            role = 1 if is_leader else 2 * is_unproven
        else:
            role = 2 * (wants_leader is not None and is_leader is not wants_leader) + is_unproven
        return (
            node.suspect,
            not node.breaker.would_admit(),
            node.is_learner,
            node.is_leaderless,
            1 if node.health is Health.NOT_SERVING else 2 * may_be_frozen,
            node in avoid,
            node.kind is _ETCD and self.kind is _RAFTKV,
            role,
        )

    def _any_proven(self, nodes: Sequence[NodeT]) -> bool:
        """Return whether one of the nodes is proven. If none is, probe them: an answer changes the view."""
        if any(node.alive_generation == self.generation for node in nodes):
            return True
        for node in nodes:
            self._effects.probe(node)
        return False

    # --- events of connections --------------------------------------------------------------------------------------

    def set_nodes(self, nodes: Sequence[NodeT]) -> None:
        """Choose among these nodes from now on."""
        self.nodes = tuple(nodes)
        self._changed()

    def on_connected(self, node: NodeT, took_s: float) -> None:
        """The node has answered a handshake. It may be another server than the last one at its address."""
        node.breaker.connection_ready()
        node.suspect = False
        node.is_leaderless = False
        node.health = Health.UNKNOWN
        node.kind = _UNKNOWN
        node.round_trip_s = min(took_s, ROUND_TRIP_MAX_S)
        node.alive_generation = -1
        node.lacks_health_service = False
        self._mark_alive(node)

    def on_disconnected(self, node: NodeT) -> None:
        """The connection has broken, or the node is draining it."""
        node.health = Health.UNKNOWN
        if node.kind is _ETCD and self.any_ready():
            self._effects.move_streams(node)  # etcd waits for them before it hands over its leadership
        if {other.kind for other in self.nodes if other.is_usable()} == {_ETCD}:
            self.kind = _ETCD  # only a proxy is left
        self._new_generation()

    def on_health(self, node: NodeT, health: Health) -> None:
        """The node has reported its health."""
        if health is node.health:
            return
        node.health = health
        node.knows_leader = None
        if health is Health.NOT_SERVING:
            self._new_generation()  # a frozen leader cannot report, so it still seems to serve
        node.alive_generation = self.generation
        self._changed()

    def on_probe_answered(self, node: NodeT, took_s: float, *, was_suspect: bool = False) -> None:
        """The node has answered a health check. If it `was_suspect` then, a call may have been answered first."""
        if node.suspect or was_suspect:
            node.round_trip_s = min(took_s, ROUND_TRIP_MAX_S)
            node.suspect = False
            node.breaker.connection_ready()
            self._effects.probe(node)  # tells a slow link from a node that has just woken up
            self._changed()
        node.round_trip_s = min(node.round_trip_s, took_s)
        self._mark_alive(node)

    def on_probe_unanswered(self, node: NodeT, epoch: int) -> None:
        """The node has ignored a health check."""
        node.breaker.failed(epoch)
        if self._suspect(node, epoch):
            LOG.info("raftkv client: %s has stopped responding", node.label)

    # --- events of calls --------------------------------------------------------------------------------------------

    def on_response(self, node: NodeT, epoch: int) -> None:
        """A request has got a response, which may be an error."""
        node.response_count += 1
        node.breaker.succeeded(epoch)
        if node.suspect:
            node.suspect = False
            self._changed()

    def on_no_response(self, node: NodeT, epoch: int, *, timed_out: bool) -> None:
        """A request has timed out or lost its connection."""
        # A timeout may be due to a slow cluster or an impatient caller, so only a probe can make it count.
        if not timed_out or node.breaker.state is not _CLOSED:
            node.breaker.failed(epoch)
        if timed_out and not self.is_etcd:  # there, each further write to a frozen leader would lose its outcome
            self._choices.clear()
            self._last_choices.clear()
        elif self._suspect(node, epoch):
            self._effects.probe(node)

    def on_session_message(self, node: NodeT) -> None:
        """The node has sent something on a session stream, which only raftkv serves."""
        if node.kind is not _RAFTKV:
            self._set_kind(node, _RAFTKV)
        if node.alive_generation != self.generation:
            self._mark_alive(node)

    def on_no_sessions(self, node: NodeT) -> None:
        """The node does not know the session stream."""
        self._set_kind(node, _ETCD)

    def on_learner(self, node: NodeT) -> None:
        """The node has refused a request because it is a learner."""
        node.is_learner = True
        self._changed()
        self._effects.move_streams(node)

    def on_draining(self, node: NodeT) -> None:
        """The node has refused a request because it is shutting down."""
        # The node counts as not serving until it reports otherwise or reconnects.
        node.health = Health.NOT_SERVING
        node.knows_leader = None
        self._changed()
        self._effects.move_streams(node)

    def on_no_leader(self, node: NodeT) -> None:
        """The node has refused a request for lack of a leader. Unlike raftkv, etcd keeps that out of its health."""
        if self.is_etcd and not node.is_leaderless:
            node.is_leaderless = True
            self._new_generation()
        if not self.is_raftkv:
            self._effects.find_leader()

    def on_header(self, node: NodeT, header: ResponseHeader) -> None:
        """The node has sent a response with this header."""
        if node.is_in_other_cluster:  # `cluster.status()` asks such nodes too
            return
        member_id = header.member_id
        term = header.raft_term
        leader_id = header.leader
        revision = header.revision
        if revision > self.highest_revision:  # `max` is slower
            self.highest_revision = revision
        if member_id != node.member_id and member_id:
            node.member_id = member_id
            self._changed()
        # etcd's proxy passes on raftkv's header, but not its health service.
        if node.kind is _UNKNOWN and leader_id and node.health is not Health.SERVICE_UNKNOWN:
            self._set_kind(node, _RAFTKV)
        if term != self.term or leader_id != self.leader_id:
            if term > self.term and not leader_id:
                self._effects.find_leader()
            self.on_leader(term, leader_id)
        if node.alive_generation != self.generation and term >= self.term:  # an older response proves nothing
            self._mark_alive(node)

    def on_revision(self, revision: int) -> None:
        """The cluster has reached this revision."""
        if revision > self.highest_revision:
            self.highest_revision = revision

    def on_history_replaced(self, revision: int) -> None:
        """The cluster has lost its data, and is now at `revision`."""
        self.highest_revision = revision
        self._forget_leader()
        self._effects.find_leader()

    # --- events of discovery ----------------------------------------------------------------------------------------

    def on_leader(self, term: int, leader_id: int) -> None:
        """A node has named the leader of `term`, or 0 if it knows none."""
        if term < self.term or (term == self.term and leader_id in (0, self.leader_id)):
            return
        is_new = leader_id not in (0, self.leader_id)
        former = self.leader()
        self.term = term
        self.leader_id = leader_id
        self._new_generation()
        if is_new:
            self._effects.on_new_leader()
        if former is not None and former.is_healthy():
            self._effects.probe(former)  # it may be frozen

    def on_status(self, node: NodeT, status: StatusResponse, generation: int, *, has_hidden_leader: bool) -> None:
        """The node has answered a request for its status, which was sent in `generation`.

        Args:
            has_hidden_leader: etcd has shown that it has a leader, without naming it.
        """
        is_current = generation == self.generation
        header = status.header
        knows_leader = bool(status.leader or has_hidden_leader)
        node.cluster_id = header.cluster_id
        if not self.cluster_id and knows_leader:  # a node without a leader may have been given other members
            self.cluster_id = header.cluster_id
            self._forget_leader()
        for each in self.nodes:
            if self.cluster_id and each.cluster_id not in (0, self.cluster_id) and not each.is_in_other_cluster:
                self._exclude(each)
        if node.is_in_other_cluster:
            return
        if node.is_learner is not status.isLearner or (node.is_leaderless and knows_leader):
            node.is_learner = status.isLearner
            node.is_leaderless = node.is_leaderless and not knows_leader
            self._changed()
        if node.health is Health.NOT_SERVING and node.knows_leader is not knows_leader:
            node.knows_leader = knows_leader
            self._changed()
        if knows_leader and not header.leader and node.kind is not _RAFTKV:  # etcd's headers never name the leader
            node.reports_progress = has_hidden_leader or orders_progress(status.version)  # only recent ones hide it
            self._set_kind(node, _ETCD)
        self.on_header(node, header)
        self.on_leader(max(status.raftTerm, header.raft_term), status.leader)
        if header.raft_term >= self.term:
            self._mark_alive(node)
            if has_hidden_leader and is_current:
                self.is_leader_hidden = True
                self.leader_id = 0
                self.release_writes()

    def release_writes(self) -> None:
        """Stop holding writes, because the leader works although this client cannot reach it, or time is up."""
        if self.must_hold_writes():
            self._released_for = (self.term, self.leader_id)
            self._changed()

    # --- changes ----------------------------------------------------------------------------------------------------

    def _changed(self) -> None:
        self._choices.clear()
        was_known, self._none_served = self._none_served, self.none_serves()
        if self._none_served and not was_known:
            self._effects.find_leader()  # their statuses show whether a leader is what they lack
        self.lacks_quorum = self._none_served and {node.knows_leader for node in self._reporting_nodes()} - {None} == {
            False
        }
        self._effects.on_view_changed()

    def _new_generation(self) -> None:
        self.generation += 1
        if self.is_leader_hidden:  # any node that has failed may have been the leader
            self._released_for = (0, 0)
        self._changed()

    def _forget_leader(self) -> None:
        self.term = self.leader_id = 0
        self._new_generation()

    def _mark_alive(self, node: NodeT) -> None:
        if node.alive_generation != self.generation:
            node.alive_generation = self.generation
            if node is self.leader() and node.is_healthy():
                self._released_for = (0, 0)
            self._changed()

    def _suspect(self, node: NodeT, epoch: int) -> bool:
        """Return whether the node has become suspect. A failure on an earlier connection says nothing about it."""
        if node.suspect or epoch != node.breaker.connection_epoch:
            return False
        node.suspect = True
        self._new_generation()
        return True

    def _set_kind(self, node: NodeT, kind: ServerKind) -> None:
        others = {other.kind for other in self.nodes if other is not node and other.is_usable()}
        cluster_kind = _RAFTKV if _RAFTKV in others else kind
        if (node.kind, self.kind) != (kind, cluster_kind):
            node.kind = kind
            self.kind = cluster_kind
            self._changed()

    def _exclude(self, node: NodeT) -> None:
        text = "raftkv client: %s belongs to another cluster (%x, not %x); it will not be used"
        cluster_ids = {each.address: each.cluster_id for each in self.nodes}  # for the command line's warning
        LOG.error(text, node.address, node.cluster_id, self.cluster_id, extra={"cluster_ids": cluster_ids})
        node.is_in_other_cluster = True
        self._effects.move_streams(node)
        if node.member_id:  # its responses have been used, so the term and the leader may be the other cluster's
            node.member_id = 0
            self._forget_leader()
        self._changed()


def orders_progress(etcd_version: str) -> bool:
    """Return whether this etcd answers a progress request only after the events before it, as Kubernetes requires too.

    Earlier releases may send the answer first, and a watch that relied on it would skip those events.
    """
    version = tuple(map(int, re.findall(r"[0-9]{1,9}", etcd_version)[:3]))
    return version >= (3, 5, 13) or (3, 4, 31) <= version < (3, 5)
