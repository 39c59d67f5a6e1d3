"""Quiet heartbeats: an idle leader asks for replies to only some of its heartbeats, and no timeout changes.

A heartbeat whose `token` is 0 is *quiet*, and gets no reply. An idle leader asks for replies at least twice per
election timeout, and also whenever a follower has not answered, or has written entries since its last answer.

`Cluster()` has three real Raft nodes, with disks and a network in memory. `tick` lets time pass, and delivers all
messages at once, except those for which `cluster.drop` returns true. Heartbeats are 5 ticks apart, and the election
timeout is 40 ticks unless a test says otherwise.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Heartbeat, HeartbeatReply
from raftkv.raft.types import Role
from tests.unit.raft.harness import Cluster, Envelope

LEADER, FOLLOWER = 1, 2


def idle_cluster(election_ticks: int = 40, *, is_quiet: bool = True) -> Cluster:
    """Return an idle cluster right after a heartbeat that has asked for replies."""
    cluster = Cluster(config=RaftConfig(election_ticks=election_ticks, quiet_heartbeats=is_quiet))
    raft = cluster.elect(LEADER).raft
    # This is long enough for the followers to learn their shortest timeout, which is three heartbeat intervals.
    cluster.tick(110)
    token = raft.heartbeat_token
    while raft.heartbeat_token == token:
        cluster.tick()
    return cluster


def next_heartbeats(cluster: Cluster, ticks: int) -> str:
    """Let `ticks` pass.

    Return "?" for each heartbeat to the follower that asks for a reply, and "." for a quiet one.
    """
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
    """Without an event, the next five heartbeats would be "...?.". A silent follower is noticed only at the "?"."""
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
    """Replies to heartbeats take first 10 and then 30 of the 40 ticks after which a leader without
    a quorum steps down.
    """
    cluster = idle_cluster()
    raft = cluster[LEADER].raft
    delayed = []

    def delay_reply(due: int, envelope: Envelope) -> bool:
        is_reply = isinstance(envelope.message, HeartbeatReply)
        if is_reply:
            delayed.append((due, envelope))
        return is_reply

    for delay_ticks in (10, 30):
        for _ in range(100):
            cluster.drop = partial(delay_reply, raft.now + delay_ticks)
            cluster.tick()
            while delayed and delayed[0][0] <= raft.now:
                _, envelope = delayed.pop(0)
                raft.step(envelope.sender, envelope.message)
            assert raft.role is Role.LEADER


@pytest.mark.parametrize("idle_ticks", range(0, 20, 3))
def test_a_partitioned_idle_leader_is_noticed_no_later(idle_ticks: int) -> None:
    """Whenever the partition begins, quiet heartbeats delay neither the leader's stepping down nor
    a follower's suspicion.
    """

    def ticks_until_noticed(*, is_quiet: bool) -> list[int]:
        """Cut the leader off, and return for how many ticks the leader and the follower each believe that it leads."""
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

    by_leader, by_follower = ticks_until_noticed(is_quiet=True)
    plain_leader, plain_follower = ticks_until_noticed(is_quiet=False)
    # The bounds are the election timeout, and the follower's learned timeout.
    assert by_leader <= plain_leader <= 40
    assert by_follower == plain_follower <= 15
