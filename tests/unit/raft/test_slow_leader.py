"""A leader hands over if a majority's disks are clearly and steadily quicker, and otherwise stays.

A write of the leader is *late* if it takes at least 4 ticks, and a majority of the voters has finished it earlier, on
disks that are three times as fast. After 3.2 s of mostly late writes, the leader transfers to one of those voters. Each
attempt doubles this wait, and makes the next attempt choose the next voter. If the leadership comes back and the disk,
which was quick in between, is soon slow again, the slowness comes with the role. After such a *circle*, the node waits
for hours. It forgets all this after `FORGET_TIMEOUTS` election timeouts without a series of late writes.

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory, and here with production's settings. A
`SECOND` has 100 ticks, and an election timeout 40. Results such as `(3, 2)` are (leader, term). Node 1 leads in term 1,
and each transfer adds one to the term.
"""

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.room import Space
from raftkv.raft.types import Role
from tests.unit.raft.harness import Cluster
from tests.unit.raft.weather import SECOND


def led_by_1(size=3, seed=0):
    cluster = Cluster(size, config=RaftConfig.for_node(), seed=seed)
    cluster.elect(1)
    return cluster


def write(cluster, seconds, sync_ticks, every=5):
    """Propose a command every `every` ticks for `seconds`, and return the ID and the term of the leader at the end.

    Meanwhile, each sync of a node takes `sync_ticks(node)` ticks.
    """
    # For each node with a sync in progress, this has the tick at which it ends, and the number of writes that it
    # covers.
    syncs = {}
    for now in range(seconds * SECOND):
        leader = cluster.leader()
        if now % every == 0 and leader is not None and leader.raft.accepts_proposals():
            leader.raft.propose([b"a"])
        for node in cluster:
            node.slow_disk = node.id in syncs or sync_ticks(node) > 0
            if node.writes and syncs.setdefault(node.id, (now + sync_ticks(node), len(node.writes)))[0] <= now:
                for _ in range(syncs.pop(node.id)[1]):
                    node.persist()
        cluster.tick()
    return cluster.leader().id, cluster.leader().raft.term


def slow(*nodes, ticks=20, others=0):
    """Return a `sync_ticks` function by which the syncs of `nodes` take `ticks`, and those of the
    rest take `others`.
    """
    return lambda node: ticks if node.id in nodes else others


@pytest.mark.slow
@pytest.mark.parametrize("every", [2, 50, 300])
@pytest.mark.parametrize("ticks", [6, 20, 35])
def test_a_slow_leader_hands_over_once_within_ten_seconds(every, ticks):
    """Nodes 1 and 2 of five are slow, so the first quick voter, node 3, takes over and stays."""
    cluster = led_by_1(5)
    assert write(cluster, 10, slow(1, 2, ticks=ticks), every) == (3, 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    "sync_ticks",
    [
        pytest.param(slow(1, 2, 3), id="all slow"),
        pytest.param(slow(1, 2), id="a majority slow"),
        pytest.param(slow(1, others=10), id="not clearly slower"),
        pytest.param(slow(1, ticks=2), id="quick enough"),
        pytest.param(lambda node: 20 * (node.id == 1 and node.raft.now % 400 < 200), id="not steadily"),
    ],
)
def test_a_leader_stays(sync_ticks):
    assert write(led_by_1(), 15, sync_ticks) == (1, 1)


def test_slowness_that_comes_with_the_role_does_not_go_round():
    """Whoever leads is slow.

    Node 1 hands over to node 2, which hands back, and node 1 then stays for the rest of 90 s.
    """
    _, term = write(led_by_1(5), 90, lambda node: 20 * (node.role is Role.LEADER), every=20)
    assert term == 3


def test_a_node_that_is_still_slow_hands_over_again():
    """Node 1 was slow as a follower too, so its return is no circle.

    It hands over again after the doubled wait of 6.4 s.
    """
    cluster = led_by_1()
    write(cluster, 5, slow(1), every=50)
    cluster[2].raft.transfer_leadership(1)
    assert write(cluster, 2, slow(1)) == (1, 3)
    assert write(cluster, 8, slow(1)) == (3, 4)


def test_another_successor_is_tried_if_one_does_not_campaign():
    cluster = led_by_1()
    # Node 2, the first choice, is barred from campaigning.
    cluster[2].raft.bar("it must not lead")
    assert write(cluster, 12, slow(1)) == (3, 2)


@pytest.mark.parametrize("slow_node", [2, 3, 4, 5])
def test_a_slow_follower_campaigns_last(slow_node):
    """When the leader is known to be dead, the voters campaign in turn.

    A quick one wins before the slow one has begun.
    """
    cluster = led_by_1(5)
    write(cluster, 2, slow(slow_node), every=50)
    cluster[1].crash()
    for node in cluster:
        node.raft.leader_unreachable(1)
    write(cluster, 1, slow(slow_node))
    assert cluster.leader().raft.term == 2
    assert "pre_campaign" not in [event.kind for event in cluster[slow_node].events]


@pytest.mark.parametrize(("full", "outcome"), [([2, 3], (1, 1)), ([2], (3, 2))])
def test_a_full_voter_is_no_successor_because_it_would_hand_back(full, outcome):
    """The slow leader passes over the voters whose disks are `full`, and stays if that leaves no successor."""
    cluster = led_by_1()
    for node in cluster:
        # During the NOSPACE alarm, full voters still get entries, and so look quick.
        node.raft.room.has_alarm = True
        node.raft.room.set_own(Space.SHORT if node.id in full else Space.AMPLE)
    assert write(cluster, 30, slow(1), every=50) == outcome


def test_a_node_that_has_led_well_since_its_return_does_not_blame_the_role():
    """Node 1 gets the leadership back and is quick for 10 s.

    Its later slowness is no circle, so it hands over again.
    """
    cluster = led_by_1()
    write(cluster, 5, slow(1), every=50)
    write(cluster, 5, slow())
    cluster[2].raft.transfer_leadership(1)
    assert write(cluster, 10, slow()) == (1, 3)
    assert write(cluster, 10, slow(1)) == (3, 4)


def test_single_late_writes_do_not_keep_a_circle_in_memory(monkeypatch):
    """A circle is forgotten after 20 s here, although node 1 has one late write every 5 s. It then hands over again."""
    monkeypatch.setattr("raftkv.raft.slow_leader.FORGET_TIMEOUTS", 50)
    cluster = led_by_1()
    assert write(cluster, 12, lambda node: 20 * (node.role is Role.LEADER), every=20) == (1, 3)
    write(cluster, 30, lambda node: 8 * (node.id == 1 and node.raft.now % 500 < 50), every=50)
    assert write(cluster, 10, slow(1)) == (2, 4)


def test_a_circle_is_remembered_however_long_the_cluster_has_run(monkeypatch):
    """The 20 s after which a circle is forgotten count from the last slow writes, and not from the
    start of the node.
    """
    monkeypatch.setattr("raftkv.raft.slow_leader.FORGET_TIMEOUTS", 50)
    cluster = led_by_1()
    write(cluster, 30, slow(), every=50)
    assert write(cluster, 30, lambda node: 20 * (node.role is Role.LEADER), every=20) == (1, 3)
