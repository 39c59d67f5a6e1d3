"""Membership: the claims of Ongaro 4, with etcd's semantics, in which a change takes effect when it is applied.

`ConfState` takes (voters, outgoing, learners, learners_next, auto_leave). It is *joint* if it has outgoing voters, and
`learners_next` are those of them that become learners afterwards. An empty `ConfChange()` leaves the joint state.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. With the default
settings, `FAST`, a heartbeat is due on every tick, and the election timeout is 10 ticks. The first leader has term 1,
and its empty entry has index 1. The `data` of a node lists the commands that it has applied. Messages for which
`cluster.drop` returns true are lost, until `heal`. A node with `slow_apply` applies committed entries only when the
test calls `apply`. `cluster.watch` is called whenever a node is about to handle a Ready.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.raft.conf_changes import conf_after
from raftkv.raft.errors import ConfChangePending, InvalidConfChange, NotLeader
from raftkv.raft.messages import Append, AppendReply, TimeoutNow
from raftkv.raft.types import ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, Role
from tests.unit.raft.harness import FAST, Cluster, SteppedRaft

ADD = ConfChangeKind.ADD_VOTER
LEARN = ConfChangeKind.ADD_LEARNER
REMOVE = ConfChangeKind.REMOVE


def change(cluster: Cluster, *changes: tuple[ConfChangeKind, int]) -> ConfState:
    """Propose a change on the leader, settle, and return the leader's conf state."""
    leader = cluster.leader()
    assert leader is not None
    leader.raft.propose_conf_change(ConfChange(changes))
    cluster.settle()
    return leader.raft.conf


def join(cluster: Cluster, node: int) -> SteppedRaft:
    """Start a node that is no member yet. It learns everything from the leader."""
    return cluster.add(node, cluster.conf)


class TestChanged:
    """The conf state that follows from a change."""

    PLAIN = ConfState((1, 2, 3), learners=(4,))

    @pytest.mark.parametrize(
        ("changes", "after"),
        [
            ([(ADD, 5)], ConfState((1, 2, 3, 5), learners=(4,))),
            ([(ADD, 4)], ConfState((1, 2, 3, 4))),
            ([(ADD, 1)], ConfState((1, 2, 3), learners=(4,))),
            ([(LEARN, 5)], ConfState((1, 2, 3), learners=(4, 5))),
            ([(LEARN, 4)], ConfState((1, 2, 3), learners=(4,))),
            ([(LEARN, 3)], ConfState((1, 2), learners=(3, 4))),
            ([(REMOVE, 4)], ConfState((1, 2, 3))),
            ([(REMOVE, 2)], ConfState((1, 3), learners=(4,))),
            ([(REMOVE, 9)], ConfState((1, 2, 3), learners=(4,))),
            ([(ADD, 4), (REMOVE, 1)], ConfState((2, 3, 4), (1, 2, 3), auto_leave=True)),
            ([(ADD, 4), (LEARN, 1)], ConfState((2, 3, 4), (1, 2, 3), (), (1,), True)),
            ([(ADD, 5), (LEARN, 6)], ConfState((1, 2, 3, 5), (1, 2, 3), (4, 6), (), True)),
        ],
    )
    def test_to(self, changes: list[tuple[ConfChangeKind, int]], after: ConfState) -> None:
        assert conf_after(self.PLAIN, ConfChange(tuple(changes))) == after

    def test_leaving_a_joint_conf_state_makes_learners_of_learners_next(self) -> None:
        joint = ConfState((2, 3, 4), (1, 2, 3), (5,), (1,), True)
        assert conf_after(joint, ConfChange()) == ConfState((2, 3, 4), learners=(1, 5))

    @pytest.mark.parametrize(
        ("conf", "changes"),
        [
            # There is no joint state to leave.
            (PLAIN, []),
            # The ID is out of range, or is named twice.
            (PLAIN, [(ADD, 0)]),
            (PLAIN, [(ADD, 1 << 64)]),
            (PLAIN, [(ADD, 5), (REMOVE, 5)]),
            # No voter would be left.
            (PLAIN, [(REMOVE, 1), (REMOVE, 2), (REMOVE, 3)]),
            (ConfState((1,)), [(REMOVE, 1)]),
            (ConfState((1,)), [(LEARN, 1)]),
            # A joint state must be left first.
            (ConfState((1, 2), (1, 3)), [(ADD, 4)]),
        ],
    )
    def test_impossible(self, conf: ConfState, changes: list[tuple[ConfChangeKind, int]]) -> None:
        with pytest.raises(InvalidConfChange):
            conf_after(conf, ConfChange(tuple(changes)))


