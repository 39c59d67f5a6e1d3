"""Nodes that handle quiet heartbeats ahead of their ticks behave like nodes that get every tick on time."""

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
        self.ahead = Counter[int]()
        self.shortcuts = Counter[str]()

    def wake(self, *nodes: int) -> None:
        for node in nodes:
            for _ in range(self.ahead.pop(node, 0)):
                self[node].raft.tick()

    def deliver(self, envelope: Envelope) -> bool:
        raft, is_cut = self[envelope.to].raft, (envelope.sender, envelope.to) in self.cuts
        if not is_cut and quiet.receive_ahead(raft, envelope.sender, envelope.message, self.ahead[envelope.to]):
            self.shortcuts["received"] += 1
            return True
        self.wake(envelope.to)
        return super().deliver(envelope)

    def tick(self, ticks: int = 1, *, only: int = 0) -> None:
        for node in self:
            self.ahead[node.id] += 1
            raft, ahead = node.raft, self.ahead[node.id]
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
    config, draw = RaftConfig(quiet_heartbeats=True), random.Random(seed)
    plain, sleepy = Cluster(config=config, seed=seed), SleepyCluster(config, seed)
    for _ in range(40):
        event, node, ticks = draw.choice(("write", "isolate", "heal", "heal")), draw.randint(1, 3), draw.randint(1, 60)
        for cluster in (plain, sleepy):
            if event == "write" and cluster.leader():
                cluster.propose("x")
            elif event != "write":
                cluster.isolate(node) if event == "isolate" else cluster.heal()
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
    cluster = Cluster()
    cluster.elect(1)
    cluster.tick()
    raft = cluster[2].raft
    assert not quiet.receive_ahead(raft, sender, Heartbeat(term, commit, token), 3)
    assert quiet.receive_ahead(raft, 1, Heartbeat(1, 1, 0), 3)
