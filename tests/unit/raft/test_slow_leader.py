"""A leader hands over if a majority's disks are clearly and steadily quicker, and otherwise stays."""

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
    """Propose at intervals, while a node's syncs take `sync_ticks(node)`. Return the leader and its term."""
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
    return lambda node: ticks if node.id in nodes else others


@pytest.mark.slow
@pytest.mark.parametrize("every", [2, 50, 300])
@pytest.mark.parametrize("ticks", [6, 20, 35])
def test_a_slow_leader_hands_over_once_within_ten_seconds(every, ticks):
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
    _, term = write(led_by_1(5), 90, lambda node: 20 * (node.role is Role.LEADER), every=20)
    assert term == 3


def test_a_node_that_is_still_slow_hands_over_again():
    cluster = led_by_1()
    write(cluster, 5, slow(1), every=50)
    cluster[2].raft.transfer_leadership(1)
    assert write(cluster, 2, slow(1)) == (1, 3)
    assert write(cluster, 8, slow(1)) == (3, 4)


def test_another_successor_is_tried_if_one_does_not_campaign():
    cluster = led_by_1()
    cluster[2].raft.bar("it must not lead")
    assert write(cluster, 12, slow(1)) == (3, 2)


@pytest.mark.parametrize("slow_node", [2, 3, 4, 5])
def test_a_slow_follower_campaigns_last(slow_node):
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
    cluster = led_by_1()
    for node in cluster:
        node.raft.room.has_alarm = True
        node.raft.room.set_own(Space.SHORT if node.id in full else Space.AMPLE)
    assert write(cluster, 30, slow(1), every=50) == outcome


def test_a_node_that_has_led_well_since_its_return_does_not_blame_the_role():
    cluster = led_by_1()
    write(cluster, 5, slow(1), every=50)
    write(cluster, 5, slow())
    cluster[2].raft.transfer_leadership(1)
    assert write(cluster, 10, slow()) == (1, 3)
    assert write(cluster, 10, slow(1)) == (3, 4)


def test_single_late_writes_do_not_keep_a_circle_in_memory(monkeypatch):
    monkeypatch.setattr("raftkv.raft.slow_leader.FORGET_TIMEOUTS", 50)
    cluster = led_by_1()
    assert write(cluster, 12, lambda node: 20 * (node.role is Role.LEADER), every=20) == (1, 3)
    write(cluster, 30, lambda node: 8 * (node.id == 1 and node.raft.now % 500 < 50), every=50)
    assert write(cluster, 10, slow(1)) == (2, 4)


def test_a_circle_is_remembered_however_long_the_cluster_has_run(monkeypatch):
    monkeypatch.setattr("raftkv.raft.slow_leader.FORGET_TIMEOUTS", 50)
    cluster = led_by_1()
    write(cluster, 30, slow(), every=50)
    assert write(cluster, 30, lambda node: 20 * (node.role is Role.LEADER), every=20) == (1, 3)
