"""A cluster of real `Raft` objects, with a fake disk, network and state machine that a test controls.

A disk loses its unfinished writes in a crash, and a state machine is just the list of the applied entries. Nothing
happens by itself. `Cluster.settle` completes all writes and delivers all messages, and `Cluster.tick` lets time pass. A
node handles a Ready as `raftkv.raft.ready` asks of a driver.
"""

from __future__ import annotations

import copy
import random
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import InstallSnapshot, Message
from raftkv.raft.quorum import quorum_size
from raftkv.raft.ready import RaftEvent, Ready
from raftkv.raft.types import (
    UNKNOWN_DIRECTORY,
    Compacted,
    ConfState,
    DirectoryIdentity,
    Entry,
    EntryKind,
    HardState,
    NodeId,
    Role,
    SnapshotMeta,
)

FAST = RaftConfig(heartbeat_ticks=1, election_ticks=10, disk_stall_ticks=10, read_retry_ticks=3, split_vote_ticks=3)
"""Short times keep the tests fast; the proportions are those of the defaults."""


class FakeDisk:
    """The durable data of one node: a `LogReader`, and the state as of its last sync."""

    def __init__(self, conf: ConfState) -> None:
        self.hard_state = HardState(0, 0, 0)
        self.meta = SnapshotMeta(0, 0, conf)
        self.log: list[Entry] = []
        self.state: list[Entry] = []  # what the state machine had applied at its last sync
        self.reads = 0  # how often entries were read back

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.meta.conf

    def first_index(self) -> int:
        return self.meta.index + 1

    def last_index(self) -> int:
        return self.meta.index + len(self.log)

    def term(self, index: int) -> int:
        if index == self.meta.index:
            return self.meta.term
        if index < self.meta.index:
            raise Compacted(index)
        return self.log[index - self.first_index()].term

    def entries(self, low: int, high: int, bytes_max: int) -> list[Entry]:
        if low < self.first_index():
            raise Compacted(low)
        self.reads += 1
        found: list[Entry] = []
        size = 0
        for entry in self.log[low - self.first_index() : high - self.first_index()]:
            size += len(entry.data) + 32
            if found and size > bytes_max:
                break
            found.append(entry)
        return found

    def snapshot(self) -> SnapshotMeta:
        return self.meta

    def write(self, ready: Ready, states: dict[tuple[int, int], list[Entry]]) -> None:
        """Write what a Ready asks for, atomically and synced."""
        if ready.snapshot_to_install is not None:
            self.meta = ready.snapshot_to_install
            self.log = []
            self.state = list(states[ready.snapshot_to_install.index, ready.snapshot_to_install.term])
        if ready.entries:
            keep = ready.entries[0].index - self.first_index()
            assert 0 <= keep <= len(self.log), "a hole on disk"
            self.log = self.log[:keep] + list(ready.entries)
        if ready.hard_state is not None:
            assert ready.hard_state.term >= self.hard_state.term
            self.hard_state = ready.hard_state

    def compact(self, meta: SnapshotMeta) -> None:
        """Drop the entries up to `meta.index`."""
        self.log = self.log[meta.index - self.meta.index :]
        self.meta = meta


@dataclass
class Envelope:
    """A message that has not arrived yet."""

    sender: NodeId
    to: NodeId
    message: Message
    directory: DirectoryIdentity = UNKNOWN_DIRECTORY
    """The sender's directory."""


@dataclass
class Write:
    """A Ready that is being written, and the messages that wait for it."""

    ready: Ready
    messages_when_durable: list[tuple[NodeId, Message]]


