"""Failover by evidence: a voter that knows that the leader's process is gone does not wait for its election timeout.

The server reports such evidence, a refused connection for example, by `raft.leader_unreachable(leader)`. The voters
then campaign one after another, in an order that rotates with the term. A node's `candidacy.campaign_delay` is the
number of ticks until its turn, or -1 if no campaign is scheduled. A voter that lets another candidate go first raises
that delay to at least `pre_vote_resend_ticks` (3).

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. Most tests use
`RaftConfig()`, with a heartbeat every 5 ticks and an election timeout of 40. `raft.step(sender, message)` injects a
message, and `raft.ready()` takes what the node wants to write, send and apply. `Vote` and `PreVote` take (term, last
index, last term). The settings `FAST` have a heartbeat on every tick and an election timeout of 10.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Heartbeat, PreVote, Vote
from raftkv.raft.types import Entry, EntryKind, Role
from tests.unit.raft.harness import FAST, Cluster


def failover(cluster: Cluster, notice: dict[int, int]) -> int:
    """Crash the leader, and return the number of ticks until there is a new one.

    `notice` says after how many ticks each node gets the evidence. The default is at once.
    """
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


def test_voters_that_notice_later_hardly_delay_the_failover() -> None:
    """Node n notices after n ticks, and until then ignores candidates because it trusts the leader.

    The failover still takes only a fifth of the election timeout.
    """
    for seed in range(30):
        cluster = Cluster(3, config=RaftConfig(), seed=seed)
        assert failover(cluster, {node: node for node in (1, 2, 3)}) <= 8


def test_voters_that_have_not_answered_are_asked_again() -> None:
    """The first pre-vote requests of both survivors are lost. They repeat them long before their election timeouts."""
    config = RaftConfig(campaign_jitter_ticks=0)
    cluster = Cluster(3, config=config)
    cluster.elect(1)
    cluster[1].crash()
    cluster.isolate(2)
    for voter in (2, 3):
        cluster[voter].raft.leader_unreachable(1)
    # One survivor campaigns at once, and the other a tick later.
    cluster.tick()
    assert [cluster[voter].role for voter in (2, 3)] == [Role.PRE_CANDIDATE] * 2
    cluster.heal()
    cluster.tick(config.pre_vote_resend_ticks)
    assert cluster.leader() is not None


def test_a_refused_pre_vote_is_answered_when_the_leader_is_found_dead() -> None:
    cluster = Cluster(3, config=RaftConfig())
    cluster.elect(1)
    voter = cluster[2].raft
    voter.step(3, PreVote(2, 1, 1))
    assert not voter.ready().messages
    voter.leader_unreachable(1)
    assert (3, "PreVoteReply") in [(to, type(message).__name__) for to, message in voter.ready().messages]


def test_a_late_answer_to_a_pre_vote_goes_by_the_store_of_its_sender() -> None:
    """A voter that grants a stored pre-vote request delays its own campaign, if the candidate's
    data directory is registered.

    The voter must look at the directory (store) that sent the request, and not at that of the latest message.
    """
    config = RaftConfig(campaign_jitter_ticks=0)
    # With `founding`, the cluster goes through its bootstrap, which registers each voter's directory in
    # `conf.directories`.
    cluster = Cluster(3, config=config, founding=True)
    cluster.wait_leader()
    cluster.tick(20)
    leader = cluster.elect(1)
    cluster.tick(20)
    term = leader.raft.term
    last = leader.raft.log
    for voter, candidate in ((2, 3), (3, 2)):
        raft = cluster[voter].raft
        assert raft.conf.directories
        raft.step(candidate, PreVote(term + 1, last.last, last.last_term), cluster[candidate].directory)
        # The latest message comes from the leader's directory, which is not the candidate's.
        raft.step(1, Heartbeat(term, 0, 0), leader.directory)
        raft.leader_unreachable(1)
    delays = [cluster[voter].raft.candidacy.campaign_delay for voter in (2, 3)]
    assert min(delays) >= config.pre_vote_resend_ticks


def test_a_voter_that_hears_the_leader_reports_doubts_of_others_but_not_all_the_time() -> None:
    """Ten pre-vote requests within one tick cause one event, upon which the server checks whether
    the leader is alive.
    """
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
    assert leader.raft.term == 1
    assert cluster[3].raft.leader == 1
    assert cluster[3].role == Role.FOLLOWER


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
    """A voter that waits for its turn refuses a candidate with a shorter log, and then delays its own campaign.

    The others may still elect that candidate. A campaign at that moment would depose the winner by a later term,
    without getting this voter elected.
    """
    config = RaftConfig(campaign_jitter_ticks=0, campaign_stagger_ticks=2)
    waiting = 0
    for term in range(1, 6):
        cluster = Cluster(5, config=config)
        for node in cluster:
            node.raft.become_follower(term, 5, "test")
            node.raft.leader_unreachable(5)
        for node in cluster:
            delay = node.raft.candidacy.campaign_delay
            # Node 5 is the dead leader, and the first voter in the order has already begun its campaign.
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
    """Node 1 lacks an entry. Without pre-votes each of its quick retries raises the term, but node 2 must still win."""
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
    """A node that campaigns before its turn does not campaign a second time when the turn comes."""
    cluster = Cluster(3, config=replace(FAST, pre_vote=pre_vote, campaign_jitter_ticks=0))
    cluster.elect(1)
    # All links are cut, so no campaign gets an answer.
    cluster.cut()
    node = cluster[follower]
    node.raft.leader_unreachable(1)
    # One of the two followers is first in the order, and has campaigned by itself. The other waits for its turn.
    if node.role is Role.FOLLOWER:
        node.raft.campaign()
    cluster.tick(2, only=follower)
    assert sum(event.kind in ("pre_campaign", "campaign") for event in node.events) == 1
