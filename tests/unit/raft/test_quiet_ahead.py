"""Nodes that handle quiet heartbeats ahead of their ticks behave like nodes that get every tick on time.

A *quiet* heartbeat has the token 0, and asks for no reply. To save work, an idle server delivers ticks to Raft late and
in batches. `quiet.send_ahead` and `quiet.receive_ahead` send and receive a quiet heartbeat without first delivering the
overdue ticks, whose number they are told. They return a false value if Raft itself must handle the situation.

`Cluster()` has the real Raft nodes 1 to 3, with disks and a network in memory. Its `tick` ticks every node, and then
delivers all messages.
"""

from __future__ import annotations

import random
from collections import Counter

import pytest

from raftkv.raft import quiet
from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Heartbeat
from raftkv.raft.types import Role
from tests.unit.raft.harness import Cluster, Envelope


class SleepyCluster(Cluster):
    """Its nodes get their ticks only when a timer is due, or before an event other than a quiet heartbeat."""

    def __init__(self, config: RaftConfig, seed: int) -> None:
        super().__init__(config=config, seed=seed)
        # `ahead` counts each node's overdue ticks, and `shortcuts` how often the two functions have succeeded.
        self.ahead = Counter[int]()
        self.shortcuts = Counter[str]()

    def wake(self, *nodes: int) -> None:
        """Give these nodes their overdue ticks."""
        for node in nodes:
            for _ in range(self.ahead.pop(node, 0)):
                self[node].raft.tick()

    def deliver(self, envelope: Envelope) -> bool:
        raft = self[envelope.to].raft
        is_cut = (envelope.sender, envelope.to) in self.cuts
        if not is_cut and quiet.receive_ahead(raft, envelope.sender, envelope.message, self.ahead[envelope.to]):
            self.shortcuts["received"] += 1
            return True
        self.wake(envelope.to)
        return super().deliver(envelope)

    def tick(self, ticks: int = 1, *, only: int = 0) -> None:
        for node in self:
            self.ahead[node.id] += 1
            raft = node.raft
            ahead = self.ahead[node.id]
            # A follower's timer is due only when the next heartbeat is two ticks late.
            elapsed = raft.heartbeat_elapsed if node.role is Role.LEADER else raft.election_elapsed - 2
            if heartbeat := quiet.send_ahead(raft, ahead):
                self.shortcuts["sent"] += 1
                for peer in raft.progress:
                    self.send(node.id, peer, heartbeat)
            elif elapsed + ahead >= raft.config.heartbeat_ticks or not raft.leader:
                self.wake(node.id)
        self.settle()


@pytest.mark.parametrize("seed", range(10))
def test_the_shortcuts_change_nothing(seed: int) -> None:
    """Two clusters with one seed go through 40 random writes and partitions, and their states stay equal."""
    config = RaftConfig(quiet_heartbeats=True)
    draw = random.Random(seed)
    plain = Cluster(config=config, seed=seed)
    sleepy = SleepyCluster(config, seed)
    for _ in range(40):
        event = draw.choice(("write", "isolate", "heal", "heal"))
        node = draw.randint(1, 3)
        ticks = draw.randint(1, 60)
        for cluster in (plain, sleepy):
            if event == "write" and cluster.leader():
                cluster.propose("x")
            elif event == "isolate":
                cluster.isolate(node)
            elif event == "heal":
                cluster.heal()
            for _ in range(ticks):
                cluster.tick()
        sleepy.wake(1, 2, 3)
        assert list(map(state_of, sleepy)) == list(map(state_of, plain))
    assert min(sleepy.shortcuts["sent"], sleepy.shortcuts["received"]) > 10


def state_of(node) -> tuple[object, ...]:
    raft = node.raft
    timers = (raft.now, raft.election_elapsed, raft.heartbeat_elapsed, raft.learned_timeout.ticks)
    return raft.status(), raft.heartbeat_token, timers


@pytest.mark.parametrize(
    ("sender", "term", "commit", "token"), [(3, 1, 1, 0), (1, 2, 1, 0), (1, 0, 1, 0), (1, 1, 2, 0), (1, 1, 1, 9)]
)
def test_a_heartbeat_with_news_is_left_to_raft(sender: int, term: int, commit: int, token: int) -> None:
    """Node 2 follows node 1 in term 1, with commit index 1.

    Each case differs from that in one field, or asks for a reply.
    """
    cluster = Cluster()
    cluster.elect(1)
    cluster.tick()
    raft = cluster[2].raft
    assert not quiet.receive_ahead(raft, sender, Heartbeat(term, commit, token), 3)
    # A heartbeat without any news takes the shortcut.
    assert quiet.receive_ahead(raft, 1, Heartbeat(1, 1, 0), 3)
