"""Real `Replica` and `Raft` objects, with a fake disk, network and state machine that a test advances by hand.

The test delivers every message, and says when each disk has finished a write.
"""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.types import ConfState, Entry, Role
from raftkv.replica.effects import Effects, Forward, PeerMessage, Persist
from raftkv.replica.replica import Replica
from raftkv.sim.disk import SimLog
from raftkv.state.commands import decode_batch

CONFIG = RaftConfig(heartbeat_ticks=1, election_ticks=10, disk_stall_ticks=1000)


class SteppedReplica:
    """One replica. Its fake state machine answers each command with `(index, payload)`."""

    def __init__(self, node_id: int, voters: Iterable[int], **options: int) -> None:
        self.id = node_id
        self.log = SimLog(ConfState(tuple(voters)))
        self.options = options
        # The messages that were sent but not delivered yet, each with its receiver.
        self.out: list[tuple[int, PeerMessage]] = []
        # The writes that the disk has not finished yet.
        self.writes: list[Persist] = []
        # The applied entries.
        self.entries: list[Entry] = []
        # The callers that got a result, whose read may be served, or whose command has an unknown outcome.
        self.results: list[tuple[object, object]] = []
        self.reads: list[object] = []
        self.unknown: list[object] = []
        self.starts = 0
        self.start()

    def start(self) -> None:
        self.starts += 1
        raft = Raft(self.id, CONFIG, self.log, len(self.entries), Random(self.id))
        self.replica = Replica(raft, 100 * self.id + self.starts, **self.options)

    @property
    def raft(self) -> Raft:
        return self.replica.raft

    def crash(self) -> None:
        """Lose everything that is not on the disk, and start again."""
        self.out.clear()
        self.writes.clear()
        self.start()

    def turn(self) -> list[Effects]:
        """Do everything that can be done without finishing a write."""
        taken = []
        while (effects := self.replica.next_effects()) is not None:
            taken.append(effects)
            if effects.persist is not None:
                self.writes.append(effects.persist)
            self.out.extend(effects.send)
            results = []
            for apply in effects.apply:
                self.entries.append(apply.entry)
                results.append(
                    [[(apply.entry.index, payload) for _, _, payload in group.commands] for group in apply.groups]
                )
            answers = self.replica.applied(effects.apply, results)
            self.results.extend(answers.results)
            self.reads.extend(answers.reads)
            self.unknown.extend(answers.unknown_outcome_waiters)
        return taken

    def disk(self, count: int = 1000) -> None:
        """Finish the oldest `count` writes."""
        for write in self.writes[:count]:
            if write.snapshot_to_install is not None:
                self.log.install(write.snapshot_to_install, write.hard_state, "state")
                self.replica.installed(write.snapshot_to_install)
            self.log.append(None if write.snapshot_to_install else write.hard_state, write.entries)
            self.replica.persisted(write.number)
        del self.writes[:count]

    def work(self) -> None:
        """Do everything that can be done without a message, and finish all writes."""
        while self.turn() or self.writes:
            self.disk()

    def propose(self, payload: bytes) -> object:
        """Propose a command. Its payload also stands for the caller."""
        return self.replica.propose(1, payload, payload)

    def payloads(self) -> list[list[bytes]]:
        """Return the payloads of the commands in each applied entry. Entries without commands are left out."""
        by_entry = [
            [payload for group in decode_batch(entry.data) for _, _, payload in group.commands]
            for entry in self.entries
        ]
        return [payloads for payloads in by_entry if payloads]

    def answered(self) -> list[object]:
        """Return the callers that have got a result."""
        return [waiter for waiter, _ in self.results]

    def forwards(self) -> list[Forward]:
        """Return the undelivered messages with which this node forwards commands to a leader."""
        return [message for _, message in self.out if isinstance(message, Forward)]


class Table:
    """A cluster of the replicas 1 to `count`, and the messages between them. `options` go to each `Replica`."""

    def __init__(self, count: int, **options: int) -> None:
        voters = range(1, count + 1)
        self.nodes = {node_id: SteppedReplica(node_id, voters, **options) for node_id in voters}
        # These nodes neither get nor send messages. `settle` and `tick` also leave them frozen.
        self.cut: set[int] = set()

    def __getitem__(self, node_id: int) -> SteppedReplica:
        return self.nodes[node_id]

    def deliver(self, *kinds: type) -> bool:
        """Deliver the messages that were sent, or only those of `kinds`. Return whether any has arrived."""
        delivered = False
        for node in self.nodes.values():
            chosen = [(to, message) for to, message in node.out if not kinds or isinstance(message, kinds)]
            node.out = [pair for pair in node.out if pair not in chosen]
            for to, message in chosen:
                if node.id not in self.cut and to not in self.cut:
                    self.nodes[to].replica.receive(node.id, message)
                    delivered = True
        return delivered

    def settle(self) -> None:
        """Deliver and write until nothing is left to do without time passing."""
        while True:
            for node in self.nodes.values():
                if node.id not in self.cut:
                    node.work()
            if not self.deliver():
                return

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            for node in self.nodes.values():
                if node.id not in self.cut:
                    node.replica.tick()
            self.settle()

    def elect(self, node_id: int) -> SteppedReplica:
        """Make a node the leader. The others must not hear another leader."""
        self.nodes[node_id].raft.campaign()
        self.settle()
        assert self.nodes[node_id].raft.role is Role.LEADER
        self.tick()
        return self.nodes[node_id]
