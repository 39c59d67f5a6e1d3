"""When a node counts as idle, and how many ticks it may sleep through.

`Cluster` holds three real Raft cores, and `tick` advances them all and delivers their messages. `ticks_to_sleep` is 1
for a node that must stay awake. A node is idle after IDLE_AFTER_TICKS without work. An idle follower allows a heartbeat
to be HEARTBEAT_SLACK_TICKS late, and no node sleeps longer than SLEEP_TICKS_MAX.
"""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.replica.effects import Apply
from raftkv.server.runtime.idleness import (
    HEARTBEAT_SLACK_TICKS,
    IDLE_AFTER_TICKS,
    SETTLE_TICKS,
    SLEEP_TICKS_MAX,
    Idleness,
)
from raftkv.state.commands import CommandKind
from tests.unit.raft.harness import Cluster

LEADER, FOLLOWER = 1, 2


def idle_cluster(node_id: int, heartbeat_ticks: int = 5, election_ticks: int = 40) -> tuple[Cluster, Idleness]:
    """Return an idle cluster right after a heartbeat, and the `Idleness` of one of its nodes."""
    cluster = Cluster(config=RaftConfig(heartbeat_ticks=heartbeat_ticks, election_ticks=election_ticks))
    leader = cluster.elect(LEADER)
    idleness = Idleness(cluster[node_id].raft)
    assert idleness.ticks_to_sleep() == 1
    cluster.tick(IDLE_AFTER_TICKS)
    while leader.raft.heartbeat_elapsed:
        cluster.tick()
    return cluster, idleness


@pytest.mark.parametrize(("node_id", "slack_ticks"), [(LEADER, 0), (FOLLOWER, HEARTBEAT_SLACK_TICKS)])
def test_an_idle_node_sleeps_until_the_next_heartbeat(node_id: int, slack_ticks: int) -> None:
    cluster, idleness = idle_cluster(node_id)
    for ticks_to_heartbeat in (5, 4, 3, 2, 1, 5):
        assert idleness.ticks_to_sleep() == ticks_to_heartbeat + slack_ticks
        cluster.tick()


@pytest.mark.parametrize("node_id", [LEADER, FOLLOWER])
def test_rare_heartbeats_do_not_delay_periodic_work(node_id: int) -> None:
    _, idleness = idle_cluster(node_id, heartbeat_ticks=30)
    assert idleness.ticks_to_sleep() == SLEEP_TICKS_MAX


@pytest.mark.parametrize("node_id", [LEADER, FOLLOWER])
@pytest.mark.parametrize(
    ("kinds", "ticks"),
    [
        (None, IDLE_AFTER_TICKS),
        ([], IDLE_AFTER_TICKS),
        ([CommandKind.LEASE_CHECKPOINT, CommandKind.PUT], IDLE_AFTER_TICKS),
        ([CommandKind.LEASE_CHECKPOINT], SETTLE_TICKS),
    ],
)
def test_work_keeps_a_node_awake_for_a_while(node_id: int, kinds: list[CommandKind] | None, ticks: int) -> None:
    """`kinds` are the commands of an applied entry, and None stands for a request that needs no entry.

    Nobody waits for a lease checkpoint, so an entry with nothing else keeps the node awake only for SETTLE_TICKS.
    """
    cluster, idleness = idle_cluster(node_id)
    if kinds is None:
        idleness.mark_busy()
    else:
        cluster.propose("x")
        cluster.tick(5)
        log = cluster[node_id].raft.log
        groups = [SimpleNamespace(commands=[(1, kind, b"")]) for kind in kinds]
        idleness.on_apply([Apply(log.slice(log.last, log.last + 1, 1_000)[0], groups)])
    for _ in range(ticks):
        assert idleness.ticks_to_sleep() == 1
        cluster.tick()
    assert idleness.ticks_to_sleep() > 1


def test_a_follower_stays_awake_once_a_heartbeat_is_overdue() -> None:
    cluster, idleness = idle_cluster(FOLLOWER)
    cluster.isolate(FOLLOWER)
    cluster.tick(idleness.ticks_to_sleep())
    for _ in range(200):
        assert idleness.ticks_to_sleep() <= 1
        cluster.tick()
    assert not cluster[FOLLOWER].raft.leader


def test_a_leader_stays_awake_during_a_transfer() -> None:
    cluster, idleness = idle_cluster(LEADER)
    cluster[LEADER].raft.transfer_leadership(FOLLOWER)
    assert idleness.ticks_to_sleep() == 1


def test_a_follower_wakes_up_before_a_short_election_timeout() -> None:
    """With a heartbeat at every tick, the follower learns a short timeout, and must not sleep through it."""
    cluster, idleness = idle_cluster(FOLLOWER, heartbeat_ticks=1)
    assert idleness.ticks_to_sleep() < cluster[FOLLOWER].raft.learned_timeout.ticks
