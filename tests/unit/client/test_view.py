"""The choices of `ClusterView`, after the events that a test gives it."""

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


class Stub(Node):
    def __init__(self, member_id):
        super().__init__(f"node {member_id}", Breaker(BreakerConfig(), lambda: 0.0, lambda state: None))
        self.member_id, self.ready = member_id, True

    def is_ready(self):
        return self.ready


def make(routing="auto", size=3, seed=5):
    stubs = [Stub(number + 1) for number in range(size)]
    view = ClusterView(routing, random.Random(seed), Mock())
    view.set_nodes(stubs)
    view.on_leader(2, 1)
    hear_all(view, stubs)
    return view, stubs


def hear_all(view, stubs):
    for stub in stubs:
        view.on_probe_answered(stub, 0.0)


def disconnect(view, stub):
    stub.ready = False
    view.on_disconnected(stub)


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
    view, stubs = make(routing)
    assert (view.pick(purpose) is stubs[0]) is is_leader


def test_a_choice_is_sticky_until_its_reason_is_gone():
    view, stubs = make()
    first = view.pick(RoutingPurpose.WRITE)
    assert all(view.pick(RoutingPurpose.WRITE) is first for _ in range(20))
    view.on_leader(3, first.member_id)
    hear_all(view, stubs)
    second = view.pick(RoutingPurpose.WRITE)
    assert second is not first
    view.on_probe_unanswered(second, 0)
    hear_all(view, [each for each in stubs if each is not second])
    third = view.pick(RoutingPurpose.WRITE)
    assert third not in (first, second)
    third.ready = False
    assert view.pick(RoutingPurpose.WRITE) is first  # the leader, rather than a silent node
    assert {first, second, third} == set(stubs)


def test_after_an_election_the_new_leader_takes_writes_until_another_node_is_proven():
    """Otherwise the previous leader might get the writes, although it is frozen with its connections open."""
    view, (frozen, writer, other) = make()
    view.on_leader(3, writer.member_id)
    hear_all(view, [writer])
    assert view.pick(RoutingPurpose.WRITE) is writer
    hear_all(view, [other])
    assert view.pick(RoutingPurpose.WRITE) is other
    view.on_disconnected(Stub(9))  # a connection broke, so earlier answers of `other` prove nothing
    assert view.pick(RoutingPurpose.WRITE) is writer
    hear_all(view, [frozen])
    assert view.pick(RoutingPurpose.WRITE) is frozen  # it answers again
    assert view.pick(RoutingPurpose.READ) is writer  # reads go to the leader in any case


@pytest.mark.parametrize("purpose", list(RoutingPurpose))
def test_while_nodes_report_no_leader_an_old_report_of_another_counts_for_nothing(purpose):
    view, (frozen, follower, other) = make()
    follower.health = other.health = Health.NOT_SERVING
    view.on_disconnected(Stub(9))
    hear_all(view, [follower])
    assert view.pick(purpose) is follower
    assert not view.has_better_node(follower)
    hear_all(view, [frozen])  # it was not frozen; the other two are cut off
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
        lambda stub: setattr(stub, "suspect", True),
        lambda stub: setattr(stub, "health", Health.NOT_SERVING),
        lambda stub: setattr(stub, "is_learner", True),
        lambda stub: [stub.breaker.failed(0) for _ in range(5)],
    ],
)
def test_a_doubtful_node_is_used_only_if_there_is_no_other(spoil):
    view, stubs = make()
    for follower in stubs[1:]:
        spoil(follower)
    assert view.pick(RoutingPurpose.WRITE) is stubs[0]
    view, stubs = make()
    for stub in stubs:
        spoil(stub)
    assert view.pick(RoutingPurpose.WRITE) is not None


def test_without_a_connected_node_none_is_picked():
    view, stubs = make()
    for stub in stubs:
        stub.ready = False
    assert view.pick(RoutingPurpose.READ) is None
    assert not view.any_ready(())
    stubs[2].ready = True
    stubs[2].is_in_other_cluster = True
    assert view.pick(RoutingPurpose.READ) is None


def test_a_node_that_failed_this_request_is_tried_last():
    view, stubs = make()
    assert view.pick(RoutingPurpose.READ, {stubs[0]}) in stubs[1:]
    assert view.pick(RoutingPurpose.READ, set(stubs)) is stubs[0]
    assert view.any_ready({stubs[0]})
    assert not view.any_ready(set(stubs))


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3))))
def test_knowledge_of_the_leader_never_goes_back(answers):
    view = ClusterView("auto", random.Random(0), Mock())
    known = {}
    for term, leader in answers:
        before = (view.term, view.leader_id)
        view.on_leader(term, leader)
        assert view.term >= before[0]
        if view.term == before[0] and before[1]:
            # Within a term there is one leader; only a lying server could name a second one.
            assert view.leader_id != 0
        known[view.term] = view.leader_id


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
    view, (leader, follower, other) = make()
    view.on_no_sessions(leader)
    assert view.pick(RoutingPurpose.WRITE) is leader
    view.on_no_response(leader, 0, timed_out=True)
    assert view.must_hold_writes()
    view.on_leader(2, leader.member_id)  # from a follower that has not noticed yet
    hear_all(view, [follower])
    assert view.must_hold_writes()
    view.on_leader(3, 0)
    assert view.must_hold_writes()
    view.on_leader(3, other.member_id)
    assert not view.must_hold_writes()
    assert view.pick(RoutingPurpose.WRITE) is other


def test_writes_are_not_held_back_for_a_leader_that_is_back_or_only_out_of_reach():
    view, (leader, *others) = make()
    view.on_no_sessions(leader)
    disconnect(view, leader)
    leader.ready = True
    hear_all(view, [leader])
    assert not view.must_hold_writes()
    disconnect(view, leader)
    view.release_writes()
    view.on_disconnected(Stub(9))
    assert not view.must_hold_writes()
    hear_all(view, others)
    assert view.pick(RoutingPurpose.WRITE) in others
    view.on_leader(3, 0)  # an election whose winner is not known yet
    assert view.must_hold_writes()
    view.on_leader(3, 9)  # the leader is not among the endpoints
    assert not view.must_hold_writes()
    others[0].member_id, others[0].ready = 0, False
    assert view.must_hold_writes()  # the endpoint with an unknown member id may be the leader


@pytest.mark.parametrize("routing", ["auto", "leader", "any"])
def test_writes_are_held_back_only_for_etcd_and_only_with_automatic_routing(routing):
    view, (leader, *_) = make(routing)
    if routing != "auto":
        view.on_no_sessions(leader)
    else:
        view.on_no_sessions(leader)
        view.on_session_message(leader)  # a later answer showed that it is raftkv
    disconnect(view, leader)
    assert not view.must_hold_writes()
    assert view.pick(RoutingPurpose.WRITE) is not leader


def test_a_leader_that_was_only_out_of_reach_is_waited_for_when_it_fails_again():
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
    view, (proxy,) = make(size=1)
    header = ResponseHeader(member_id=1, raft_term=2, leader=1)
    view.on_health(proxy, Health.SERVICE_UNKNOWN)
    view.on_header(proxy, header)
    assert (view.is_raftkv, view.is_etcd) == (False, False)
    view.on_no_sessions(proxy)
    view.on_header(proxy, header)
    assert view.is_etcd
    view.on_connected(proxy, 0.0)  # another server has taken the address
    view.on_header(proxy, header)
    assert view.is_raftkv


def test_a_proxy_among_the_nodes_of_raftkv_is_used_last():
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