@dataclass
class SteppedRaft:
    """One node: a real `Raft`, its disk, and its state machine, which is the list `state` of all applied entries."""

    id: NodeId
    disk: FakeDisk
    raft: Raft
    cluster: Cluster
    writes: deque[Write] = field(default_factory=deque)
    state: list[Entry] = field(default_factory=list)
    # The confirmed reads, each as (context, read index), and the contexts of the reads that Raft has given up.
    reads: list[tuple[int, int]] = field(default_factory=list)
    dropped_reads: list[int] = field(default_factory=list)
    events: list[RaftEvent] = field(default_factory=list)
    up: bool = True
    # With `slow_disk`, writes wait until the test calls `persist`.
    slow_disk: bool = False
    # With `slow_apply`, committed entries wait in `unapplied` until the test calls `apply`.
    slow_apply: bool = False
    unapplied: list[Entry] = field(default_factory=list)
    directory: DirectoryIdentity = UNKNOWN_DIRECTORY

    @property
    def role(self) -> Role:
        return self.raft.role

    @property
    def data(self) -> list[bytes]:
        """The applied commands that are not empty."""
        return [entry.data for entry in self.state if entry.kind is EntryKind.NORMAL and entry.data]

    def log(self) -> list[Entry]:
        """Return all entries that this node has in memory or on disk, after the compacted prefix."""
        log = self.raft.log
        found: list[Entry] = []
        while log.first + len(found) <= log.last:
            found.extend(log.slice(log.first + len(found), log.last + 1, 1 << 30) or ())
        return found

    def take(self) -> bool:
        """Do what one Ready asks for, except for the write. Return whether there was a Ready."""
        if not (self.up and self.raft.has_ready()):
            return False
        ready = self.raft.ready()
        self.cluster.watch(self, ready)
        self.events.extend(ready.events)
        self.reads.extend(ready.reads)
        self.dropped_reads.extend(ready.dropped_reads)
        for to, message in ready.messages:
            self.cluster.send(self.id, to, message)
        if ready.must_sync:
            self.writes.append(Write(ready, list(ready.messages_when_durable)))
        elif ready.messages_when_durable:
            assert self.writes, "messages wait for a write that nobody makes"
            self.writes[-1].messages_when_durable.extend(ready.messages_when_durable)
        self.unapplied.extend(ready.committed)
        if not self.slow_apply:
            self.apply()
        for peer, index in ready.send_snapshots:
            self.cluster.send_snapshot(self, peer, index)
        return True

    def persist(self) -> bool:
        """Finish the oldest write, and send the messages that waited for it. Return whether there was a write."""
        if not (self.up and self.writes):
            return False
        write = self.writes.popleft()
        self.disk.write(write.ready, self.cluster.states)
        if write.ready.snapshot_to_install is not None:
            self.state = list(self.disk.state)
            self.unapplied = [entry for entry in self.unapplied if entry.index > write.ready.snapshot_to_install.index]
        self.raft.persisted(write.ready.number)
        for to, message in write.messages_when_durable:
            self.cluster.send(self.id, to, message)
        return True

    def apply(self) -> None:
        """Apply all committed entries."""
        entries, self.unapplied = self.unapplied, []
        for entry in entries:
            assert entry.index == (self.state[-1].index if self.state else 0) + 1, "applied out of order"
            self.state.append(entry)
            if entry.kind is EntryKind.CONF_CHANGE:
                self.raft.apply_conf_change(entry)
            self.raft.applied_to(entry.index)

    def compact(self, index: int | None = None) -> None:
        """Make the state durable, and drop the log up to `index` (default: all that is applied)."""
        applied = self.state[-1].index if self.state else 0
        index = applied if index is None else index
        assert index <= applied
        if index > self.disk.meta.index:
            self.disk.state = list(self.state)
            self.disk.compact(SnapshotMeta(index, self.disk.term(index), self.raft.conf_at(index)))
            self.raft.compacted(index)

    def crash(self) -> None:
        """Lose everything that is not on disk."""
        self.up = False
        self.writes.clear()
        self.unapplied.clear()

    def restart(self) -> None:
        """Recover from the disk."""
        self.crash()
        self.state = list(self.disk.state)
        applied = self.state[-1].index if self.state else 0
        self.raft = Raft(self.id, self.raft.config, self.disk, applied, self.raft.random, self.directory)
        self.up = True

    def lose_disk(self) -> None:
        """Restart with an empty disk and the conf state of a first start."""
        self.crash()
        self.disk = FakeDisk(self.cluster.conf)
        self.directory = self.cluster.new_directory()
        self.restart()

    def copy_disk(self) -> FakeDisk:
        """Return a copy of the disk as it is now."""
        return copy.deepcopy(self.disk)

    def put_back(self, disk: FakeDisk, directory: DirectoryIdentity | None = None) -> None:
        """Restart with an earlier copy of the disk. The node notices that it is a copy, unless `directory` is given."""
        self.crash()
        self.disk = copy.deepcopy(disk)
        self.directory = self.directory.renewed(self.cluster.new_directory().id) if directory is None else directory
        self.restart()

    def greet(self, peer: NodeId) -> None:
        """Open a stream to `peer` and introduce this node."""
        self.cluster[peer].raft.peer_connected(self.id, self.directory, self.raft.term, self.raft.log.durable)


