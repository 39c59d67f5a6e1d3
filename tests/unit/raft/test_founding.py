"""How a new cluster is formed: all founders take part, and late members join afterwards.

The *founders* are the first majority of the members: nodes 1 and 2 of three, or 1 to 3 of five. Until the first conf
change, the *founding change*, every election and every commit needs all of them, and `conf.founders` is not empty. The
leader waits `founding_ticks` (100) for the other members. The change then makes voters of those present, and records
their data directories (*stores*), so that the vote of an emptied disk no longer counts. Absent members become `joining`
learners, which are promoted once they have caught up.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. With the default
settings, `FAST`, a heartbeat is due on every tick, and the election timeout is 10 ticks. The `data` of a node lists the
commands that it has applied. `lose_disk` restarts a node as at its very first start.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.errors import ConfChangePending, InvalidConfChange, InvalidTransferee
from raftkv.raft.types import ConfChange, ConfChangeKind, Role
from tests.unit.raft.harness import FAST, Cluster, SteppedRaft


def forming(size: int, *up: int) -> Cluster:
    """Return a cluster that has yet to be formed, in which only the nodes `up` run."""
    cluster = Cluster(size, founding=True)
    for node in cluster:
        if node.id not in up:
            node.crash()
    return cluster


def test_with_all_members_present_the_cluster_is_formed_at_once() -> None:
    cluster = forming(3, 1, 2, 3)
    cluster.wait_leader()
    cluster.tick(3)
    conf = cluster[1].raft.conf
    assert conf.voters == (1, 2, 3)
    assert conf.founders == ()
    assert [record.directory for record in conf.directories] == [node.directory.id for node in cluster]


def test_no_cluster_is_formed_without_all_founders() -> None:
    # Four of five nodes run, but the founder 3 does not.
    cluster = forming(5, 1, 2, 4, 5)
    cluster.tick(200)
    assert cluster.leader() is None


def test_nothing_is_accepted_while_the_cluster_is_being_formed() -> None:
    cluster = forming(5, 1, 2, 3)
    leader = cluster.wait_leader()
    assert not leader.raft.accepts_proposals()
    with pytest.raises(ConfChangePending):
        leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.JOIN, 6),)))
    with pytest.raises(InvalidTransferee, match="still being formed"):
        leader.raft.transfer_leadership(next(node for node in (1, 2, 3) if node != leader.id))


def test_a_late_member_joins() -> None:
    cluster = forming(5, 1, 2, 3, 4)
    cluster.wait_leader()
    cluster.tick(FAST.founding_ticks + 5)
    assert cluster[1].raft.conf.voters == (1, 2, 3, 4)
    assert cluster[1].raft.conf.joining == (5,)
    cluster.propose("x")
    cluster[5].restart()
    cluster.tick(10)
    assert cluster[5].raft.conf.voters == (1, 2, 3, 4, 5)
    assert cluster[5].data == [b"x"]


class TestTwoOfThree:
    """If only two of three members are present, only node 1 becomes a voter, and each entry needs a second copy.

    Two voters could not survive the loss of either disk.
    """

    def test_an_entry_is_committed_when_the_other_has_it_too(self) -> None:
        cluster = forming(3, 1, 2)
        cluster.wait_leader()
        cluster.tick(FAST.founding_ticks + 30)
        leader = cluster.wait_leader()
        assert leader.id == 1
        assert leader.raft.conf.voters == (1,)
        assert leader.raft.conf.copies_needed == 2
        cluster[2].slow_disk = True
        index = cluster.propose("x")
        assert leader.raft.commit < index
        cluster[2].slow_disk = False
        cluster.settle()
        assert leader.raft.commit == index

    def test_from_one_voter_to_three(self) -> None:
        cluster = forming(3, 1, 2)
        cluster.wait_leader()
        cluster.tick(FAST.founding_ticks + 30)
        cluster[3].restart()
        cluster.tick(10)
        conf = cluster[1].raft.conf
        assert conf.voters == (1, 2, 3)
        assert conf.joint is False
        assert conf.copies_needed == 0

    def test_the_member_with_the_second_copy_is_not_removed_while_the_third_is_silent(self) -> None:
        """Without node 2, no entry would get its second copy until node 3 is started."""
        cluster = forming(3, 1, 2)
        cluster.wait_leader()
        cluster.tick(FAST.founding_ticks + 30)
        leader = cluster.wait_leader()
        with pytest.raises(InvalidConfChange, match=r"\[3\] are unresponsive"):
            leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, 2),)))
        cluster.propose("x")
        assert leader.data == [b"x"]

    def test_the_last_member_commits_alone(self) -> None:
        cluster = forming(3, 1, 2)
        cluster.wait_leader()
        cluster.tick(FAST.founding_ticks + 30)
        leader = cluster.wait_leader()
        for gone in (3, 2):
            leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.REMOVE, gone),)))
            cluster.settle()
        assert leader.raft.conf.members() == (1,)
        cluster.propose("x")
        assert leader.data == [b"x"]


def restart(node: SteppedRaft, *, keeps_commit: bool) -> None:
    """Restart a node, which undoes the founding change until the node applies it again.

    Unless `keeps_commit`, the node has crashed before it could save that the change is committed.
    """
    if not keeps_commit:
        node.disk.hard_state = replace(node.disk.hard_state, commit=0)
    node.restart()


any_commit_index = pytest.mark.parametrize("is_saved", [False, True], ids=["commit lost", "commit saved"])


class TestLosses:
    """A founder loses its disk."""

    def test_while_the_cluster_is_being_formed(self) -> None:
        cluster = forming(3, 1, 2)
        cluster.wait_leader()
        cluster[2].lose_disk()
        cluster[3].restart()
        cluster.wait_leader()
        cluster.tick(5)
        assert cluster[1].raft.conf.voters == (1, 2, 3)
        cluster.propose("x")
        cluster.tick()
        assert all(node.data == [b"x"] for node in cluster)

    def test_a_cluster_is_not_formed_a_second_time(self) -> None:
        """Nodes 2 and 3 lose their disks, and so look new. They are a majority, but cannot found without node 1."""
        cluster = forming(3, 1, 2, 3)
        cluster.elect(1)
        cluster.tick(3)
        cluster[3].crash()
        cluster.propose("x")
        cluster[1].crash()
        cluster[2].lose_disk()
        cluster[3].lose_disk()
        cluster.tick(FAST.founding_ticks * 2)
        assert cluster.leader() is None

    @any_commit_index
    def test_a_founder_that_forgot_the_founding_change_still_needs_the_recorded_stores(self, is_saved: bool) -> None:
        """Node 1 restarts with the conf state from before the founding change, and node 2 has lost its disk.

        The two founders must not elect a leader, which would lose "x". Only node 3 still has that write.
        """
        cluster = forming(3, 1, 2, 3)
        cluster.elect(1)
        cluster.tick()
        cluster[1].crash()
        cluster.elect(2)
        cluster.propose("x")
        cluster[3].crash()
        cluster[2].lose_disk()
        restart(cluster[1], keeps_commit=is_saved)
        assert cluster[1].raft.conf.founders
        # A wrongly elected leader would soon step down again, so every tick is checked.
        for _ in range(100):
            cluster.tick()
            assert cluster.leader() is None
        cluster[3].restart()
        assert cluster.wait_leader().id == 3
        cluster.tick(5)
        assert all(node.data == [b"x"] for node in cluster)

    @any_commit_index
    def test_a_cluster_is_formed_again_if_no_node_knows_that_the_founding_change_is_committed(
        self, is_saved: bool
    ) -> None:
        """All nodes restart, and node 2 loses its disk. One of the two others leads, and completes the founding."""
        cluster = forming(3, 1, 2, 3)
        cluster.elect(1)
        cluster.tick()
        for node in cluster:
            restart(node, keeps_commit=is_saved)
        assert all(node.raft.conf.founders for node in cluster)
        cluster[2].lose_disk()
        leader = cluster.wait_leader()
        cluster.tick(3)
        assert leader.id != 2
        assert leader.role is Role.LEADER
        assert not leader.raft.conf.founders


def test_a_leader_that_is_elected_late_still_waits_its_full_time_for_the_other_members() -> None:
    """`founding_ticks` counts from the election, and not from the start of the node."""
    cluster = forming(5, 1, 2, 3)
    cluster.cut()
    cluster.tick(FAST.founding_ticks)
    cluster.heal()
    raft = cluster.wait_leader().raft
    cluster.tick(raft.leader_since + FAST.founding_ticks - 1 - raft.now)
    assert raft.conf.founders
    cluster.tick()
    assert not raft.conf.founders
