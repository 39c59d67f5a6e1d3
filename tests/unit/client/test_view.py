"""The router's choices, with stubs instead of endpoints."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client.connections.breaker import Breaker, BreakerConfig
from raftkv.client.connections.health import Health, decode_response, encode_request
from raftkv.client.connections.routing import EndpointRouter, RoutingPurpose


@dataclass(eq=False)
class Stub:
    """The part of an `Endpoint` that the router uses."""

    member_id: int
    ready: bool = True
    suspect: bool = False
    is_in_other_cluster: bool = False
    is_learner: bool = False
    is_leaderless: bool = False
    alive_generation: int = -1
    health: Health = Health.SERVING
    breaker: Breaker = field(default_factory=lambda: Breaker(BreakerConfig(), lambda: 0.0, lambda state: None))

    def is_ready(self) -> bool:
        return self.ready


def make(routing="auto", size=3):
    stubs = [Stub(number + 1) for number in range(size)]
    router = EndpointRouter(stubs, routing, random.Random(5))
    router.record_leader(2, 1)
    hear_all(router, stubs)
    return router, stubs


def hear_all(router, stubs):
    for stub in stubs:
        router.mark_alive(stub)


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
    router, stubs = make(routing)
    assert (router.pick(purpose) is stubs[0]) is is_leader


def test_a_choice_is_sticky_until_its_reason_is_gone():
    router, stubs = make()
    first = router.pick(RoutingPurpose.WRITE)
    assert all(router.pick(RoutingPurpose.WRITE) is first for _ in range(20))
    router.record_leader(3, first.member_id)
    hear_all(router, stubs)
    second = router.pick(RoutingPurpose.WRITE)
    assert second is not first
    second.suspect = True
    third = router.pick(RoutingPurpose.WRITE)
    assert third not in (first, second)
    third.ready = False
    assert router.pick(RoutingPurpose.WRITE) is first  # the leader, rather than a silent node
    assert {first, second, third} == set(stubs)


def test_after_an_election_the_new_leader_takes_writes_until_another_node_is_proven():
    """Otherwise the previous leader might get the writes, although it is frozen with its connections open."""
    router, (frozen, writer, other) = make()
    router.record_leader(3, writer.member_id)
    router.mark_alive(writer)
    assert router.pick(RoutingPurpose.WRITE) is writer
    router.mark_alive(other)
    assert router.pick(RoutingPurpose.WRITE) is other
    router.start_new_generation()  # a connection broke, so earlier answers of `other` prove nothing
    assert router.pick(RoutingPurpose.WRITE) is writer
    router.mark_alive(frozen)
    assert router.pick(RoutingPurpose.WRITE) is frozen  # it answers again
    assert router.pick(RoutingPurpose.READ) is writer  # reads go to the leader in any case


@pytest.mark.parametrize("purpose", list(RoutingPurpose))
def test_while_nodes_report_no_leader_an_old_report_of_another_counts_for_nothing(purpose):
    router, (frozen, follower, other) = make()
    follower.health = other.health = Health.NOT_SERVING
    router.start_new_generation()
    router.mark_alive(follower)
    assert router.pick(purpose) is follower
    assert not router.has_other_proven_node(follower)
    router.mark_alive(frozen)  # it was not frozen; the other two are cut off
    assert router.pick(purpose) is frozen
    assert router.has_other_proven_node(follower)
    assert not router.has_other_proven_node(frozen)


def test_clients_spread_over_the_followers():
    chosen = set()
    for seed in range(30):
        stubs = [Stub(number) for number in (1, 2, 3)]
        router = EndpointRouter(stubs, "auto", random.Random(seed))
        router.record_leader(2, 1)
        hear_all(router, stubs)
        chosen.add(router.pick(RoutingPurpose.WRITE).member_id)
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
    router, stubs = make()
    for follower in stubs[1:]:
        spoil(follower)
    assert router.pick(RoutingPurpose.WRITE) is stubs[0]
    router, stubs = make()
    for stub in stubs:
        spoil(stub)
    assert router.pick(RoutingPurpose.WRITE) is not None


def test_without_a_connected_node_none_is_picked():
    router, stubs = make()
    for stub in stubs:
        stub.ready = False
    assert router.pick(RoutingPurpose.READ) is None
    assert not router.any_ready_except(())
    stubs[2].ready = True
    stubs[2].is_in_other_cluster = True
    assert router.pick(RoutingPurpose.READ) is None


def test_a_node_that_failed_this_request_is_tried_last():
    router, stubs = make()
    assert router.pick(RoutingPurpose.READ, {stubs[0]}) in stubs[1:]
    assert router.pick(RoutingPurpose.READ, set(stubs)) is stubs[0]
    assert router.any_ready_except({stubs[0]})
    assert not router.any_ready_except(set(stubs))


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 3))))
def test_knowledge_of_the_leader_never_goes_back(answers):
    router = EndpointRouter([], "auto", random.Random(0))
    known = {}
    for term, leader in answers:
        before = (router.term, router.leader_id)
        router.record_leader(term, leader)
        assert router.term >= before[0]
        if router.term == before[0] and before[1]:
            # Within a term there is one leader; only a lying server could name a second one.
            assert router.leader_id != 0
        known[router.term] = router.leader_id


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
    router, (leader, follower, other) = make()
    router.set_etcd(True)
    assert router.pick(RoutingPurpose.WRITE) is leader
    leader.suspect = True
    router.start_new_generation()
    assert router.is_awaiting_etcd_leader
    router.record_leader(2, leader.member_id)  # from a follower that has not noticed yet
    router.mark_alive(follower)
    assert router.is_awaiting_etcd_leader
    router.record_leader(3, 0)
    assert router.is_awaiting_etcd_leader
    router.record_leader(3, other.member_id)
    assert not router.is_awaiting_etcd_leader
    assert router.pick(RoutingPurpose.WRITE) is other


def test_writes_are_not_held_back_for_a_leader_that_is_back_or_only_out_of_reach():
    router, (leader, *others) = make()
    router.set_etcd(True)
    leader.ready = False
    router.start_new_generation()
    leader.ready = True
    router.mark_alive(leader)
    assert not router.is_awaiting_etcd_leader
    leader.ready = False
    router.start_new_generation()
    router.release_held_writes()
    router.start_new_generation()
    assert not router.is_awaiting_etcd_leader
    hear_all(router, others)
    assert router.pick(RoutingPurpose.WRITE) in others
    router.record_leader(3, 0)  # an election whose winner is not known yet
    assert router.must_hold_writes()
    router.record_leader(3, 9)  # the leader is not among the endpoints
    assert not router.must_hold_writes()
    others[0].member_id, others[0].ready = 0, False
    assert router.must_hold_writes()  # the endpoint with an unknown member id may be the leader


@pytest.mark.parametrize("routing", ["auto", "leader", "any"])
def test_writes_are_held_back_only_for_etcd_and_only_with_automatic_routing(routing):
    router, (leader, *_) = make(routing)
    if routing != "auto":
        router.set_etcd(True)
    else:
        router.set_etcd(True)
        router.set_etcd(False)  # a later answer showed that it is raftkv
    leader.ready = False
    router.start_new_generation()
    assert not router.is_awaiting_etcd_leader
    assert router.pick(RoutingPurpose.WRITE) is not leader
