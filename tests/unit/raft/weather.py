"""Runs real Raft nodes with production's settings on fake machines that stall and fake links that
delay, as TCP does.
"""

import random
from collections import defaultdict, deque

from raftkv.raft.config import RaftConfig
from tests.unit.raft.harness import Cluster

SECOND = 100  # ticks


def never(_random):
    return 0


class Weather:
    """A cluster that node 1 has led for 4 s, on links that hold messages back but neither lose nor reorder them.

    `stall` draws for how many ticks a node stops after a tick, and `delay` for how many a message is under way. Both
    draw 0 until a test replaces them. `stalled_until` freezes a single node.
    """

    def __init__(self, size=3, seed=0):
        self.cluster = Cluster(size, config=RaftConfig.for_node(), seed=seed)
        self.cluster.elect(1)
        self.stall = self.delay = never
        self.now = 0
        self.stalled_until, self.cut_until = defaultdict(int), defaultdict(int)
        self._stalls, self._delays = random.Random(seed), random.Random(seed)
        self._links = defaultdict(deque)
        self.run(4 * SECOND)

    @property
    def elections(self):
        """The number of terms that have begun since the first."""
        return max(node.raft.term for node in self.cluster) - 1

    def cut(self, these, those, ticks):
        """Hold back all messages between two groups of nodes for `ticks`."""
        for a in these:
            for b in those:
                self.cut_until[a, b] = self.cut_until[b, a] = self.now + ticks

    def run(self, ticks):
        for _ in range(ticks):
            self.now += 1
            self._deliver()
            for node in self.cluster:
                if self.stalled_until[node.id] <= self.now:
                    node.raft.tick()
                    self.stalled_until[node.id] = self.now + self.stall(self._stalls)
            self._deliver()

    def _deliver(self):
        cluster = self.cluster
        cluster.work()
        while cluster.wire:
            envelope = cluster.wire.popleft()
            self._links[envelope.sender, envelope.to].append((self.now + self.delay(self._delays), envelope))
        for link, queue in self._links.items():
            while queue and max(queue[0][0], self.cut_until[link], self.stalled_until[link[1]]) <= self.now:
                cluster.deliver(queue.popleft()[1])

    def ticks_until_next_leader(self):
        began, term = self.now, self.elections + 1
        while (leader := self.cluster.leader()) is None or leader.raft.term <= term:
            self.run(1)
            assert self.now - began < 10 * SECOND
        return self.now - began

    def failover_ticks(self):
        """Cut the leader off, and return the number of ticks until another node leads."""
        self.cut([self.cluster.leader().id], self.cluster.nodes, 100 * SECOND)
        return self.ticks_until_next_leader()
