"""`ClusterView` chooses the node for each request. The tests give it events by hand, and no server takes part.

With the routing "auto", linearizable reads go to the leader. Writes outside a session go to a follower, which can still
report their outcome if the leader dies. But a follower must be *proven*: it must have answered since the last event,
such as a new leader or any broken connection. That keeps writes away from a frozen former leader.

On etcd, writes go to the leader instead, and are *held* in the client while the leader may be gone, until
`release_writes`. `on_no_sessions` shows that a node has only etcd's API, and `on_session_message` that it is raftkv.
The arguments of `on_leader` are a term and its leader's member id, or 0 if that is unknown.
"""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv.client.connections.breaker import Breaker, BreakerConfig
from raftkv.client.connections.health import Health, decode_response, encode_request
from raftkv.client.connections.node import Node
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.connections.view import ClusterView


class UnconnectedNode(Node):
    """A node without a real connection. It counts as connected while `ready` is set."""

    def __init__(self, member_id):
        super().__init__(f"node {member_id}", Breaker(BreakerConfig(), lambda: 0.0, lambda state: None))
        self.member_id = member_id
        self.ready = True

    def is_ready(self):
        return self.ready


def make(routing="auto", size=3, seed=5):
    """Return a view and its nodes, with the member ids 1, 2 and so on. The first leads term 2, and all are proven."""
    nodes = [UnconnectedNode(number + 1) for number in range(size)]
    view = ClusterView(routing, random.Random(seed), Mock())
    view.set_nodes(nodes)
    view.on_leader(2, 1)
    hear_all(view, nodes)
    return view, nodes


def hear_all(view, nodes):
    """Prove each of the nodes by an answered probe."""
    for node in nodes:
        view.on_probe_answered(node, 0.0)


def disconnect(view, node):
    node.ready = False
    view.on_disconnected(node)


@pytest.mark.parametrize(
    ("routing", "purpose", "is_leader"),
    [
        ("auto", RoutingPurpose.READ, True),
        ("auto", RoutingPurpose.WRITE, False),
        ("auto", RoutingPurpose.STALE_READ, False),
        ("auto", RoutingPurpose.LEADER, True),
        ("leader", RoutingPurpose.WRITE, True),
        ("leader", RoutingPurpose.STALE_READ, True),
        ("any", RoutingPurpose.LEADER, True),
    ],
)
def test_each_purpose_goes_to_its_kind_of_node(routing, purpose, is_leader):
    view, nodes = make(routing)
    assert (view.pick(purpose) is nodes[0]) is is_leader


def test_a_choice_is_sticky_until_its_reason_is_gone():
    """Writes stay with one follower until it becomes the leader, stops answering or loses its connection."""
    view, nodes = make()
    first = view.pick(RoutingPurpose.WRITE)
    assert all(view.pick(RoutingPurpose.WRITE) is first for _ in range(20))
    view.on_leader(3, first.member_id)
    hear_all(view, nodes)
    second = view.pick(RoutingPurpose.WRITE)
    assert second is not first
    view.on_probe_unanswered(second, 0)
    hear_all(view, [each for each in nodes if each is not second])
    third = view.pick(RoutingPurpose.WRITE)
    assert third not in (first, second)
    third.ready = False
    # The leader is better than the follower that does not answer.
    assert view.pick(RoutingPurpose.WRITE) is first
    assert {first, second, third} == set(nodes)


def test_after_an_election_the_new_leader_takes_writes_until_another_node_is_proven():
    """Writes do not go to the previous leader without proof, because it may be frozen with its connections open."""
    view, (frozen, writer, other) = make()
    view.on_leader(3, writer.member_id)
    hear_all(view, [writer])
    assert view.pick(RoutingPurpose.WRITE) is writer
    hear_all(view, [other])
    assert view.pick(RoutingPurpose.WRITE) is other
    # Any broken connection, here that of an unrelated node, cancels the earlier proofs.
    view.on_disconnected(UnconnectedNode(9))
    assert view.pick(RoutingPurpose.WRITE) is writer
    # The previous leader answers again, and so counts as a follower.
    hear_all(view, [frozen])
    assert view.pick(RoutingPurpose.WRITE) is frozen  # it answers again
    # Reads go to the leader in any case.
    assert view.pick(RoutingPurpose.READ) is writer


