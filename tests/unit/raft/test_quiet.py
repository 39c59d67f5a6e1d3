"""Quiet heartbeats: when an idle leader asks for replies, and that no timeout changes."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Heartbeat, HeartbeatReply
from raftkv.raft.types import Role
from tests.unit.raft.harness import Cluster

LEADER, FOLLOWER = 1, 2


def idle_cluster(election_ticks: int = 40, *, is_quiet: bool = True) -> Cluster:
    """Return an idle cluster right after a heartbeat that has asked for replies."""
    cluster = Cluster(config=RaftConfig(election_ticks=election_ticks, quiet_heartbeats=is_quiet))
    raft = cluster.elect(LEADER).raft
    cluster.tick(110)
    token = raft.heartbeat_token
    while raft.heartbeat_token == token:
        cluster.tick()
    return cluster


def next_heartbeats(cluster: Cluster, ticks: int) -> str:
    """Return "?" for each heartbeat to the follower that asks for a reply, and "." for each quiet one."""
    sent = []
    cluster.delivered = lambda envelope, _: sent.append(envelope)
    cluster.tick(ticks)
    tokens = [each.message.token for each in sent if each.to == FOLLOWER and isinstance(each.message, Heartbeat)]
    return "".join("?" if token else "." for token in tokens)


@pytest.mark.parametrize(
    ("election_ticks", "expected"), [(40, "...?...?"), (39, "..?..?.."), (25, ".?.?.?.?"), (19, "????????")]
)
def test_an_idle_leader_asks_twice_per_election_timeout(election_ticks: int, expected: str) -> None:
    assert next_heartbeats(idle_cluster(election_ticks), 40) == expected


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (lambda cluster: cluster.propose("x"), "?...?"),
        (lambda cluster: cluster[LEADER].raft.peer_unreachable(3), "??..."),
        (lambda cluster: cluster.isolate(3), "...??"),
    ],
    ids=["write", "broken stream", "silent follower"],
)
def test_a_leader_asks_whenever_it_lacks_a_reply(event: Callable[[Cluster], object], expected: str) -> None:
    cluster = idle_cluster()
    event(cluster)
    assert next_heartbeats(cluster, 25) == expected


def test_a_read_whose_round_is_lost_is_confirmed_by_the_next_heartbeat() -> None:
    cluster = idle_cluster()
    raft = cluster[LEADER].raft
    cluster.isolate(LEADER)
    raft.read_index(1)
    cluster.settle()
    cluster.heal()
    assert raft.reads.has_rounds
    cluster.tick(5)
    assert not raft.reads.has_rounds


def test_replies_that_take_most_of_an_election_timeout_keep_the_leader() -> None:
    cluster = idle_cluster()
    raft, delayed = cluster[LEADER].raft, []
    for delay_ticks in (10, 30):
        for _ in range(100):
            cluster.drop = lambda each, due=raft.now + delay_ticks: (
                isinstance(each.message, HeartbeatReply) and not delayed.append((due, each))
            )
            cluster.tick()
            while delayed and delayed[0][0] <= raft.now:
                _, envelope = delayed.pop(0)
                raft.step(envelope.sender, envelope.message)
            assert raft.role is Role.LEADER


@pytest.mark.parametrize("idle_ticks", range(0, 20, 3))
def test_a_partitioned_idle_leader_is_noticed_no_later(idle_ticks: int) -> None:
    def ticks_until_noticed(*, is_quiet: bool) -> list[int]:
        cluster = idle_cluster(is_quiet=is_quiet)
        cluster.tick(idle_ticks)
        cluster.isolate(LEADER)
        ticks = [0, 0]
        for _ in range(50):
            ticks = [
                count + (cluster[node].raft.leader == LEADER)
                for count, node in zip(ticks, (LEADER, FOLLOWER), strict=True)
            ]
            cluster.tick()
        return ticks

    (by_leader, by_follower), (plain_leader, plain_follower) = (
        ticks_until_noticed(is_quiet=each) for each in (True, False)
    )
    assert by_leader <= plain_leader <= 40
    assert by_follower == plain_follower <= 15