def test_a_learner_catches_up_then_votes() -> None:
    """Ongaro 4.2.1: a new node gets the log as a learner. Once it is promoted, it can even be elected."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.propose("a")
    join(cluster, 4)
    assert change(cluster, (LEARN, 4)) == ConfState((1, 2, 3), learners=(4,))
    cluster.tick(5)
    assert cluster[4].data == [b"a"]
    assert change(cluster, (ADD, 4)) == ConfState((1, 2, 3, 4))
    cluster.tick(5)
    assert {node.raft.conf for node in cluster} == {ConfState((1, 2, 3, 4))}
    cluster.elect(4)


def test_a_change_that_needs_silent_voters_is_refused() -> None:
    """etcd #3477: a member that was added before it was started locked the cluster."""
    cluster = Cluster(1)
    leader = cluster.elect(1)
    with pytest.raises(InvalidConfChange, match="learners first"):
        leader.raft.propose_conf_change(ConfChange(((ADD, 2),)))
    # While node 2 is down, node 3 cannot be removed, but node 2 can.
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[2].crash()
    cluster.tick(FAST.election_ticks + 1)
    with pytest.raises(InvalidConfChange):
        leader.raft.propose_conf_change(ConfChange(((REMOVE, 3),)))
    assert change(cluster, (REMOVE, 2)) == ConfState((1, 3))


def test_without_strict_conf_change_it_is_accepted() -> None:
    """With the check turned off, a single node may add a voter that it has never heard from."""
    cluster = Cluster(1, config=replace(FAST, strict_conf_change=False))
    cluster.elect(1)
    join(cluster, 2)
    change(cluster, (ADD, 2))
    cluster.tick(5)
    assert cluster[2].raft.conf == ConfState((1, 2))
    cluster.propose("a")
    assert cluster[1].data == [b"a"]


def test_no_second_change_before_the_first_is_applied() -> None:
    """Ongaro 4.1: majorities of adjacent conf states overlap; others need not."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.raft.propose_conf_change(ConfChange(((LEARN, 4),)))
    with pytest.raises(ConfChangePending):
        leader.raft.propose_conf_change(ConfChange(((LEARN, 5),)))
    cluster.settle()
    change(cluster, (LEARN, 5))


def test_no_change_before_the_term_has_committed_something() -> None:
    """The erratum of Ongaro 4.1: otherwise, two leaders with a change each could commit with disjoint majorities."""
    cluster = Cluster(4)
    cluster.drop = lambda envelope: isinstance(envelope.message, Append)
    leader = cluster.elect(1)
    with pytest.raises(ConfChangePending):
        leader.raft.propose_conf_change(ConfChange(((REMOVE, 4),)))
    with pytest.raises(NotLeader):
        cluster[2].raft.propose_conf_change(ConfChange(((REMOVE, 4),)))
    cluster.heal()
    cluster.tick(3)
    change(cluster, (REMOVE, 4))


def test_several_changes_pass_through_a_joint_conf_state() -> None:
    """Ongaro 4.3; the cluster then leaves the joint state by itself."""
    cluster = Cluster(3)
    cluster.elect(1)
    for node in (4, 5):
        join(cluster, node)
        change(cluster, (LEARN, node))
    cluster.tick(3)
    confs: list[ConfState] = []
    cluster.watch = lambda node, ready: (
        confs.append(node.raft.conf) if not confs or confs[-1] != node.raft.conf else None
    )
    # The leader enters and leaves the joint state without a tick.
    assert change(cluster, (ADD, 4), (ADD, 5), (REMOVE, 2), (REMOVE, 3)) == ConfState((1, 4, 5))
    cluster.tick(3)
    assert ConfState((1, 4, 5), (1, 2, 3), auto_leave=True) in confs
    assert {cluster[node].raft.conf for node in (1, 4, 5)} == {ConfState((1, 4, 5))}
    cluster[2].crash()
    cluster[3].crash()
    cluster.propose("a")
    assert cluster[1].data == [b"a"]


@pytest.mark.parametrize("reachable", [[1, 2, 4, 5], [1, 4, 2, 3]])
def test_a_joint_conf_state_needs_both_majorities(reachable: list[int]) -> None:
    """Ongaro 4.3: a majority of only the old or only the new voters elects nobody.

    The first two nodes of `reachable` are one such majority, and are cut off from the last two.
    """
    cluster = Cluster(5)
    joint = ConfState((1, 4, 5), (1, 2, 3))
    for node in cluster:
        node.disk.meta = replace(node.disk.meta, conf=joint)
        node.restart()
    cluster.cut(reachable[:2], reachable[2:])
    cluster[1].raft.campaign()
    cluster.tick(60)
    assert cluster.leader() is None
    cluster.cut(reachable[:3])
    if joint.is_voter(reachable[2]) and {1, 2, 4} == set(reachable[:3]):
        cluster.wait_leader(among=[1, 2, 4])
    else:
        cluster.heal()
        cluster.wait_leader()


def test_a_new_leader_finishes_the_joint_change_of_a_dead_one() -> None:
    """Ongaro 4.3: the leader crashes as soon as it is in the joint state, and its successor leaves that state."""
    cluster = Cluster(4, learners=[4])
    leader = cluster.elect(1)
    leader.raft.propose_conf_change(ConfChange(((ADD, 4), (REMOVE, 1))))
    cluster.watch = lambda node, ready: node.crash() if node.id == 1 and node.raft.conf.joint else None
    cluster.settle()
    assert not leader.up
    cluster.wait_leader(among=[2, 3, 4])
    cluster.tick(20)
    assert {cluster[node].raft.conf for node in (2, 3, 4)} == {ConfState((2, 3, 4))}


def test_a_removed_leader_steps_down_and_a_successor_campaigns_at_once() -> None:
    """Ongaro 4.2.2, etcd #10563."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.raft.propose_conf_change(ConfChange(((REMOVE, 1),)))
    cluster.settle()
    assert leader.role is Role.FOLLOWER
    heir = cluster.leader()
    assert heir is not None
    assert heir.id in (2, 3)
    cluster.tick(50)
    assert cluster.leader() is heir
    assert heir.raft.conf == ConfState((2, 3))


