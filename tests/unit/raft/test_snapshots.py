"""Log compaction and snapshots: the claims of Ongaro 5.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. With the default
settings, `FAST`, a heartbeat is due on every tick, and the election timeout is 10 ticks. The first leader has term 1,
and its empty entry has index 1. The `data` of a node lists the commands that it has applied.

`compact()` drops a node's applied entries from its disk, and `disk.meta.index` is the index of its snapshot. A snapshot
arrives as one message, `InstallSnapshot(term, SnapshotMeta(index, term, members))`. `raft.step(sender, message)`
injects a message, and `raft.ready()` takes what the node wants to write, send and apply. `raft.persisted(ready.number)`
reports that write as done, and `log.stable` is the last durable index.
"""

from __future__ import annotations

from dataclasses import replace

from raftkv.raft.messages import Append, AppendReply, InstallSnapshot
from raftkv.raft.types import ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState, SnapshotMeta
from tests.unit.raft.harness import FAST, Cluster, Envelope, SteppedRaft

FORGETFUL = replace(FAST, cache_bytes_max=0)
"""No entries are kept in memory, so compacted ones are gone."""


def behind(cluster: Cluster, node: int = 3) -> SteppedRaft:
    """Let `node` crash and miss the entries 2 to 6, compact those on the leader, node 1, and return the leader."""
    leader = cluster.elect(1)
    cluster[node].crash()
    for number in range(5):
        cluster.propose(f"{number}")
    leader.compact()
    return leader


def test_a_follower_that_needs_compacted_entries_gets_a_snapshot_then_entries() -> None:
    """Ongaro 5.1."""
    cluster = Cluster(3, config=FORGETFUL)
    leader = behind(cluster)
    cluster.propose("after")
    cluster[3].restart()
    cluster.tick(5)
    # The snapshot has the leader's current state, including "after".
    assert cluster[3].disk.meta.index == 7
    cluster.propose("more")
    cluster.tick(2)
    assert cluster[3].data == leader.data
    assert leader.raft.status().progress[3].state == "replicate"


def test_recent_entries_still_come_from_memory_after_compaction() -> None:
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster[3].crash()
    cluster.propose("a")
    leader.compact()
    cluster[3].restart()
    cluster.tick(3)
    assert cluster[3].data == [b"a"]
    assert cluster[3].disk.meta.index == 0


def test_a_snapshot_carries_the_conf_state() -> None:
    """Ongaro 5.1: node 3 misses the addition of a learner. It learns of it from the snapshot, also after a restart."""
    cluster = Cluster(3, config=FORGETFUL)
    leader = behind(cluster)
    leader.raft.propose_conf_change(ConfChange(((ConfChangeKind.ADD_LEARNER, 4),)))
    cluster.settle()
    leader.compact()
    cluster[3].restart()
    cluster.tick(5)
    assert cluster[3].raft.conf == ConfState((1, 2, 3), learners=(4,))
    cluster[3].restart()
    assert cluster[3].raft.conf == ConfState((1, 2, 3), learners=(4,))


def install(cluster: Cluster, node: SteppedRaft, index: int, term: int) -> SnapshotMeta:
    """Give `node` a snapshot from node 1 that ends at this index and term, and return its description."""
    meta = SnapshotMeta(index, term, cluster.conf)
    cluster.states[index, term] = [Entry(at, 1, EntryKind.NORMAL, b"s%d" % at) for at in range(1, index + 1)]
    node.raft.step(1, InstallSnapshot(node.raft.term, meta))
    return meta


def test_an_older_snapshot_changes_nothing() -> None:
    """A snapshot at index 2 must not remove acknowledged entries up to 5.

    The reply names index 5 (R10, openraft #753).
    """
    cluster = Cluster(3)
    cluster.elect(1)
    for number in range(4):
        cluster.propose(f"{number}")
    cluster.tick(2)
    node = cluster[2]
    install(cluster, node, 2, 1)
    ready = node.raft.ready()
    assert ready.snapshot_to_install is None
    assert ready.messages == ((1, AppendReply(1, 5)),)
    assert node.raft.log.last == 5