class Cluster:
    """The nodes 1 to `size`, and the network between them.

    A test may set three hooks. `drop` decides whether a message is lost, `watch` sees each Ready before it is handled,
    and `delivered` sees each message, with whether it has arrived.
    """

    def __init__(
        self,
        size: int = 3,
        *,
        learners: Iterable[NodeId] = (),
        config: RaftConfig = FAST,
        configs: dict[NodeId, RaftConfig] | None = None,
        seed: int = 0,
        directories: bool = False,
        founding: bool = False,
    ) -> None:
        """
        Args:
            size: the number of members.
            learners: the members that do not vote.
            config: the settings of all nodes but those in `configs`.
            configs: the settings of single nodes.
            seed: determines the random timeouts.
            directories: whether each disk has an ID. Otherwise, no directory is ever recorded.
            founding: whether the cluster has yet to go through its bootstrap. This implies `directories`.
        """
        self.random = random.Random(seed)
        self.config = config
        self.nodes: dict[NodeId, SteppedRaft] = {}
        self.wire: deque[Envelope] = deque()
        self.cuts: set[tuple[NodeId, NodeId]] = set()  # (sender, receiver)
        self.states: dict[tuple[int, int], list[Entry]] = {}  # the content of snapshots
        self.drop: Callable[[Envelope], bool] = lambda envelope: False
        self.watch: Callable[[SteppedRaft, Ready], None] = lambda node, ready: None
        self.delivered: Callable[[Envelope, bool], None] = lambda envelope, ok: None
        learners = tuple(learners)
        voters = tuple(node for node in range(1, size + 1) if node not in learners)
        founders = voters[: quorum_size(len(voters))] if founding else ()
        self.conf = ConfState(voters, learners=learners, founders=founders)
        # This is the last directory ID that was handed out, or 0 if the nodes have no such IDs.
        self._stores = 1000 if directories or founding else 0
        for node in range(1, size + 1):
            self.add(node, self.conf, (configs or {}).get(node))

    def add(self, node_id: NodeId, conf: ConfState, config: RaftConfig | None = None) -> SteppedRaft:
        """Start a node with an empty disk."""
        disk = FakeDisk(conf)
        directory = self.new_directory()
        raft = Raft(node_id, config or self.config, disk, 0, random.Random(self.random.getrandbits(32)), directory)
        node = self.nodes[node_id] = SteppedRaft(node_id, disk, raft, self, directory=directory)
        return node

    def new_directory(self) -> DirectoryIdentity:
        """Return the identity of a new, empty disk."""
        if not self._stores:
            return UNKNOWN_DIRECTORY
        self._stores += 1
        return DirectoryIdentity(self._stores)

    def __getitem__(self, node_id: NodeId) -> SteppedRaft:
        return self.nodes[node_id]

    def __iter__(self) -> Iterator[SteppedRaft]:
        return iter(self.nodes.values())

    # The network.

    def send(self, sender: NodeId, to: NodeId, message: Message) -> None:
        """Put a message on the wire."""
        self.wire.append(Envelope(sender, to, message, self.nodes[sender].directory))

    def send_snapshot(self, node: SteppedRaft, peer: NodeId, index: int) -> None:
        """Send a snapshot of the sender's state. It arrives as one message."""
        applied = node.state[-1]
        assert applied.index >= index
        meta = SnapshotMeta(applied.index, applied.term, node.raft.conf_at(applied.index))
        self.states[meta.index, meta.term] = list(node.state)
        self.send(node.id, peer, InstallSnapshot(node.raft.term, meta))

    def deliver(self, envelope: Envelope) -> bool:
        """Deliver one message, unless it is lost. Return whether it has arrived."""
        node = self.nodes.get(envelope.to)
        lost = (envelope.sender, envelope.to) in self.cuts or node is None or not node.up or self.drop(envelope)
        self.delivered(envelope, not lost)
        if node is not None and not lost:
            node.raft.step(envelope.sender, envelope.message, envelope.directory)
        if isinstance(envelope.message, InstallSnapshot):
            sender = self.nodes[envelope.sender]
            if sender.up:
                sender.raft.snapshot_sent(envelope.to, envelope.message.meta.index, not lost)
        return not lost

    def cut(self, *groups: Iterable[NodeId]) -> None:
        """Deliver messages only within each group. A node that is in no group reaches nobody."""
        of = {node: number for number, group in enumerate(groups) for node in group}
        self.cuts = {
            (a, b) for a in self.nodes for b in self.nodes if a != b and (a not in of or b not in of or of[a] != of[b])
        }

    def isolate(self, node: NodeId) -> None:
        """Cut all links of `node`."""
        self.cut([node], [other for other in self.nodes if other != node])

    def block(self, sender: NodeId, to: NodeId) -> None:
        """Cut the link from `sender` to `to`, but not the opposite one."""
        self.cuts.add((sender, to))

    def heal(self) -> None:
        """Deliver all messages again."""
        self.cuts.clear()
        self.drop = lambda envelope: False

    # Progress.

    def work(self) -> bool:
        """Let every node do what it can without the network. Return whether anything was done."""
        done = False
        for node in self.nodes.values():
            while node.take() or (not node.slow_disk and node.persist()):
                done = True
        return done

    def settle(self) -> None:
        """Deliver and write until nothing is left to do without time passing."""
        for _ in range(10_000):
            done = self.work()
            if not self.wire and not done:
                return
            for _ in range(len(self.wire)):
                self.deliver(self.wire.popleft())
        raise AssertionError("the cluster does not come to rest")

    def tick(self, ticks: int = 1, *, only: NodeId = 0) -> None:
        """Let time pass, and settle after each tick."""
        for _ in range(ticks):
            for node in self.nodes.values():
                if node.up and only in (0, node.id):
                    node.raft.tick()
            self.settle()

    def elect(self, node: NodeId) -> SteppedRaft:
        """Make `node` the leader; a current leader transfers its leadership."""
        for _ in range(100):
            if self[node].role is Role.LEADER and self.leader() is self[node]:
                return self[node]
            leader = self.leader()
            if leader is not None and self[node].raft.leader == leader.id:
                leader.raft.transfer_leadership(node)
            else:
                self[node].raft.campaign()
            self.settle()
            if self[node].role is not Role.LEADER:
                self.tick()
        raise AssertionError(f"{node} is not elected")

    def leader(self) -> SteppedRaft | None:
        """Return the running leader of the latest term that has one."""
        leaders = [node for node in self.nodes.values() if node.up and node.role is Role.LEADER]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    def wait_leader(self, ticks: int = 200, among: Iterable[NodeId] | None = None) -> SteppedRaft:
        """Let time pass until there is a leader whose term has committed something."""
        for _ in range(ticks):
            leader = self.leader()
            if (
                leader is not None
                and leader.raft.commit >= leader.raft.term_start_index
                and (among is None or leader.id in among)
            ):
                return leader
            self.tick()
        raise AssertionError(f"no leader within {ticks} ticks: {[node.raft.status() for node in self.nodes.values()]}")

    def propose(self, data: str, node: NodeId = 0) -> int:
        """Propose a command on the leader (or on `node`), settle, and return the entry's index."""
        leader = self[node] if node else self.leader()
        assert leader is not None
        _, index = leader.raft.propose([data.encode()])
        self.settle()
        return index


def recorded(size: int = 3, config: RaftConfig = FAST) -> Cluster:
    """Return a cluster that node 1 leads. It has committed "first", and all nodes have all directories on record."""
    cluster = Cluster(size, directories=True, config=config)
    cluster.elect(1)
    cluster.tick(3)
    cluster.propose("first")
    cluster.tick()
    assert all(len(node.raft.directory_records) == size for node in cluster)
    return cluster
