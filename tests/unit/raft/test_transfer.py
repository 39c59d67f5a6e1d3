"""Leadership transfer: the claims of Ongaro 3.10."""

from __future__ import annotations

import pytest

from raftkv.raft.errors import InvalidTransferee, NotLeader, TransferInProgress
from raftkv.raft.messages import Append, AppendReply, TimeoutNow, Vote
from raftkv.raft.types import ConfChange, ConfChangeKind, Role
from tests.unit.raft.harness import FAST, Cluster, Envelope


def test_leadership_goes_to_the_target_at_once() -> None:
    """Ongaro 3.10: no election timeout passes, and voters that hear the leader grant their votes all the same."""
    cluster = Cluster(5)
    cluster.elect(1).raft.transfer_leadership(4)
    cluster.settle()
    assert cluster[4].role is Role.LEADER
    assert cluster[1].role is Role.FOLLOWER
    assert cluster[4].raft.term == 2


def test_a_target_that_is_behind_gets_the_log_first() -> None:
    """Ongaro 3.10, step 2."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster.drop = lambda envelope: envelope.to == 2
    cluster.propose("a")
    cluster.heal()
    leader.raft.transfer_leadership(2)
    cluster.tick(3)
    assert cluster[2].role is Role.LEADER
    assert cluster[2].log()[1].data == b"a"


def test_the_leader_refuses_proposals_during_a_transfer_and_goes_on_if_it_fails() -> None:
    """Ongaro 3.10, step 1, and the abort after an election timeout."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[2].crash()
    leader.raft.transfer_leadership(2)
    assert not leader.raft.accepts_proposals()
    with pytest.raises(TransferInProgress) as refused:
        leader.raft.propose([b"x"])
    assert refused.value.target == 2
    cluster.tick(FAST.election_ticks)
    assert leader.raft.status().lead_transferee == 0
    cluster.propose("y")
    assert leader.data == [b"y"]
    assert "transfer_aborted" in [event.kind for event in leader.events]


def test_a_late_timeout_now_of_an_aborted_transfer_deposes_no_leader() -> None:
    """raft-rs #234: it arrived after the abort and won an election."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    held: list[Envelope] = []

    def drop(envelope: Envelope) -> bool:
        if isinstance(envelope.message, TimeoutNow):
            held.append(envelope)
            return True
        return False

    cluster.drop = drop
    leader.raft.transfer_leadership(2)
    cluster.tick(FAST.election_ticks + 1)
    assert held
    for envelope in held:
        cluster[2].raft.step(1, envelope.message)
    cluster.tick(30)
    assert cluster.leader() is leader
    assert leader.raft.term == 1


def test_even_a_target_that_missed_the_abort_does_not_win() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    held: list[Envelope] = []

    def drop(envelope: Envelope) -> bool:
        if isinstance(envelope.message, TimeoutNow):
            held.append(envelope)
        return isinstance(envelope.message, (TimeoutNow, Append)) and envelope.to == 2

    cluster.drop = drop
    leader.raft.transfer_leadership(2)
    cluster.tick(FAST.election_ticks + 1)
    cluster[2].raft.step(1, held[0].message)
    cluster.settle()
    assert cluster[2].role is not Role.LEADER


def test_a_lost_timeout_now_is_repeated() -> None:
    cluster = Cluster(3)
    cluster.elect(1).raft.transfer_leadership(2)
    cluster.work()
    cluster.wire.clear()
    cluster.tick(2)
    assert cluster[2].role is Role.LEADER


def test_a_timeout_now_from_another_node_is_ignored() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[2].raft.step(3, TimeoutNow(1, 1))
    cluster[2].raft.step(1, TimeoutNow(1, 99))
    assert cluster[2].role is Role.FOLLOWER


def test_a_target_that_cannot_lead_is_refused() -> None:
    cluster = Cluster(3, learners=[3])
    leader = cluster.elect(1)
    for target in (3, 9, 0):
        with pytest.raises(InvalidTransferee):
            leader.raft.transfer_leadership(target)
    with pytest.raises(NotLeader):
        cluster[2].raft.transfer_leadership(1)
    leader.raft.transfer_leadership(1)  # it leads already
    assert leader.raft.accepts_proposals()


def test_vote_requests_say_that_the_leader_has_asked_for_the_election() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    seen: list[Envelope] = []
    cluster.delivered = lambda envelope, ok: seen.append(envelope)
    cluster[1].raft.transfer_leadership(2)
    cluster.settle()
    votes = [envelope.message for envelope in seen if isinstance(envelope.message, Vote)]
    assert votes == [Vote(2, 1, 1, True)] * 2


def test_another_target_replaces_the_first() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[2].crash()
    leader.raft.transfer_leadership(2)
    leader.raft.transfer_leadership(3)
    cluster.tick(3)
    assert cluster[3].role is Role.LEADER


def test_a_leader_that_steps_down_under_load_has_a_successor_at_once() -> None:
    """The successor gets entries that it has not acknowledged when the leader sends `TimeoutNow`."""
    cluster = Cluster(3)
    leader = cluster.elect(1)

    def propose_more(envelope: Envelope, ok: bool) -> None:
        if isinstance(envelope.message, AppendReply) and leader.role is Role.LEADER:
            leader.raft.propose([b"x"])

    cluster.delivered = propose_more
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 1),)))
    cluster.settle()
    assert leader.role is Role.FOLLOWER
    assert {cluster[node].role for node in (2, 3)} == {Role.LEADER, Role.FOLLOWER}


def test_a_target_that_is_slow_to_apply_deposes_no_leader_after_the_abort() -> None:
    """It campaigns only after it has applied a conf change. By then, the leader may have given up the transfer."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[2].slow_apply = True
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.ADD_LEARNER, 4),)))
    cluster.tick(2)
    leader.raft.transfer_leadership(2)
    cluster.tick(FAST.election_ticks + 1)
    assert leader.raft.accepts_proposals()
    cluster[2].apply()
    cluster.settle()
    assert cluster.leader() is leader
    assert leader.raft.term == 1


def test_a_target_that_is_slow_to_apply_leads_once_it_has_applied() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[2].slow_apply = True
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.ADD_LEARNER, 4),)))
    cluster.tick(2)
    leader.raft.transfer_leadership(2)
    cluster.settle()
    assert cluster[2].role is Role.FOLLOWER
    cluster[2].apply()
    cluster.settle()
    assert cluster.leader() is cluster[2]


@pytest.mark.parametrize(("removed", "target_afterwards"), [(2, 0), (3, 2)])
def test_a_change_of_members_aborts_a_transfer_only_if_it_removes_the_target(removed, target_afterwards) -> None:
    cluster = Cluster(5)
    leader = cluster.elect(1)
    cluster.drop = lambda envelope: isinstance(envelope.message, TimeoutNow)
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, removed),)))
    leader.raft.transfer_leadership(2)
    cluster.settle()
    assert removed not in leader.raft.conf.voters
    assert leader.raft.lead_transferee == target_afterwards


def test_a_node_that_has_handed_over_reports_no_transfer() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.elect(2)
    assert cluster[1].raft.status().lead_transferee == 0