@pytest.mark.parametrize("purpose", list(RoutingPurpose))
def test_while_nodes_report_no_leader_an_old_report_of_another_counts_for_nothing(purpose):
    """While the followers report NOT_SERVING, an unproven leader may be frozen, and is avoided until it answers."""
    view, (frozen, follower, other) = make()
    follower.health = other.health = Health.NOT_SERVING
    # Any broken connection cancels the earlier proofs.
    view.on_disconnected(UnconnectedNode(9))
    hear_all(view, [follower])
    assert view.pick(purpose) is follower
    assert not view.has_better_node(follower)
    # The leader answers, so it is not frozen, and the other two are cut off.
    hear_all(view, [frozen])
    assert view.pick(purpose) is frozen
    assert view.has_better_node(follower)
    assert not view.has_better_node(frozen)


def test_clients_spread_over_the_followers():
    chosen = set()
    for seed in range(30):
        view, _ = make(seed=seed)
        chosen.add(view.pick(RoutingPurpose.WRITE).member_id)
    assert chosen == {2, 3}


@pytest.mark.parametrize(
    "spoil",
    [
        lambda node: setattr(node, "suspect", True),
        lambda node: setattr(node, "health", Health.NOT_SERVING),
        lambda node: setattr(node, "is_learner", True),
        lambda node: [node.breaker.failed(0) for _ in range(5)],
    ],
)
def test_a_doubtful_node_is_used_only_if_there_is_no_other(spoil):
    """A node is doubtful if it is silent, does not serve, is a learner, or has an open circuit breaker."""
    view, nodes = make()
    for follower in nodes[1:]:
        spoil(follower)
    assert view.pick(RoutingPurpose.WRITE) is nodes[0]
    view, nodes = make()
    for node in nodes:
        spoil(node)
    assert view.pick(RoutingPurpose.WRITE) is not None


def test_without_a_connected_node_none_is_picked():
    view, nodes = make()
    for node in nodes:
        node.ready = False
    assert view.pick(RoutingPurpose.READ) is None
    assert not view.any_ready(())
    nodes[2].ready = True
    nodes[2].is_in_other_cluster = True
    assert view.pick(RoutingPurpose.READ) is None


def test_a_node_that_failed_this_request_is_tried_last():
    """The set holds the nodes to avoid. If it has all nodes, the usual choice, the leader, applies."""
    view, nodes = make()
    assert view.pick(RoutingPurpose.READ, {nodes[0]}) in nodes[1:]
    assert view.pick(RoutingPurpose.READ, set(nodes)) is nodes[0]
    assert view.any_ready({nodes[0]})
    assert not view.any_ready(set(nodes))


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3))))
def test_knowledge_of_the_leader_never_goes_back(answers):
    view = ClusterView("auto", random.Random(0), Mock())
    for term, leader in answers:
        before = (view.term, view.leader_id)
        view.on_leader(term, leader)
        assert view.term >= before[0]
        if view.term == before[0] and before[1]:
            # Within a term there is one leader; only a lying server could name a second one.
            assert view.leader_id != 0


@given(st.binary())
def test_any_health_answer_is_understood(data):
    assert decode_response(data) in Health


def test_health_requests_have_the_bytes_of_the_real_messages():
    health_pb2 = pytest.importorskip("grpc_health.v1.health_pb2")
    assert encode_request("raftkv.v1.KV") == health_pb2.HealthCheckRequest(service="raftkv.v1.KV").SerializeToString()
    assert encode_request("") == health_pb2.HealthCheckRequest().SerializeToString()
    for health in Health:
        assert decode_response(health_pb2.HealthCheckResponse(status=int(health)).SerializeToString()) is health


def test_writes_to_etcd_go_to_its_leader_and_wait_while_it_is_gone():
    """After a timeout at etcd's leader, writes are held until a new leader is known."""
    view, (leader, follower, other) = make()
    view.on_no_sessions(leader)
    assert view.pick(RoutingPurpose.WRITE) is leader
    view.on_no_response(leader, 0, timed_out=True)
    assert view.must_hold_writes()
    # A follower that has not noticed the failure still names the old leader, which does not end the hold.
    view.on_leader(2, leader.member_id)
    hear_all(view, [follower])
    assert view.must_hold_writes()
    view.on_leader(3, 0)
    assert view.must_hold_writes()
    view.on_leader(3, other.member_id)
    assert not view.must_hold_writes()
    assert view.pick(RoutingPurpose.WRITE) is other


