"""`ClusterView`: what a client knows about its cluster, and where a call should go. It does no I/O and has no clock.

The *generation* is a counter that increases on every cluster event: a new leader, a broken connection, or an
unresponsive node. A node is *proven* once it has responded in the current generation, and a follower gets writes only
then. This keeps writes away from a frozen former leader, whose open connections make it look like a healthy follower. A
node is probed for that proof only when a decision depends on it, so that a failover does not make every client probe
every node.

The view's `agreement` chooses the client's cluster. Within a term, a report of "no leader" is ignored, because the
reporting node may be cut off.

While a raftkv cluster has no quorum, a write that is close to its deadline is not sent. A node would keep the write
until the deadline. If its rejection then came too late, the caller would get `OutcomeUnknown` for a write that was
never executed.

While etcd's leader is unreachable, writes are *held* in the client, because a follower would forward them to a leader
that may be dead. The hold ends when there is a new leader, or when a linearizable read at a follower has shown that the
old leader still works. So if the leader is shutting down after SIGTERM, but is still waiting for other clients to
leave, writes go through a follower after 0.1 s.

etcd 3.5.30 names its leader only to root, so the clients of other users write to any member. They hold their writes
whenever a member fails, until a linearizable request has succeeded.
"""

from __future__ import annotations

import logging
import random
import re
from collections.abc import Collection, Sequence
from typing import Final, Generic, Protocol, TypeVar

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv.client.connections.agreement import Agreement, Choice, NoReport, Report
from raftkv.client.connections.breaker import BreakerState
from raftkv.client.connections.health import Health
from raftkv.client.connections.node import Node, ServerKind
from raftkv.client.connections.routing import RoutingPurpose, prefers_leader
from raftkv.client.options import Routing

LOG: Final = logging.getLogger("raftkv")
NodeT = TypeVar("NodeT", bound=Node)
NodeT_contra = TypeVar("NodeT_contra", bound=Node, contravariant=True)

# The upper limit of a node's estimated round-trip time. With a longer round trip, keepalive would close the connection.
ROUND_TRIP_MAX_S: Final = 5.0
# Without a quorum, the client holds back writes that have at most this long left. It sends the other writes, because by
# default a node rejects them after 7 s, which is before their deadline.
UNSENT_WITHIN_S: Final = 10.0
# A restored cluster takes its revision from the clock in microseconds, so its revision leaps by more than this.
_LEAP_MIN: Final = 1_000_000
# These aliases are faster, because Python looks up enum members slowly.
_UNKNOWN = ServerKind.UNKNOWN
_RAFTKV = ServerKind.RAFTKV
_ETCD = ServerKind.ETCD
_CLOSED = BreakerState.CLOSED


class Effects(Protocol[NodeT_contra]):
    """The I/O operations that a `ClusterView` can request. `ClusterMonitor` implements them."""

    def probe(self, node: NodeT_contra) -> None: ...
    def find_leader(self) -> None: ...
    def move_streams(self, node: NodeT_contra) -> None: ...
    def on_new_leader(self) -> None: ...
    def on_view_changed(self) -> None: ...
    def await_answers(self, wait_number: int) -> None: ...


