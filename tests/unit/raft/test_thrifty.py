"""Thrifty replication: a single small entry, or a round for reads, goes first to just enough followers for a majority.

Those are the leader's *preferred* followers. The *skipped* ones get the missing entries in one message, after a tick
without new entries or with the next heartbeat. `heartbeat_targets()` returns the followers to which a round for reads
goes, or None for all of them.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. `tick(only=1)` ticks
only node 1. Here, entries of up to 1,000 bytes count as small. A node's `state` lists its applied entries, and `data`
their commands. `wants_commit_notice` means that a client of that follower, such as a watch, waits for commits.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft import transfer
from raftkv.raft.messages import Append, Heartbeat
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import ConfChange, ConfChangeKind, NodeId
from tests.unit.raft.harness import FAST, Cluster, Envelope, SteppedRaft

THRIFTY = replace(FAST, heartbeat_ticks=5, election_ticks=20, thrifty_bytes_max=1000)


def thrifty(size: int = 5) -> tuple[Cluster, SteppedRaft]:
    """Return a cluster and its leader, node 1, which has chosen its preferred followers."""
    cluster = Cluster(size, config=THRIFTY)
    leader = cluster.elect(1)
    cluster.propose("first")
    cluster.tick()
    assert len(leader.raft.thrifty._preferred) == size // 2
    return cluster, leader


def appends(cluster: Cluster, kind: type[Append | Heartbeat] = Append) -> list[NodeId]:
    """Return a list that collects, from now on, the receiver of each append with entries, or of each heartbeat."""
    receivers: list[NodeId] = []

    def delivered(envelope: Envelope, ok: bool) -> None:
        message = envelope.message
        if isinstance(message, kind) and (not isinstance(message, Append) or message.entries):
            receivers.append(envelope.to)

    cluster.delivered = delivered
    return receivers


def others(leader: SteppedRaft) -> set[NodeId]:
    """Return the followers that the leader skips."""
    return set(leader.raft.progress) - set(leader.raft.thrifty._preferred)


def test_a_single_entry_goes_to_a_majority_and_is_committed() -> None:
    cluster, leader = thrifty()
    receivers = appends(cluster)
    index = cluster.propose("lone")
    assert sorted(receivers) == sorted(leader.raft.thrifty._preferred)
    assert leader.raft.commit == index


def test_the_others_get_what_they_miss_after_a_quiet_tick_as_one_message() -> None:
    cluster, leader = thrifty()
    skipped = others(leader)
    for number in range(4):
        cluster.propose(f"lone {number}")
    receivers = appends(cluster)
    cluster.tick(2, only=1)
    assert sorted(receivers) == sorted(skipped)
    cluster.tick(THRIFTY.heartbeat_ticks)
    assert all(node.data[-4:] == [b"lone %d" % number for number in range(4)] for node in cluster)


def test_during_steady_writes_the_others_catch_up_once_in_a_heartbeat_interval() -> None:
    cluster, leader = thrifty()
    skipped = others(leader)
    receivers = appends(cluster)
    for _ in range(4 * THRIFTY.heartbeat_ticks):
        cluster.propose("steady")
        cluster.tick(only=1)
    assert [receivers.count(peer) for peer in skipped] == [4, 4]


def test_nothing_more_is_sent_while_nothing_happens() -> None:
    cluster, _ = thrifty()
    cluster.propose("lone")
    cluster.tick(2, only=1)
    receivers = appends(cluster)
    cluster.tick(3, only=1)
    assert receivers == []


def test_if_preferred_followers_do_not_answer_all_are_sent_to_and_others_are_preferred() -> None:
    cluster, leader = thrifty()
    gone = leader.raft.thrifty._preferred[0]
    cluster.isolate(gone)
    index = cluster.propose("lone")
    assert leader.raft.commit < index
    cluster.tick(2, only=1)
    assert leader.raft.commit == index
    assert gone not in leader.raft.thrifty._preferred
    assert leader.raft.thrifty._preferred
    index = cluster.propose("lone again")
    assert leader.raft.commit == index


def test_an_entry_sent_just_before_a_tick_is_not_sent_to_all_yet() -> None:
    cluster, leader = thrifty()
    preferred = leader.raft.thrifty._preferred
    for peer in preferred:
        cluster[peer].slow_disk = True
    index = cluster.propose("lone")
    receivers = appends(cluster)
    cluster.tick(only=1)
    assert receivers == []
    for peer in preferred:
        cluster[peer].slow_disk = False
    cluster.settle()
    assert leader.raft.commit == index
    assert leader.raft.thrifty._preferred == preferred


def test_large_and_overlapping_entries_go_to_all() -> None:
    cluster, _ = thrifty()
    receivers = appends(cluster)
    cluster.propose("x" * 2000)
    assert sorted(receivers) == [2, 3, 4, 5]
    for each in (2, 3, 4, 5):
        # No acknowledgement arrives, so the next two entries are uncommitted at the same time.
        cluster.block(each, 1)
    cluster.propose("under way")
    receivers.clear()
    cluster.propose("next")
    assert set(receivers) == {2, 3, 4, 5}


def test_a_leaders_first_entry_goes_to_all() -> None:
    cluster, _ = thrifty()
    # The skipped followers catch up first, so that every append counted below comes from the new leader.
    cluster.tick(THRIFTY.heartbeat_ticks)
    assert len({node.raft.log.last for node in cluster}) == 1
    receivers = appends(cluster)
    cluster.elect(2)
    assert sorted(receivers) == [1, 3, 4, 5]


def test_a_follower_whose_client_waits_is_not_skipped() -> None:
    cluster, leader = thrifty()
    asking = max(others(leader))
    receivers = appends(cluster)
    leader.raft.propose([b"forwarded"])
    # The replica calls this for the follower that has forwarded the command.
    leader.raft.include_in_next_append(asking)
    cluster.settle()
    assert sorted(receivers) == sorted({*leader.raft.thrifty._preferred, asking})


def test_a_follower_that_wants_commit_notices_is_not_skipped() -> None:
    cluster, leader = thrifty()
    watching = max(others(leader))
    cluster[watching].raft.wants_commit_notice = True
    cluster.tick(THRIFTY.heartbeat_ticks)
    receivers = appends(cluster)
    cluster.propose("lone")
    assert sorted(receivers) == sorted({*leader.raft.thrifty._preferred, watching})


def test_after_a_change_of_members_others_are_preferred() -> None:
    """One follower is no longer enough for a majority of five voters, so the leader gives up its choice."""
    cluster, leader = thrifty(3)
    (preferred,) = leader.raft.thrifty._preferred
    conf = leader.raft.conf
    leader.raft.conf = replace(conf, voters=(1, preferred, 4, 5, 6))
    cluster.tick(1)
    assert leader.raft.thrifty._preferred == ()


def test_a_follower_that_catches_up_gets_an_append_after_each_acknowledgement() -> None:
    """A follower that lacks 100 entries, at one per append, gets them in 20 ticks.

    If it were skipped, it would need 100.
    """
    cluster = Cluster(5, config=replace(THRIFTY, append_bytes_max=1, inflight_appends_max=1))
    leader = cluster.elect(1)
    behind = 5
    cluster.isolate(behind)
    for number in range(100):
        cluster.propose(f"{number}")
        cluster.tick(only=1)
    cluster.heal()
    cluster.tick(4 * THRIFTY.heartbeat_ticks, only=1)
    assert leader.raft.thrifty._preferred
    assert cluster[behind].raft.log.last == leader.raft.log.last


def test_a_read_at_a_skipped_follower_brings_it_what_it_lacks() -> None:
    """The read is served once the node has applied the read index, which must not take until the next tick."""
    cluster, leader = thrifty()
    asking = cluster[max(others(leader))]
    index = cluster.propose("lone")
    assert asking.raft.commit < index
    asking.raft.read_index(7)
    cluster.settle()
    assert asking.reads == [(7, index)]
    assert asking.raft.log.last == index
    cluster.tick(only=1)
    assert asking.state[-1].index == index


def test_a_single_read_asks_a_majority_and_all_if_that_is_silent() -> None:
    cluster, leader = thrifty()
    rounds = appends(cluster, Heartbeat)
    leader.raft.read_index(1)
    cluster.settle()
    assert sorted(rounds) == sorted(leader.raft.thrifty._preferred)
    assert [context for context, _ in leader.reads] == [1]
    cluster.isolate(leader.raft.thrifty._preferred[0])
    leader.raft.read_index(2)
    cluster.settle()
    assert [context for context, _ in leader.reads] == [1]
    cluster.tick(only=1)
    assert [context for context, _ in leader.reads] == [1, 2]


def test_the_target_of_a_transfer_gets_what_it_misses() -> None:
    cluster, leader = thrifty()
    target = max(others(leader))
    cluster.propose("lone")
    leader.raft.transfer_leadership(target)
    cluster.settle()
    assert cluster.leader() is cluster[target]


def test_during_membership_changes_no_follower_is_skipped() -> None:
    """The preferred followers may be a majority of the new voters and not of the old ones."""
    cluster, leader = thrifty()
    conf = leader.raft.conf
    leader.raft.conf = replace(conf, outgoing=conf.voters)
    leader.raft.propose([b"lone"])
    leader.take()
    assert {envelope.to for envelope in cluster.wire} == {2, 3, 4, 5}


def test_a_cluster_of_one_or_two_skips_no_follower() -> None:
    for size in (1, 2):
        cluster = Cluster(size, config=THRIFTY)
        cluster.elect(1)
        cluster.propose("first")
        index = cluster.propose("lone")
        assert all(node.raft.log.last == index for node in cluster)


def test_after_a_leaders_death_skipped_followers_catch_up() -> None:
    cluster, leader = thrifty()
    skipped = others(leader)
    index = cluster.propose("acknowledged")
    leader.crash()
    for node in cluster:
        if node.up:
            node.raft.leader_unreachable(1)
    winner = cluster.wait_leader(ticks=10, among=[2, 3, 4, 5])
    # Only the preferred followers have the acknowledged write, so one of them must win.
    assert winner.id not in skipped
    cluster.tick(THRIFTY.heartbeat_ticks)
    assert all(node.state[index - 1].data == b"acknowledged" for node in cluster if node.up)


def test_notified_followers_apply_the_entry_without_time_passing() -> None:
    cluster, leader = thrifty()
    index = cluster.propose("lone")
    assert {node.id for node in cluster if node.raft.commit == index} == {1}
    skipped = others(leader)
    receivers = appends(cluster)
    leader.raft.notify_commit_to_all()
    cluster.settle()
    assert sorted(receivers) == sorted(skipped)
    assert all(node.state[-1].index == index for node in cluster)
    receivers = appends(cluster, Heartbeat)
    leader.raft.notify_commit_to_all()
    cluster.tick(2, only=1)
    # A second notice sends nothing, because all followers know the commit index.
    assert receivers == []


def test_a_skipped_follower_stays_skipped_while_an_entry_is_under_way() -> None:
    """A commit notice sends no entries before they are committed, so that one message can later carry both."""
    cluster, leader = thrifty()
    for peer in leader.raft.thrifty._preferred:
        cluster[peer].slow_disk = True
    cluster.propose("lone")
    receivers = appends(cluster)
    leader.raft.notify_commit_to_all()
    cluster.settle()
    assert receivers == []


def test_a_follower_that_starts_to_want_commit_notices_gets_what_it_missed() -> None:
    cluster, leader = thrifty()
    index = cluster.propose("lone")
    for late in (max(others(leader)), min(leader.raft.thrifty._preferred)):
        assert cluster[late].raft.commit < index
        cluster[late].raft.set_wants_commit_notice(True)
        cluster.settle()
        assert cluster[late].state[-1].index == index
    index = cluster.propose("next")
    assert cluster[max(others(leader))].raft.log.last == index


def test_a_removed_follower_that_was_skipped_learns_of_its_removal() -> None:
    """The leader sends it nothing after the removal, so the change must go to all followers at once."""
    cluster, leader = thrifty()
    removed = max(others(leader))
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, removed),)))
    cluster.tick(2 * THRIFTY.heartbeat_ticks)
    assert removed not in leader.raft.conf.voters
    assert cluster[removed].raft.conf == leader.raft.conf


def test_a_leader_that_steps_down_is_succeeded_by_a_follower_that_was_not_skipped() -> None:
    """The others have a longer log than a skipped follower, and do not vote for it."""
    cluster, leader = thrifty(3)
    (preferred,) = leader.raft.thrifty._preferred
    leader.raft.propose([b"lone"])
    leader.take()
    transfer.hand_over(leader.raft, "test")
    cluster.settle()
    assert cluster.leader() is cluster[preferred]


@pytest.mark.parametrize(
    "fault", [{"match": 1}, {"state": ProgressState.PROBE}, {"paused": True}, {"on_record": False}]
)
def test_nobody_is_skipped_if_a_preferred_follower_may_not_answer_in_time(fault: dict[str, object]) -> None:
    _, leader = thrifty()
    preferred = leader.raft.thrifty._preferred
    assert leader.raft.thrifty.heartbeat_targets() == preferred
    for name, value in fault.items():
        setattr(leader.raft.progress[preferred[-1]], name, value)
    assert leader.raft.thrifty.heartbeat_targets() is None


@pytest.mark.parametrize(
    "change", [{"outgoing": (1, 4, 5)}, {"founders": (1, 4, 5)}, {}], ids=["joint", "new", "cloned_election"]
)
def test_nobody_is_skipped_while_a_majority_is_not_enough(change: dict[str, object]) -> None:
    """A joint conf state, a bootstrap, and a cluster on copied disks each need more than a simple majority."""
    raft = thrifty()[1].raft
    raft.conf = replace(raft.conf, **change)
    raft.cloned_election = not change
    assert raft.thrifty.heartbeat_targets() is None


@pytest.mark.parametrize("voters", [(1, 2, 3, 4, 5, 6), (2, 3, 4, 5)], ids=["one more", "without the leader"])
def test_nobody_is_skipped_once_the_preferred_followers_make_no_majority(voters: tuple[NodeId, ...]) -> None:
    raft = thrifty()[1].raft
    raft.conf = replace(raft.conf, voters=voters)
    assert raft.thrifty.heartbeat_targets() is None
