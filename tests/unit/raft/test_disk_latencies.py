"""Slow disks: a usual delay is no fault, a leader steps down only for a better disk, and elections allow for slow
writes.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. With the default
settings, `FAST`, a heartbeat is due on every tick, and the election timeout is 10 ticks. The first leader has term 1,
and its empty entry has index 1. The `data` of a node lists the commands that it has applied.

A node with `slow_disk` keeps its writes in `writes` until the test calls `persist`. A disk counts as stalled when a
write takes three times its usual latency, and at least `disk_stall_ticks`, which is 10.
"""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from raftkv.raft.messages import PreVote, Vote
from raftkv.raft.types import Role
from tests.unit.raft.harness import FAST, Cluster, SteppedRaft

SLOW_TICKS = 3 * FAST.disk_stall_ticks


def run(cluster: Cluster, ticks: int, slow: Iterable[int], write_ticks: int = SLOW_TICKS) -> None:
    """Let time pass, while each write on the disks of the nodes `slow` takes `write_ticks`."""
    began: dict[int, int] = {}
    nodes: list[SteppedRaft] = [cluster[node] for node in slow]
    for node in nodes:
        node.slow_disk = True
    for now in range(ticks):
        cluster.tick()
        for node in nodes:
            if not node.writes:
                began.pop(node.id, None)
            elif now - began.setdefault(node.id, now) >= write_ticks:
                began.pop(node.id)
                # The writes that have queued up share one sync.
                for _ in range(len(node.writes)):
                    node.persist()
        cluster.settle()


@pytest.mark.slow
def test_a_cluster_of_slow_disks_elects_one_leader_and_keeps_it() -> None:
    """Every write takes three election timeouts, including those of votes."""
    for seed in range(20):
        cluster = Cluster(5, seed=seed)
        run(cluster, 20 * SLOW_TICKS, cluster.nodes)
        leader = cluster.leader()
        assert leader is not None
        term = leader.raft.term
        for number in range(5):
            leader.raft.propose([b"%d" % number])
            run(cluster, 3 * SLOW_TICKS, cluster.nodes)
        assert cluster.leader() == leader
        assert leader.raft.term == term
        assert len(leader.data) == 5


def test_a_leader_makes_room_for_a_better_disk() -> None:
    """A leader whose disk alone is slow hands over, and does not lead again (hashicorp/raft #503)."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.raft.propose([b"a"])
    run(cluster, 2 * SLOW_TICKS, [1])
    heir = cluster.leader()
    assert heir is not None
    assert heir.id != 1
    assert heir.data == [b"a"]
    run(cluster, 20 * SLOW_TICKS, [1])
    assert cluster.leader() is heir


def test_a_leader_with_a_stalled_disk_stays_if_all_disks_stall() -> None:
    """Shared storage stops for a while. An election would not help, because votes need the disks too."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    for node in cluster:
        node.slow_disk = True
    leader.raft.propose([b"a"])
    cluster.tick(10 * FAST.disk_stall_ticks)
    assert cluster.leader() == leader
    assert leader.raft.term == 1
    for node in cluster:
        node.slow_disk = False
    cluster.tick(3)
    assert [node.data for node in cluster] == [[b"a"]] * 3


def test_the_better_disk_is_found_among_slow_ones() -> None:
    cluster = Cluster(5)
    leader = cluster.elect(1)
    leader.raft.propose([b"a"])
    run(cluster, 20 * SLOW_TICKS, [1, 2, 3, 4])
    heir = cluster.leader()
    assert heir is not None
    assert heir.id == 5
    assert heir.data == [b"a"]


def test_a_leader_that_slow_disks_have_elected_waits_for_its_first_answers() -> None:
    """A leader that is elected on slow disks must not step down because its followers' first replies are late.

    The followers answer only once the new term is on their disks. Until then, the leader has only their votes.
    """
    for seed in range(10):
        cluster = Cluster(3, directories=True, seed=seed)
        cluster.elect(1)
        cluster.tick(5)
        assert cluster[1].raft.directory_records
        for node in cluster:
            node.slow_disk = True
        cluster[1].raft.propose([b"a"])
        run(cluster, 5 * SLOW_TICKS, cluster.nodes)
        cluster[1].crash()
        run(cluster, 10 * SLOW_TICKS, [2, 3])
        leader = cluster.leader()
        assert leader is not None
        # The failover has taken at most two elections.
        assert leader.raft.term <= 3
        run(cluster, 10 * SLOW_TICKS, [2, 3])
        assert cluster.leader() == leader
        assert leader.data == [b"a"]


def test_disks_that_become_slow_together_are_no_reason_to_change() -> None:
    """The disks of nodes 3 to 5 finish each slow write a little before the leader's, which does not
    make them better.
    """
    cluster = Cluster(5)
    leader = cluster.elect(1)
    for node in cluster:
        node.slow_disk = True
    for number in range(5):
        leader.raft.propose([b"%d" % number])
        cluster.tick(SLOW_TICKS)
        for early in (True, False):
            for node in cluster:
                while (node.id in (3, 4, 5)) is early and node.persist():
                    pass
            cluster.tick(SLOW_TICKS // 4)
    assert cluster.leader() == leader
    assert leader.raft.term == 1
    assert len(leader.data) == 5


def test_a_node_with_a_stalled_disk_neither_campaigns_nor_votes() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    node = cluster[3]
    node.slow_disk = True
    cluster.propose("never written")
    cluster.tick(3 * FAST.disk_stall_ticks)
    cluster.isolate(3)
    cluster.tick(3 * FAST.election_ticks, only=3)
    assert node.role == Role.FOLLOWER
    assert node.raft.leader == 0
    for request in (PreVote, Vote):
        node.raft.step(2, request(node.raft.term + 1, 99, node.raft.term))
    ready = node.raft.ready()
    assert ready.messages == ()
    assert ready.messages_when_durable == ()
    assert node.raft.vote == 0