def test_of_two_nodes_the_remaining_one_can_lead() -> None:
    """After either of two nodes is removed and gone, the other must not need its vote (etcd #10563)."""
    for gone in (1, 2):
        cluster = Cluster(2)
        cluster.elect(1)
        change(cluster, (REMOVE, gone))
        cluster[gone].crash()
        assert cluster.wait_leader().id == 3 - gone
        cluster.propose("a")
        assert cluster[3 - gone].data == [b"a"]


def test_the_remaining_node_remembers_the_removal_after_a_power_cut() -> None:
    """The restart loses what the node has applied, and nobody is left to tell it that the removal is committed."""
    cluster = Cluster(2)
    cluster.elect(1)
    change(cluster, (REMOVE, 2))
    cluster[2].crash()
    cluster[1].restart()
    assert cluster.wait_leader().id == 1


@pytest.mark.parametrize("pre_vote", [True, False])
def test_a_removed_node_does_not_disturb_the_others(pre_vote: bool) -> None:
    """Ongaro 4.2.3, etcd #796: node 4 never learns of its removal, and keeps campaigning in vain.

    The others ignore it because they have a live leader. With pre-votes, its shorter log would stop it too. Without
    them, nothing else keeps its rising term from deposing the leader.
    """
    cluster = Cluster(4, config=replace(FAST, pre_vote=pre_vote))
    leader = cluster.elect(1)
    cluster.drop = lambda envelope: envelope.to == 4
    change(cluster, (REMOVE, 4))
    cluster.heal()
    cluster.tick(200)
    assert any(event.kind in ("pre_campaign", "campaign") for event in cluster[4].events)
    assert cluster.leader() is leader
    assert leader.raft.term == 1
    assert 4 not in leader.raft.status().progress