class ClusterView(Generic[NodeT]):
    """A client's knowledge of its cluster. The `on_...` methods update it, and the other methods query it.

    An `epoch` argument is the value that the node's `breaker.connection_epoch` had when the request was sent.
    """

    def __init__(self, routing: Routing, rng: random.Random, effects: Effects[NodeT]) -> None:
        self.nodes: tuple[NodeT, ...] = ()
        self.kind = _UNKNOWN
        self.agreement: Final = Agreement[NodeT](effects.await_answers)
        # The highest revision that any response has reported.
        self.highest_revision = 0
        # The highest Raft term seen so far, and the member ID of that term's leader, or 0 if the leader is unknown.
        self.term = self.leader_id = 0
        # True if etcd has a leader, but does not reveal to this user which member it is.
        self.is_leader_hidden = False
        self.generation = 0
        # True if no node is serving, and the nodes that have reported their status know no leader.
        self.lacks_quorum = False
        self._routing: Final = routing
        self._random: Final = rng
        self._effects: Final = effects
        # The node that `pick` has chosen for each purpose, cached until the view changes.
        self._choices: dict[RoutingPurpose, NodeT] = {}
        self._last_choices: dict[RoutingPurpose, NodeT] = {}
        self._none_served = False
        # The term and the leader's ID for which `release_writes` has ended the hold on writes to etcd.
        self._released_for = (0, 0)

    # --- questions --------------------------------------------------------------------------------------------------

    @property
    def cluster_id(self) -> int:
        """The ID of the client's cluster, or 0 until that is chosen."""
        cluster = self.agreement.cluster
        return 0 if cluster is None else cluster.cluster_id

    @property
    def is_raftkv(self) -> bool:
        """Whether the cluster is known to be raftkv, so that sessions and raftkv's other services are available."""
        return self.kind is _RAFTKV

    @property
    def is_etcd(self) -> bool:
        """Whether the cluster offers only etcd's API. Until that is known, both this and `is_raftkv` are False."""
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
        # Ignore unresponsive nodes unless all are unresponsive, because a frozen node's last report still says SERVING.
        return [node for node in nodes if not node.suspect] or nodes

    def must_keep_unsent(self, remaining_s: float) -> bool:
        """Return whether a write with this much time left has to wait in the client for a quorum."""
        return self.lacks_quorum and remaining_s <= UNSENT_WITHIN_S

    def has_better_node(self, node: NodeT) -> bool:
        """Return whether a node that has responded since the last cluster event is healthier than `node`.

        If healthier nodes exist but none of them has responded since then, probe them.
        """
        flags = node.unhealthy_flags()
        return any(flags) and self._any_proven(
            [
                each
                for each in self._failover_nodes()
                if each.unhealthy_flags() < flags and not each.suspect and (node.suspect or each.breaker.would_admit())
            ]
        )

    def has_healthy_node(self) -> bool:
        """Return whether a connected node has none of its `unhealthy_flags` set."""
        return any(node.is_usable() and not any(node.unhealthy_flags()) for node in self.nodes)

    def lacks_spare(self) -> bool:
        """Return whether fewer than two connected nodes are healthy, so that one more failure would leave none."""
        return sum(node.is_usable() and not any(node.unhealthy_flags()) for node in self.nodes) < 2

    def has_alternative(self, tried: Collection[NodeT]) -> bool:
        """Return whether a connected node that is not in `tried` is at least as healthy as every other node."""
        usable = self._failover_nodes()
        return bool(usable) and min(usable, key=lambda node: self._rank(node, None, tried)) not in tried

    def is_status_inconclusive(self, node: NodeT) -> bool:
        """Return whether the node should be asked for its status again, for example because no leader is known."""
        if self.agreement.phase is Choice.SPLIT or node.is_in_other_cluster:
            return True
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
        nodes = self._failover_nodes()
        targets = [each for each in nodes if (each is leader) is wants_leader and each.kind is not _ETCD]
        return self._any_proven([each for each in targets if each.is_healthy()])

    def pick(self, purpose: RoutingPurpose, avoid: Collection[NodeT] = ()) -> NodeT | None:
        """Choose the node for a request, or return None if no node is connected or may get the request yet.

        Among equally healthy nodes, those in `avoid` are chosen last.
        """
        previous = self._choices.get(purpose)
        if previous and not avoid and previous.breaker.state is _CLOSED and previous.is_ready():
            return previous
        wants_leader = prefers_leader(purpose, self._routing, is_etcd=self.is_etcd)
        ranks = {node: self._rank(node, wants_leader, avoid) for node in self._nodes_for(purpose, avoid)}
        if not ranks:
            return None
        best = [node for node, rank in ranks.items() if rank == min(ranks.values())]
        # Prefer the node that was chosen last time, because streams that share one node need fewer probes. Among
        # different clusters, only the node of the login accepts the token.
        last = self._last_choices.get(purpose if self.agreement.is_open else RoutingPurpose.LOGIN)
        choice = self._last_choices[purpose] = last if last is not None and last in best else self._random.choice(best)
        # If the chosen node is not ideal, probe the other healthy nodes, so that the next call can use one of them. No
        # probe is needed if one of them has responded since the last cluster event.
        if not choice.is_healthy() or (wants_leader is False and choice is self.leader()):
            self._any_proven([node for node in ranks if node is not choice and node.member_id and node.is_healthy()])
        if not avoid and not choice.suspect:
            self._choices[purpose] = choice
        return choice

    def _nodes_for(self, purpose: RoutingPurpose, avoid: Collection[NodeT]) -> list[NodeT]:
        """Return the nodes that may get a request, given how far the client is in choosing its cluster."""
        agreement = self.agreement
        usable = [node for node in self.nodes if node.is_usable()]
        if agreement.is_open:
            return self._failover_nodes() if purpose is RoutingPurpose.LOGIN else agreement.trusted(usable)
        if purpose is RoutingPurpose.LOGIN and agreement.phase in (Choice.WAITING, Choice.SPLIT):
            wanting = agreement.wanting_login(usable)
            return [node for node in wanting if node.is_healthy() and node not in avoid] or usable
        return usable if purpose is RoutingPurpose.INSPECTION and agreement.phase is Choice.SPLIT else []

    def _failover_nodes(self) -> list[NodeT]:
        """Return the connected nodes to which a call or a login can move.

        If no trusted node is healthy, a login must be able to move to a node that reports its cluster only afterwards.
        """
        usable = [node for node in self.nodes if node.is_usable()]
        trusted = self.agreement.trusted(usable)
        if not (trusted and self.agreement.is_open):
            return usable
        if any(node.is_healthy() for node in trusted):
            return trusted
        return trusted + [node for node in self.agreement.wanting_login(usable) if node not in trusted]

    def _rank(self, node: NodeT, wants_leader: bool | None, avoid: Collection[NodeT]) -> tuple[int, ...]:
        """Return the sort key by which `pick` chooses a node. The lowest key wins.

        An open circuit breaker only makes a node less preferred, so that a request is still sent if all breakers are
        open.
        """
        is_leader = node.member_id == self.leader_id != 0
        is_unproven = node.alive_generation != self.generation
        # If a node reports NOT_SERVING, it may have started an election because the leader is frozen. So distrust a
        # leader that has not responded since the last cluster event.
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
        """Return whether any of `nodes` has responded since the last cluster event.

        If none has, probe them all. A response to a probe then updates the view.
        """
        if any(node.alive_generation == self.generation for node in nodes):
            return True
        for node in nodes:
            self._effects.probe(node)
        return False

    # --- events of connections --------------------------------------------------------------------------------------

    def set_nodes(self, nodes: Sequence[NodeT]) -> None:
        """Replace the set of nodes among which `pick` chooses."""
        self.nodes = tuple(nodes)
        self._changed()

    def on_connected(self, node: NodeT, took_s: float) -> None:
        """Record a new connection to the node, whose handshake took `took_s`.

        Reset the node's state, because a different server may now be listening at its address.
        """
        node.breaker.connection_ready()
        node.suspect = False
        node.is_leaderless = False
        node.health = Health.UNKNOWN
        node.kind = _UNKNOWN
        node.round_trip_s = min(took_s, ROUND_TRIP_MAX_S)
        node.alive_generation = -1
        node.lacks_health_service = False
        self._mark_alive(node)
        self.agreement.on_connected(node)
        self.review_agreement()

    def on_disconnected(self, node: NodeT) -> None:
        """Record that the connection to the node has broken, or that the node is closing it gracefully."""
        node.health = Health.UNKNOWN
        if {other.kind for other in self.nodes if other.is_usable()} == {_ETCD}:
            # Every node that is still connected offers only etcd's API, as a proxy in front of raftkv may do.
            self.kind = _ETCD
        self.agreement.on_disconnected(node)
        self.review_agreement()
        self._new_generation()

    def on_health(self, node: NodeT, health: Health) -> None:
        """Record the health status that the node has reported."""
        if health is node.health:
            return
        node.health = health
        node.knows_leader = None
        if health is Health.NOT_SERVING:
            # This node may have stopped serving because the leader is frozen. A frozen leader reports nothing and would
            # still look healthy, so require a new response from every node.
            self._new_generation()
        node.alive_generation = self.generation
        self._changed()

    def on_probe_answered(self, node: NodeT, took_s: float, *, was_suspect: bool = False) -> None:
        """Record that the node has responded to a probe after `took_s`.

        `was_suspect` says that the node was suspect during the probe. The response to a call may already have cleared
        `node.suspect`.
        """
        if node.suspect or was_suspect:
            node.round_trip_s = min(took_s, ROUND_TRIP_MAX_S)
            node.suspect = False
            node.breaker.connection_ready()
            # A second probe shows whether the link is slow, or the node was only paused.
            self._effects.probe(node)
            self._changed()
        node.round_trip_s = min(node.round_trip_s, took_s)
        self._mark_alive(node)

    def on_probe_unanswered(self, node: NodeT, epoch: int) -> None:
        """Record that a probe got no response, and mark the node as suspect."""
        node.breaker.failed(epoch)
        if self._suspect(node, epoch):
            LOG.info("raftkv client: %s has stopped responding", node.label)

    # --- events of calls --------------------------------------------------------------------------------------------

    def on_response(self, node: NodeT, epoch: int) -> None:
        """Record that the node has responded to a request, even if with an error."""
        node.response_count += 1
        node.breaker.succeeded(epoch)
        if node.suspect:
            node.suspect = False
            self._changed()

    def on_no_response(self, node: NodeT, epoch: int, *, timed_out: bool) -> None:
        """Record that a request to the node has timed out or lost its connection."""
        # A timeout may be due to a slow cluster or a short deadline. So it does not count against a closed circuit
        # breaker, whereas an unanswered probe does.
        if not timed_out or node.breaker.state is not _CLOSED:
            node.breaker.failed(epoch)
        # On raftkv, a timeout only clears the cached choice of node. On etcd, it marks the node as suspect, because
        # each further write to a frozen leader would raise `OutcomeUnknown`.
        if timed_out and not self.is_etcd:
            self._choices.clear()
            self._last_choices.clear()
        elif self._suspect(node, epoch):
            self._effects.probe(node)

    def on_session_message(self, node: NodeT) -> None:
        """Record a message on a session stream, which shows that the node is alive and is a raftkv node."""
        if node.kind is not _RAFTKV:
            self._set_kind(node, _RAFTKV)
        if node.alive_generation != self.generation:
            self._mark_alive(node)

    def on_no_sessions(self, node: NodeT) -> None:
        """Record that the node does not implement the session stream, and so offers only etcd's API."""
        self._set_kind(node, _ETCD)

    def on_learner(self, node: NodeT) -> None:
        """Record that the node has rejected a request because it is a learner, and move its streams to other nodes."""
        node.is_learner = True
        self._changed()
        self._effects.move_streams(node)

    def on_draining(self, node: NodeT) -> None:
        """Record that the node has rejected a request because it is shutting down, and move its streams away."""
        # The node counts as not serving until it reports otherwise or reconnects.
        node.health = Health.NOT_SERVING
        node.knows_leader = None
        self._changed()
        self._effects.move_streams(node)

    def on_no_leader(self, node: NodeT) -> None:
        """Record that the node has rejected a request because it has no leader.

        A raftkv node also reports that in its health status. An etcd node does not, so it is marked as `is_leaderless`.
        """
        if self.is_etcd and not node.is_leaderless:
            node.is_leaderless = True
            self._new_generation()
        if not self.is_raftkv:
            self._effects.find_leader()

    def on_header(self, node: NodeT, header: ResponseHeader) -> None:
        """Update the view from the header of a response: the member ID, the revision, the term and the leader."""
        # Ignore a node of another cluster. Its responses can arrive here, because `cluster.status()` asks every
        # endpoint.
        if node.is_in_other_cluster:
            return
        member_id = header.member_id
        term = header.raft_term
        leader_id = header.leader
        revision = header.revision
        # Terms and revisions mean nothing while the node may be of another cluster.
        is_ours = self.agreement.is_open and not (self.cluster_id and self.agreement.is_stranger(node))
        if revision > self.highest_revision and is_ours:
            self.on_revision(revision)
        if member_id != node.member_id and member_id:
            node.member_id = member_id
            self._changed()
        # Only raftkv names the leader in a header. But `etcd grpc-proxy` forwards that header while it offers only
        # etcd's API. Such a proxy is recognized by its lack of raftkv's health service.
        if node.kind is _UNKNOWN and leader_id and node.health is not Health.SERVICE_UNKNOWN:
            self._set_kind(node, _RAFTKV)
        if is_ours and (term != self.term or leader_id != self.leader_id):
            if term > self.term and not leader_id:
                self._effects.find_leader()
            self.on_leader(term, leader_id)
        # A response from an earlier term does not prove that the node is up to date and alive now.
        if node.alive_generation != self.generation and term >= self.term:
            self._mark_alive(node)

    def on_revision(self, revision: int) -> None:
        """Record that the cluster has reached `revision`."""
        if revision - self.highest_revision > _LEAP_MIN and self.highest_revision and self.kind is _RAFTKV:
            # A restored cluster may be in a lower term than the last one, so the view would ignore all its leaders.
            self.on_history_replaced(revision)
        elif revision > self.highest_revision:
            self.highest_revision = revision

    def on_history_replaced(self, revision: int) -> None:
        """Record that the cluster was wiped or restored and is now at `revision`, and search for its leader again."""
        self.highest_revision = revision
        self._forget_leader()
        self._effects.find_leader()

    # --- events of discovery ----------------------------------------------------------------------------------------

    def on_leader(self, term: int, leader_id: int) -> None:
        """Record a node's report that `leader_id` leads `term`. `leader_id` is 0 if the node knows no leader."""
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
            # Probe the former leader, because it may have been replaced for being frozen.
            self._effects.probe(former)

    def on_status(self, node: NodeT, report: Report, generation: int) -> None:
        """Update the view from a node's response to a status request.

        Args:
            generation: the value of `self.generation` when the request was sent.
        """
        is_current = generation == self.generation
        node.cluster_id = report.cluster.cluster_id
        was_stranger = self.agreement.is_stranger(node)
        is_other_lineage = self.agreement.on_report(node, report)
        if self.cluster_id and (is_other_lineage or node.cluster_id not in (0, self.cluster_id)):
            self._exclude(node)
        has_applied = self.review_agreement()
        if self.agreement.is_open and not has_applied:
            self._apply(node, report, is_current=is_current)
        if was_stranger:
            self._changed()

    def on_no_report(self, node: NodeT, reason: NoReport) -> None:
        """Record that a dial or a status request has failed."""
        if self.agreement.needs_reports or self.agreement.is_stranger(node):
            self.agreement.on_no_report(node, reason)
            self.review_agreement()
            self._changed()

    def on_default_checked(self, refusal: str) -> None:
        """Record why the client must not use the default endpoints, or "" if it may."""
        self.agreement.on_checked(refusal)
        self.review_agreement()
        self._changed()

    def review_agreement(self) -> bool:
        """Act on the events that `agreement` has recorded. Return whether that has applied the nodes' reports."""
        agreement = self.agreement
        earlier_phase = agreement.phase
        was_open = agreement.is_open
        had_cluster = agreement.cluster is not None
        agreement.review()
        if agreement.phase is earlier_phase:
            return False
        is_new_choice = agreement.cluster is not None and not had_cluster
        if is_new_choice:
            self._forget_leader()
            for node in filter(agreement.is_foreign, self.nodes):
                self._exclude(node)
        # The view has ignored the reports while calls were not allowed, or has just forgotten its leader.
        must_apply = agreement.is_open and (is_new_choice or not was_open)
        for node, report in tuple(agreement.reports.items()) if must_apply else ():
            self._apply(node, report, is_current=True)
        self._changed()
        if agreement.phase is Choice.SPLIT:
            # Open streams would otherwise go on carrying writes and renewing locks.
            for node in self.nodes:
                self._effects.move_streams(node)
            self._effects.find_leader()
        return must_apply

    def _apply(self, node: NodeT, report: Report, *, is_current: bool) -> None:
        """Update the view from a report, unless it comes from another cluster."""
        if node.is_in_other_cluster:
            return
        status = report.status
        header = status.header
        knows_leader = report.knows_leader
        has_hidden_leader = report.has_hidden_leader
        if node.is_learner is not status.isLearner or (node.is_leaderless and knows_leader):
            node.is_learner = status.isLearner
            node.is_leaderless = node.is_leaderless and not knows_leader
            self._changed()
        if node.health is Health.NOT_SERVING and node.knows_leader is not knows_leader:
            node.knows_leader = knows_leader
            self._changed()
        # The node is etcd if it knows a leader but its header names none, because etcd's headers never name the leader.
        if knows_leader and not header.leader and node.kind is not _RAFTKV:
            # An etcd that hides its leader from this user is recent enough to send progress notifications in order.
            node.reports_progress = has_hidden_leader or orders_progress(status.version)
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
        """Stop holding back writes to etcd.

        Call this when the leader has proved to work although this client cannot reach it, or when the hold has timed
        out.
        """
        if self.must_hold_writes():
            self._released_for = (self.term, self.leader_id)
            self._changed()

    # --- changes ----------------------------------------------------------------------------------------------------

    def _changed(self) -> None:
        self._choices.clear()
        was_known, self._none_served = self._none_served, self.none_serves()
        if self._none_served and not was_known:
            # No node is serving. Ask the nodes for their status, which shows whether the cause is the lack of a leader.
            self._effects.find_leader()
        self.lacks_quorum = self._none_served and {node.knows_leader for node in self._reporting_nodes()} - {None} == {
            False
        }
        self._effects.on_view_changed()

    def _new_generation(self) -> None:
        self.generation += 1
        # If etcd hides its leader, any node that has failed may have been the leader, so hold back writes again.
        if self.is_leader_hidden:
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
        """Mark the node as suspect after a failure, and return whether it was not suspect before.

        Ignore a failure from an earlier `epoch`, and return False, because it says nothing about the current
        connection.
        """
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
        if node.is_in_other_cluster:
            return
        is_twin = node.cluster_id == self.cluster_id
        reason = "with the same ID" if is_twin else f"{node.cluster_id:x}, not {self.cluster_id:x}"
        text = "raftkv client: %s belongs to another cluster (%s); it will not be used"
        # The command line reads these IDs from the log record, to warn that the endpoints span several clusters.
        cluster_ids = {each.address: each.cluster_id for each in self.nodes}
        LOG.error(text, node.address, reason, extra={"cluster_ids": cluster_ids})
        node.is_in_other_cluster = True
        self._effects.move_streams(node)
        # If the view has already used this node's responses, its term and leader may be those of the other cluster.
        if node.member_id:
            node.member_id = 0
            self._forget_leader()
        self._changed()


def orders_progress(etcd_version: str) -> bool:
    """Return whether this etcd version responds to a watch's progress request only after all earlier events.

    Earlier releases may send the response first, and a watch that relied on it would skip those events. Kubernetes has
    the same requirement.
    """
    version = tuple(map(int, re.findall(r"[0-9]{1,9}", etcd_version)[:3]))
    return version >= (3, 5, 13) or (3, 4, 31) <= version < (3, 5)
