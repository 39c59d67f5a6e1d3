"""Leadership transfer: the claims of Ongaro 3.10.

The leader sends `TimeoutNow(term, last index)` only once the target has the whole log, and has answered a heartbeat
that was sent during the transfer. It aborts the transfer after an election timeout, and then appends an empty entry,
which makes a late `TimeoutNow` out of date. `lead_transferee` is the target, or 0.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. With the default
settings, `FAST`, a heartbeat is due on every tick, and the election timeout is 10 ticks. The first leader has term 1,
and its empty entry has index 1. The `data` of a node lists the commands that it has applied. Messages for which
`cluster.drop` returns true are lost, until `heal`. A node with `slow_apply` applies committed entries only when the
test calls `apply`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.errors import InvalidTransferee, NotLeader, TransferInProgress
from raftkv.raft.messages import Append, AppendReply, HeartbeatReply, TimeoutNow, Vote
from raftkv.raft.types import ConfChange, ConfChangeKind, Role
from tests.unit.raft.harness import FAST, Cluster, Envelope

IDLE = replace(FAST, quiet_heartbeats=True, thrifty_bytes_max=1024)
"""An idle leader asks for few replies to its heartbeats, and sends a small entry to only one follower at first."""


def hold(cluster: Cluster, is_held: Callable[[Envelope], bool]) -> list[Envelope]:
    """Keep the matching messages from being delivered, and collect them in the returned list."""
    held: list[Envelope] = []

    def drop(envelope: Envelope) -> bool:
        if is_held(envelope):
            held.append(envelope)
            return True
        return False

    cluster.drop = drop
    return held


def release(cluster: Cluster, held: list[Envelope]) -> None:
    """Deliver the held messages in order, as to a process that wakes and reads its sockets."""
    cluster.heal()
    for envelope in held:
        cluster.deliver(envelope)
        cluster.work()
    cluster.settle()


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
    """`TimeoutNow` arrives after the abort, and the target must ignore it (raft-rs #234)."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    held = hold(cluster, lambda envelope: isinstance(envelope.message, TimeoutNow))
    leader.raft.transfer_leadership(2)
    cluster.tick(FAST.election_ticks + 1)
    assert held
    for envelope in held:
        cluster[2].raft.step(1, envelope.message)
    cluster.tick(30)
    assert cluster.leader() is leader
    assert leader.raft.term == 1


def test_even_a_target_that_missed_the_abort_does_not_win() -> None:
    """The target lacks the entry of the abort, so it obeys the late `TimeoutNow`.

    The voters with that entry refuse it.
    """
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
    lost = hold(cluster, lambda envelope: isinstance(envelope.message, TimeoutNow))
    cluster.settle()
    assert lost
    cluster.heal()
    cluster.tick(2)
    assert cluster[2].role is Role.LEADER


def test_a_lost_heartbeat_only_delays_the_transfer() -> None:
    cluster = Cluster(3)
    cluster.elect(1).raft.transfer_leadership(2)
    cluster.work()
    cluster.wire.clear()
    cluster.tick(2)
    assert cluster[2].role is Role.LEADER


@pytest.mark.parametrize("config", [FAST, IDLE])
def test_a_target_that_hangs_throughout_a_transfer_deposes_no_leader_when_it_wakes(config: RaftConfig) -> None:
    """The target has never answered, so there is no `TimeoutNow` among the messages that it finds."""
    cluster = Cluster(3, config=config)
    leader = cluster.elect(1)
    cluster.tick(5)
    unread = hold(cluster, lambda envelope: envelope.to == 2)
    leader.raft.transfer_leadership(2)
    cluster.tick(config.election_ticks + 1, only=1)
    assert leader.raft.accepts_proposals()
    release(cluster, unread)
    assert cluster.leader() is leader
    assert leader.raft.term == 1


def test_a_target_that_answers_at_the_last_moment_has_a_whole_timeout_to_be_elected() -> None:
    """An abort right after `TimeoutNow` would depose the leader for a target that can no longer win."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    unread = hold(cluster, lambda envelope: envelope.to == 2)
    leader.raft.transfer_leadership(2)
    cluster.tick(FAST.election_ticks - 1, only=1)
    delayed = hold(cluster, lambda envelope: isinstance(envelope.message, TimeoutNow))
    cluster.deliver(unread[0])
    cluster.settle()
    assert delayed
    cluster.tick(FAST.election_ticks - 1)
    assert leader.raft.lead_transferee == 2
    release(cluster, delayed)
    assert cluster.leader() is cluster[2]


def test_a_target_that_answers_but_never_campaigns_does_not_prolong_the_transfer() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    lost = hold(cluster, lambda envelope: isinstance(envelope.message, TimeoutNow))
    leader.raft.transfer_leadership(2)
    cluster.settle()
    cluster.tick(FAST.election_ticks)
    assert len(lost) > 1
    assert leader.raft.accepts_proposals()


def test_replies_that_were_in_flight_when_the_transfer_began_do_not_count() -> None:
    """Old replies show that the target has the whole log, but not that it still runs, so no
    `TimeoutNow` is sent yet.
    """
    cluster = Cluster(3)
    leader = cluster.elect(1)
    in_flight = hold(cluster, lambda envelope: envelope.sender == 2)
    cluster.propose("a")
    cluster.tick(2)
    assert {type(envelope.message) for envelope in in_flight} == {AppendReply, HeartbeatReply}
    unread = hold(cluster, lambda envelope: envelope.to == 2)
    leader.raft.transfer_leadership(2)
    cluster.settle()
    for envelope in in_flight:
        cluster.deliver(envelope)
    cluster.tick(2, only=1)
    assert leader.raft.progress[2].match == leader.raft.log.last
    assert not any(isinstance(envelope.message, TimeoutNow) for envelope in unread)
    release(cluster, unread)
    assert cluster.leader() is cluster[2]


def test_an_answer_during_an_aborted_transfer_does_not_count_for_the_next() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    in_flight = hold(cluster, lambda envelope: envelope.sender == 2)
    leader.raft.transfer_leadership(2)
    cluster.tick(FAST.election_ticks + 1)
    unread = hold(cluster, lambda envelope: envelope.to == 2)
    leader.raft.transfer_leadership(2)
    cluster.settle()
    for envelope in in_flight:
        cluster.deliver(envelope)
    cluster.settle()
    assert leader.raft.progress[2].match == leader.raft.log.last
    assert not any(isinstance(envelope.message, TimeoutNow) for envelope in unread)


@pytest.mark.parametrize("target", [2, 3])
@pytest.mark.parametrize("has_written", [False, True])
def test_a_transfer_waits_for_no_tick_with_quiet_heartbeats_or_a_skipped_target(target: int, has_written: bool) -> None:
    cluster = Cluster(3, config=IDLE)
    leader = cluster.elect(1)
    cluster.tick(5)
    if has_written:
        cluster.propose("a")
        assert min(progress.match for progress in leader.raft.progress.values()) < leader.raft.log.last
    leader.raft.transfer_leadership(target)
    cluster.settle()
    assert cluster.leader() is cluster[target]


def test_the_hanging_successor_of_a_removed_leader_deposes_no_later_leader() -> None:
    """The removed leader sends `TimeoutNow` to node 5, which hangs until the others have elected somebody.

    Node 5 then campaigns, but in a term that the others have already reached.
    """
    cluster = Cluster(5)
    leader = cluster.elect(1)
    unread = hold(cluster, lambda envelope: envelope.to == 5 and leader.role is not Role.LEADER)
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 1),)))
    cluster.settle()
    assert any(isinstance(envelope.message, TimeoutNow) for envelope in unread)
    for _ in range(4 * FAST.election_ticks):
        for node in (2, 3, 4):
            cluster.tick(only=node)
    successor = cluster.leader()
    assert successor is not None
    term = successor.raft.term
    release(cluster, unread)
    assert "campaign" in [event.kind for event in cluster[5].events]
    assert cluster.leader() is successor
    assert successor.raft.term == term


def test_a_timeout_now_from_another_node_is_ignored() -> None:
    """A follower ignores `TimeoutNow` from a node that does not lead, and one that names another last index."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[2].raft.step(3, TimeoutNow(1, 1))
    cluster[2].raft.step(1, TimeoutNow(1, 99))
    assert cluster[2].role is Role.FOLLOWER


def test_a_target_that_cannot_lead_is_refused() -> None:
    cluster = Cluster(3, learners=[3])
    leader = cluster.elect(1)
    # These are a learner, an unknown node, and no node at all.
    for target in (3, 9, 0):
        with pytest.raises(InvalidTransferee):
            leader.raft.transfer_leadership(target)
    with pytest.raises(NotLeader):
        cluster[2].raft.transfer_leadership(1)
    # A transfer to the leader itself does nothing.
    leader.raft.transfer_leadership(1)
    assert leader.raft.accepts_proposals()


def test_vote_requests_say_that_the_leader_has_asked_for_the_election() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    seen: list[Envelope] = []
    cluster.delivered = lambda envelope, ok: seen.append(envelope)
    cluster[1].raft.transfer_leadership(2)
    cluster.settle()
    votes = [envelope.message for envelope in seen if isinstance(envelope.message, Vote)]
    assert votes == [Vote(term=2, last_index=1, last_term=1, transfer=True)] * 2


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
    """The target postpones its campaign until it has applied a conf change, and drops it if the transfer has ended."""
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