def test_a_node_campaigns_only_after_it_has_applied_committed_conf_changes() -> None:
    """With an outdated conf state the node would count the wrong majority, so its campaign waits for the apply."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[2].slow_apply = True
    leader.raft.propose_conf_change(ConfChange(((LEARN, 3),)))
    cluster.tick(2)
    cluster[2].raft.campaign()
    cluster.work()
    assert cluster[2].role is Role.FOLLOWER
    cluster[2].apply()
    assert cluster[2].role is Role.PRE_CANDIDATE


def test_the_remaining_voters_learn_of_a_removal_from_the_removed_ones() -> None:
    """Only the removed nodes 1 and 3 know that the joint state has ended. Node 2 still needs a vote from one of them.

    They refuse, because their logs are longer, and they no longer campaign. Node 2 learns the commit index from their
    refusals, applies the change, and then wins as the only voter.
    """
    cluster = Cluster(4)
    out = ConfChange(((REMOVE, 1), (REMOVE, 3), (REMOVE, 4)))
    log = [
        Entry(1, 1, EntryKind.NORMAL, b""),
        Entry(2, 1, EntryKind.CONF_CHANGE, out.encode()),
        Entry(3, 1, EntryKind.CONF_CHANGE, ConfChange().encode()),
        Entry(4, 1, EntryKind.NORMAL, b"a"),
    ]
    for node in cluster:
        last, commit = (4, 3) if node.id in (1, 3) else (3, 2)
        node.disk.log = log[:last]
        node.disk.hard_state = HardState(1, 1, commit)
        node.disk.state = log[:commit]
        node.restart()
    assert [node.raft.conf.voters for node in cluster] == [(2,)] * 4
    assert [node.raft.conf.joint for node in cluster] == [False, True, False, True]
    assert cluster.wait_leader().id == 2


def test_the_conf_state_is_a_function_of_the_log() -> None:
    """C3: after a restart, it follows from the snapshot and the entries applied since."""
    cluster = Cluster(4, learners=[4])
    leader = cluster.elect(1)
    change(cluster, (REMOVE, 2))
    at = leader.state[-1].index
    cluster.propose("a")
    leader.compact(at)
    change(cluster, (ADD, 4))
    conf = leader.raft.conf
    # The state machine is synced, so the restart keeps all that is applied.
    leader.disk.state = list(leader.state)
    leader.restart()
    assert leader.raft.conf == conf == ConfState((1, 3, 4))
    assert leader.raft.conf_at(at) == ConfState((1, 3), learners=(4,))
    # The conf states before the snapshot are no longer known.
    with pytest.raises(LookupError):
        leader.raft.conf_at(at - 1)


def test_a_void_entry_changes_nothing() -> None:
    """Two malformed conf changes and two impossible ones are applied at the indexes 2 to 5, without any effect."""
    cluster = Cluster(1)
    leader = cluster.elect(1)
    raft = leader.raft
    for data in (b"", b"\xff\xff", ConfChange(((REMOVE, 1),)).encode(), ConfChange().encode()):
        raft.append_as_leader([Entry(raft.log.last + 1, raft.term, EntryKind.CONF_CHANGE, data)])
    cluster.settle()
    assert leader.state[-1].index == 5
    assert raft.conf == ConfState((1,))


def test_encoding() -> None:
    """A change survives its encoding, and data that is truncated or has an unknown kind of change is refused."""
    value = ConfChange(((ADD, (1 << 64) - 1), (REMOVE, 1)), b"context")
    assert ConfChange.decode(value.encode()) == value
    for data in (b"", b"\0\1", b"\0\1\7" + bytes(8), b"\xff\xff" + bytes(1000)):
        with pytest.raises(ValueError):
            ConfChange.decode(data)


@pytest.mark.parametrize("obstacle", ["an unapplied change", "no commit in this term", "a transfer"])
def test_a_leader_makes_no_change_of_its_own_accord_when_a_caller_could_not(obstacle: str) -> None:
    """A leader proposes by itself to register the members' data directories (stores), but not
    despite the `obstacle`.
    """
    cluster = Cluster(3, directories=True)
    cluster.drop = lambda envelope: obstacle == "no commit in this term" and isinstance(envelope.message, AppendReply)
    leader = cluster.elect(1)
    leader.slow_apply = obstacle == "an unapplied change"
    if obstacle == "a transfer":
        cluster.drop = lambda envelope: isinstance(envelope.message, TimeoutNow)
        leader.raft.transfer_leadership(2)
    cluster.tick(5)
    assert leader.role is Role.LEADER
    # If the leader is slow to apply, its own first proposal is the unapplied change, and no second one may follow.
    expected_changes = 1 if leader.slow_apply else 0
    assert sum(entry.kind is EntryKind.CONF_CHANGE for entry in leader.log()) == expected_changes


def test_a_smaller_majority_commits_and_confirms_at_once_what_it_already_has() -> None:
    """Two nodes have an entry and have confirmed read 7.

    They become a majority when the removal of node 4 is applied.
    """
    cluster = Cluster(4)
    leader = cluster.elect(1)
    leader.slow_apply = True
    change(cluster, (REMOVE, 4))
    cluster.cut([1, 2])
    leader.raft.read_index(7)
    index = cluster.propose("on two of four")
    assert leader.raft.commit == index - 1
    assert leader.reads == []
    leader.apply()
    assert leader.raft.commit == index
    ready = leader.raft.ready()
    assert [context for context, _ in ready.reads] == [7]