def test_a_snapshot_of_what_the_log_holds_keeps_the_suffix() -> None:
    """R10, Ongaro 5.1: entries after the snapshot are kept, because they may have been acknowledged."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.propose("a")
    cluster.propose("b")
    node = cluster[2]
    # The node forgets its commit index, so the snapshot is news to it.
    node.disk.hard_state = HardState(1, 1, 0)
    node.restart()
    node.raft.step(1, InstallSnapshot(1, SnapshotMeta(2, 1, cluster.conf)))
    ready = node.raft.ready()
    assert ready.snapshot_to_install is None
    assert node.raft.commit == 2
    assert node.raft.log.last == 3
    assert [entry.index for entry in ready.committed] == [1, 2]


def test_a_snapshot_of_something_else_replaces_the_log() -> None:
    """The node's entry 2 is of term 1, and the snapshot's of term 4, so the whole log goes (R10).

    In hashicorp/raft #697, a conflicting entry that was kept at the snapshot's index led to an endless loop.
    """
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.propose("a")
    node = cluster[2]
    node.restart()
    node.raft.become_follower(5, 1, "test")
    meta = install(cluster, node, 2, 4)
    assert node.raft.log.last == 2
    assert not node.raft.log.has_committed
    ready = node.raft.ready()
    assert ready.snapshot_to_install == meta
    assert ready.entries == ()
    assert ready.messages == ()
    assert AppendReply(5, 2) in [message for _, message in ready.messages_when_durable]
    node.disk.write(ready, cluster.states)
    node.raft.persisted(ready.number)
    assert node.raft.status().applied == 2
    assert node.raft.log.stable == 2


def test_writes_from_before_a_snapshot_make_nothing_durable() -> None:
    """Three writes are pending: entries 1 to 3, a snapshot at 2 that replaces them, and a new entry 3.

    The first write makes nothing of the new log durable, and the new entry is applied only after the third.
    """
    cluster = Cluster(3)
    node = cluster[2]
    node.raft.become_follower(5, 1, "test")
    node.raft.step(1, Append(5, 0, 0, tuple(Entry(at, 5, EntryKind.NORMAL, b"") for at in (1, 2, 3)), 0))
    first = node.raft.ready()
    install(cluster, node, 2, 4)
    second = node.raft.ready()
    assert second.snapshot_to_install is not None
    node.raft.persisted(first.number)
    assert node.raft.log.stable == 0
    node.raft.step(1, Append(5, 2, 4, (Entry(3, 5, EntryKind.NORMAL, b"x"),), 3))
    third = node.raft.ready()
    assert third.committed == ()
    node.raft.persisted(second.number)
    assert node.raft.log.stable == 2
    assert node.raft.log.applied == 2
    node.raft.persisted(third.number)
    assert [entry.index for entry in node.raft.ready().committed] == [3]


def test_two_snapshots_in_short_time() -> None:
    """A second snapshot arrives before the first is written, once newer and once older.

    The newest wins (etcd #18055).
    """
    cluster = Cluster(3)
    node = cluster[2]
    node.raft.become_follower(5, 1, "test")
    install(cluster, node, 2, 4)
    install(cluster, node, 3, 4)
    cluster.work()
    install(cluster, node, 5, 4)
    install(cluster, node, 4, 4)
    cluster.work()
    assert node.disk.meta.index == 5
    assert len(node.state) == 5


def test_until_a_snapshot_is_installed_the_earlier_conf_state_is_known() -> None:
    """Of two snapshots, only the first is written yet.

    The conf state at the state machine's index must be known (C4).
    """
    cluster = Cluster(3)
    node = cluster[2]
    later = ConfState((1, 2), learners=(3,))
    for index, conf in ((2, cluster.conf), (5, later)):
        cluster.states[index, 4] = [Entry(at, 1, EntryKind.NORMAL, b"") for at in range(1, index + 1)]
        node.raft.step(1, InstallSnapshot(5, SnapshotMeta(index, 4, conf)))
        node.take()
    node.slow_disk = True
    assert node.persist()
    applied = node.state[-1].index
    assert applied == 2
    assert node.raft.conf_at(applied) == cluster.conf
    assert node.raft.conf == later
    assert node.persist()
    assert node.raft.conf_at(5) == later


def test_a_snapshot_of_a_cluster_we_are_not_in_is_ignored() -> None:
    """A snapshot is ignored if it does not list this node, has no voters, or is of a later term than its sender."""
    cluster = Cluster(3)
    node = cluster[2].raft
    node.step(1, InstallSnapshot(1, SnapshotMeta(9, 1, ConfState((1, 3)))))
    node.step(1, InstallSnapshot(1, SnapshotMeta(9, 1, ConfState(()))))
    node.step(1, InstallSnapshot(1, SnapshotMeta(9, 7, cluster.conf)))
    assert node.ready().snapshot_to_install is None


def test_a_failed_snapshot_is_requested_again_after_a_while() -> None:
    """Three transfers fail, and the fourth succeeds.

    Each retry waits for a heartbeat, so there is no tight loop (V3).
    """
    cluster = Cluster(3, config=FORGETFUL)
    behind(cluster)
    cluster[3].restart()
    failed_at: list[int] = []

    def drop(envelope: Envelope) -> bool:
        if isinstance(envelope.message, InstallSnapshot) and len(failed_at) < 3:
            failed_at.append(cluster[1].raft.now)
            return True
        return False

    cluster.drop = drop
    cluster.wait_leader()
    cluster.tick(20)
    assert len(failed_at) == 3
    assert failed_at[0] < failed_at[1] < failed_at[2]
    assert cluster[3].data == cluster[1].data


def test_no_snapshot_is_requested_for_a_dead_node() -> None:
    cluster = Cluster(3, config=FORGETFUL)
    leader = behind(cluster)
    asked: list[tuple[int, int]] = []
    cluster.watch = lambda node, ready: asked.extend(ready.send_snapshots)
    # The leader takes a follower for dead after an election timeout without a reply.
    cluster.tick(FAST.election_ticks * 3)
    asked.clear()
    leader.raft.peer_unreachable(3)
    cluster.propose("x")
    cluster.tick(20)
    assert asked == []


def test_an_acknowledgement_ends_the_wait_for_a_snapshot() -> None:
    """The follower may have got the entries in another way.

    Only an acknowledgement of all compacted ones ends the wait.
    """
    cluster = Cluster(3, config=FORGETFUL)
    leader = behind(cluster)
    progress = leader.raft.progress[3]
    progress.become_snapshot(6)
    leader.raft.step(3, AppendReply(1, 3))
    assert progress.state.value == "snapshot"
    leader.raft.step(3, AppendReply(1, 6))
    assert progress.state.value == "replicate"


def test_a_compacted_entry_is_never_taken_for_a_match() -> None:
    """The term of a compacted entry is unknown, and must not be taken for term 0 (etcd raft 76f1249)."""
    cluster = Cluster(3, config=FORGETFUL)
    leader = behind(cluster)
    log = leader.raft.log
    assert log.term(log.first - 2) is None
    assert not log.matches(log.first - 2, 0)
    assert log.slice(1, 3, 1 << 20) is None


def test_a_snapshot_does_not_show_its_sender_to_be_the_leader() -> None:
    """A transfer may take long, so its sender, node 1, may no longer lead.

    The snapshot's content is valid all the same.
    """
    cluster = Cluster(3)
    node = cluster[2]
    node.raft.become_follower(5, 3, "test")
    install(cluster, node, 2, 4)
    assert node.raft.leader == 3
    node.raft.step(1, InstallSnapshot(7, SnapshotMeta(1, 4, cluster.conf)))
    assert node.raft.term == 7
    assert node.raft.leader == 0
    node.raft.step(3, Append(7, 2, 4, (), 2))
    assert node.raft.leader == 3
    cluster.work()
    assert len(node.state) == 2


def test_a_leader_that_steps_down_requests_no_snapshot() -> None:
    cluster = Cluster(3, config=FORGETFUL)
    leader = behind(cluster)
    leader.raft.progress[3].become_probe()
    # The rejection makes the leader want a snapshot, but it is deposed before its next Ready.
    leader.raft.step(3, AppendReply(1, 1, True, 1, 1))
    assert leader.raft.status().progress[3].state == "snapshot"
    leader.raft.step(2, Append(9, 0, 0, (), 0))
    assert leader.raft.ready().send_snapshots == ()


def test_a_snapshot_from_a_deposed_leader_is_installed_all_the_same() -> None:
    """A snapshot holds only committed entries, so a node in term 5 installs one that was sent in term 2."""
    cluster = Cluster(3)
    node = cluster[3]
    node.disk.hard_state = HardState(5, 0, 0)
    node.restart()
    meta = SnapshotMeta(9, 2, cluster.conf)
    node.raft.step(1, InstallSnapshot(2, meta))
    ready = node.raft.ready()
    assert ready.snapshot_to_install == meta
    assert node.raft.term == 5
    assert node.raft.leader == 0
