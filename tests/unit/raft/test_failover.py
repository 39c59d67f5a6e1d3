"""Failover by evidence: the leader's process is known to be gone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Heartbeat, PreVote, Vote
from raftkv.raft.types import Entry, EntryKind, Role
from tests.unit.raft.harness import FAST, Cluster


def failover(cluster: Cluster, notice: dict[int, int]) -> int:
    """Stop the leader. Each other node notices after its number of ticks. Returns the ticks until there is a new
    leader."""
    dead = cluster.wait_leader()
    cluster.tick(7)
    dead.crash()
    for now in range(100):
        for node in cluster:
            if node is not dead and notice.get(node.id, 0) == now:
                node.raft.leader_unreachable(dead.id)
        if cluster.leader():
            return now
        cluster.tick()
    raise AssertionError("no new leader")


@pytest.mark.parametrize("size", [3, 5])
def test_evidence_spares_the_election_timeout(size: int) -> None:
    for seed in range(30):
        assert failover(Cluster(size, config=RaftConfig(), seed=seed), {}) <= 1


def test_voters_that_notice_later_are_asked_again() -> None:
    """The first node to notice is refused by those that still trust the leader. It repeats its request until they
    notice."""
    for seed in range(30):
        cluster = Cluster(3, config=RaftConfig(), seed=seed)
        assert failover(cluster, {node: node for node in (1, 2, 3)}) <= 8


def test_a_refused_pre_vote_is_answered_when_the_leader_is_found_dead() -> None:
    cluster = Cluster(3, config=RaftConfig())
    cluster.elect(1)
    voter = cluster[2].raft
    voter.step(3, PreVote(2, 1, 1))
    assert not voter.ready().messages
    voter.leader_unreachable(1)
    assert (3, "PreVoteReply") in [(to, type(message).__name__) for to, message in voter.ready().messages]


def test_a_late_answer_to_a_pre_vote_goes_by_the_store_of_its_sender() -> None:
    """The candidate's store is on record, so this voter lets that election end before its own campaign."""
    config = RaftConfig(campaign_jitter_ticks=0)
    cluster = Cluster(3, config=config, founding=True)
    cluster.wait_leader()
    cluster.tick(20)
    leader = cluster.elect(1)
    cluster.tick(20)
    term, last = leader.raft.term, leader.raft.log
    for voter, candidate in ((2, 3), (3, 2)):
        raft = cluster[voter].raft
        assert raft.conf.stores
        raft.step(candidate, PreVote(term + 1, last.last, last.last_term), cluster[candidate].store)
        raft.step(1, Heartbeat(term, 0, 0), leader.store)  # the last message comes from another store
        raft.leader_unreachable(1)
    delays = [cluster[voter].raft.candidacy.campaign_delay for voter in (2, 3)]
    assert min(delays) >= config.pre_vote_resend_ticks


def test_a_voter_that_hears_the_leader_reports_doubts_of_others_but_not_all_the_time() -> None:
    cluster = Cluster(3, config=RaftConfig())
    cluster.elect(1)
    voter = cluster[2].raft
    kinds: list[str] = []
    for _ in range(10):
        voter.step(3, PreVote(2, 1, 1))
        kinds.extend(event.kind for event in voter.ready().events)
    assert kinds == ["leader_doubted"]


def test_a_living_leader_stays_although_one_follower_calls_it_dead() -> None:
    """Wrong evidence does no harm: the others still trust the leader, and its next heartbeat convinces the node."""
    cluster = Cluster(5, config=RaftConfig())
    leader = cluster.elect(1)
    cluster[3].raft.leader_unreachable(1)
    cluster.tick(50)
    assert cluster.leader() is leader
    assert (leader.raft.term, cluster[3].raft.leader, cluster[3].role) == (1, 1, Role.FOLLOWER)


def test_evidence_about_another_node_is_ignored() -> None:
    cluster = Cluster(3, config=RaftConfig())
    leader = cluster.elect(1)
    cluster[2].raft.leader_unreachable(3)
    cluster[2].raft.leader_unreachable(0)
    leader.raft.leader_unreachable(1)
    cluster.settle()
    assert {node.raft.leader for node in cluster} == {1}


def test_the_first_in_turn_changes_with_the_term() -> None:
    """The rank rotates, so the cluster does not always wait for the same node."""
    first = set()
    for term in range(1, 6):
        cluster = Cluster(5, config=RaftConfig(campaign_jitter_ticks=0))
        for node in cluster:
            node.raft.become_follower(term, 5, "test")
            node.raft.leader_unreachable(5)
        first |= {node.id for node in cluster if node.role is Role.PRE_CANDIDATE}
    assert first == {1, 2, 3, 4}


def test_a_voter_that_refuses_a_vote_lets_that_election_end_before_its_own() -> None:
    """It campaigned just when the other had won, and deposed it by a later term. The followers of the other refused to
    vote, and the cluster had no leader for half a second."""
    config = RaftConfig(campaign_jitter_ticks=0, campaign_stagger_ticks=2)
    waiting = 0
    for term in range(1, 6):
        cluster = Cluster(5, config=config)
        for node in cluster:
            node.raft.become_follower(term, 5, "test")
            node.raft.leader_unreachable(5)
        for node in cluster:
            delay = node.raft.candidacy.campaign_delay
            if node.id == 5 or delay < 0:
                continue
            waiting += 1
            shorter = Vote(term + 1, 0, 0)
            node.raft.log.append([Entry(1, term, EntryKind.NORMAL, b"more than the candidate has")])
            node.raft.step(node.id % 4 + 1, shorter)
            assert node.raft.vote == 0
            assert node.raft.candidacy.campaign_delay >= config.pre_vote_resend_ticks
    assert waiting > 0


@pytest.mark.parametrize("seed", range(5))
def test_a_candidate_that_cannot_win_does_not_keep_the_other_from_campaigning(seed: int) -> None:
    """Without pre-votes, each of its quick retries raises the term. The simulator found this with seed 8420332."""
    cluster = Cluster(2, config=replace(FAST, pre_vote=False), seed=seed)
    cluster.elect(2)
    cluster.isolate(1)
    cluster.propose("only on 2", 2)
    cluster[2].crash()
    cluster[1].raft.leader_unreachable(2)
    cluster[2].restart()
    cluster.heal()
    assert cluster.wait_leader(ticks=10 * FAST.election_ticks).id == 2


@pytest.mark.parametrize("pre_vote", [True, False])
@pytest.mark.parametrize("follower", [2, 3])
def test_a_campaign_takes_the_place_of_the_one_that_was_scheduled(follower: int, pre_vote: bool) -> None:
    cluster = Cluster(3, config=replace(FAST, pre_vote=pre_vote, campaign_jitter_ticks=0))
    cluster.elect(1)
    cluster.cut()
    node = cluster[follower]
    node.raft.leader_unreachable(1)
    if node.role is Role.FOLLOWER:  # it waits for its turn
        node.raft.campaign()
    cluster.tick(2, only=follower)
    assert sum(event.kind in ("pre_campaign", "campaign") for event in node.events) == 1