def test_writes_are_not_held_back_for_a_leader_that_is_back_or_only_out_of_reach():
    """The hold ends if etcd's leader answers again, or if it works although this client cannot reach it."""
    view, (leader, *others) = make()
    view.on_no_sessions(leader)
    disconnect(view, leader)
    leader.ready = True
    hear_all(view, [leader])
    assert not view.must_hold_writes()
    # `release_writes` says that the unreachable leader works. Later events in the same term do not renew the hold.
    disconnect(view, leader)
    view.release_writes()
    view.on_disconnected(UnconnectedNode(9))
    assert not view.must_hold_writes()
    hear_all(view, others)
    assert view.pick(RoutingPurpose.WRITE) in others
    # An election whose winner is not known yet does renew it.
    view.on_leader(3, 0)
    assert view.must_hold_writes()
    # A leader that is not among the endpoints holds nothing up.
    view.on_leader(3, 9)
    assert not view.must_hold_writes()
    # But a disconnected endpoint with an unknown member id may be that leader.
    others[0].member_id = 0
    others[0].ready = False
    assert view.must_hold_writes()


@pytest.mark.parametrize("routing", ["auto", "leader", "any"])
def test_writes_are_held_back_only_for_etcd_and_only_with_automatic_routing(routing):
    view, (leader, *_) = make(routing)
    view.on_no_sessions(leader)
    if routing == "auto":
        # A later answer shows that the cluster is raftkv after all.
        view.on_session_message(leader)
    disconnect(view, leader)
    assert not view.must_hold_writes()
    assert view.pick(RoutingPurpose.WRITE) is not leader


def test_a_leader_that_was_only_out_of_reach_is_waited_for_when_it_fails_again():
    """`release_writes` lasts only until the leader answers again, so a second failure in the same term holds writes."""
    view, (leader, *_) = make()
    view.on_no_sessions(leader)
    for _ in range(2):
        disconnect(view, leader)
        assert view.must_hold_writes()
        view.release_writes()
        leader.ready = True
        view.on_connected(leader, 0.0)
        hear_all(view, [leader])
        view.on_header(leader, ResponseHeader(raft_term=2))


def test_a_header_that_a_proxy_has_passed_on_does_not_make_it_raftkv():
    """Only raftkv names the leader in a header, but etcd's grpc-proxy passes that on without offering raftkv's API.

    The proxy's lack of raftkv's health service gives it away.
    """
    view, (proxy,) = make(size=1)
    header = ResponseHeader(member_id=1, raft_term=2, leader=1)
    view.on_health(proxy, Health.SERVICE_UNKNOWN)
    view.on_header(proxy, header)
    assert view.is_raftkv is False
    assert view.is_etcd is False
    view.on_no_sessions(proxy)
    view.on_header(proxy, header)
    assert view.is_etcd
    # After a reconnect, another server may have the address, so the header counts again.
    view.on_connected(proxy, 0.0)
    view.on_header(proxy, header)
    assert view.is_raftkv


def test_a_proxy_among_the_nodes_of_raftkv_is_used_last():
    """The session stream avoids an endpoint with only etcd's API, although that endpoint stands for the leader."""
    view, (proxy, direct) = make(size=2)
    view.on_session_message(direct)
    view.on_no_sessions(proxy)
    assert view.is_raftkv
    assert view.pick(RoutingPurpose.SESSION) is direct
    assert not view.should_move(RoutingPurpose.SESSION, direct)


def test_once_only_a_proxy_is_left_the_cluster_counts_as_etcd():
    view, (proxy, first, second) = make()
    view.on_session_message(first)
    view.on_session_message(second)
    view.on_no_sessions(proxy)
    disconnect(view, first)
    assert view.is_raftkv
    disconnect(view, second)
    assert view.is_etcd, "recipes would count on sessions"
    first.ready = True
    view.on_connected(first, 0.0)
    view.on_header(first, ResponseHeader(member_id=2, raft_term=2, leader=1))
    assert view.is_raftkv


def test_the_leader_of_a_restored_cluster_is_adopted_although_its_term_is_lower():
    """A second restore of one backup begins with the same term as the first, but its revision leaps ahead."""
    view, nodes = make()
    view.on_session_message(nodes[0])
    view.on_header(nodes[0], ResponseHeader(member_id=1, raft_term=9, leader=1, revision=5000))
    # A higher revision alone does not make an earlier term current.
    view.on_header(nodes[1], ResponseHeader(member_id=2, raft_term=8, leader=2, revision=6000))
    assert view.leader() is nodes[0]
    view.on_header(nodes[1], ResponseHeader(member_id=2, raft_term=2, leader=2, revision=18 * 10**14))
    assert view.leader() is nodes[1]
    assert view.highest_revision == 18 * 10**14
