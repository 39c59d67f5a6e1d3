"""Raft in the playground: the simulator's nodes, with the real consensus code and all of its checks."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.dashboard.recording import MESSAGE_KINDS, NodeState
from raftkv.dashboard.sentences import Event, sentence
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import Append, AppendReply, PreVoteReply, VoteReply
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import UNKNOWN_STORE, Entry, EntryKind, HardState, NodeId, Role
from raftkv.replica.effects import Persist
from raftkv.sim.clock import TICK
from raftkv.sim.cluster import SimCluster, SimConfig
from raftkv.sim.faults import FaultMix
from raftkv.sim.history import Kind, Operation, Outcome
from raftkv.sim.lease_host import NodeMessage
from raftkv.sim.node import NodeOptions, SimNode
from raftkv.sim.playground.stage import DISK_MS, FAST_CLOCK, MS, SLOW_DISK_MS, Stage

LOG_TERMS = 16
WRITE_EVERY_MS = 250
WRITE_DEADLINE_TICKS = 60
TICK_MS = TICK / MS

AS_IN_RAFTKV = RaftConfig(election_ticks=15)
"""The rules of a real node. The election timeout is shorter, so that there is less to wait for."""
AS_IN_THE_PAPER = RaftConfig(election_ticks=15, pre_vote=False, check_quorum=False, append_bytes_max=1)
"""Without the dissertation's additions, and with one entry in each message."""


def _name(node: NodeId) -> str:
    return f"n{node}" if node else ""


class RaftStage(Stage):
    """A cluster whose nodes begin in `term`, each with a log that is given by the terms of its entries."""

    checks = (
        "At most one leader in a term",
        "A leader has every committed entry",
        "All nodes apply the same entries",
        "A node answers only what its disk has",
        "Clients see one linearizable history",
    )

    def __init__(
        self, seed: int, logs: Sequence[Sequence[int]], rules: RaftConfig, *, term: int = 0, commit: int = 0
    ) -> None:
        self.cluster = _Cluster(seed, _config(len(logs), rules), self)
        self.nodes = {_name(node.id): node for node in self.cluster.nodes.values()}
        super().__init__(seed, list(self.nodes), self.cluster.scheduler)
        self._timers: dict[str, tuple[float, float]] = {}
        for node, terms in zip(self.nodes.values(), logs, strict=True):
            node.store = UNKNOWN_STORE  # otherwise leaders would record the disks in entries that the paper lacks
            entries = [Entry(index, each, EntryKind.NORMAL, b"") for index, each in enumerate(terms, 1)]
            for log in (node.disk.visible, node.disk.durable):
                log.append(HardState(term, 0, commit), entries)
        self.cluster.start()
        self._write_steadily()

    def raft(self, name: str) -> Raft:
        """The consensus state of a node."""
        return self.nodes[name].raft

    def leads(self, name: str) -> bool:
        """Whether a node believes that it leads."""
        return self.raft(name).role is Role.LEADER

    def log_of(self, name: str) -> list[int]:
        """The terms of the last entries on a node's disk."""
        log = self.nodes[name].disk.visible
        return [log.term(index + 1) for index in range(max(0, log.last_index() - LOG_TERMS), log.last_index())]

    def state_of(self, name: str) -> NodeState:
        node, raft = self.nodes[name], self.raft(name)
        state = NodeState(
            role=raft.role.value,
            term=raft.term,
            last=node.disk.visible.last_index(),
            commit=raft.commit,
            lag=max(0, self.cluster.invariants.committed_max - node.machine.applied_index),
            log=self.log_of(name),
        )
        if self.processes[name] == "up" and not self.scripted and not self.leads(name):
            state["timer"] = self._timer(name)
        return state

    def _timer(self, name: str) -> tuple[float, float]:
        raft, tick_ms = self.raft(name), TICK_MS / self.nodes[name].clock.rate
        timeout = (raft.leader and raft.learned_timeout.ticks) or raft.election_timeout
        began = self.now_ms - raft.election_elapsed * tick_ms
        ends = began + timeout * tick_ms
        # The node counts whole ticks, so between two ticks its timer only seems to move.
        if name not in self._timers or abs(ends - self._timers[name][1]) > 1.5 * tick_ms:
            self._timers[name] = (round(began, 1), round(ends, 1))
        return self._timers[name]

    def act_on_node(self, action: str, name: str) -> None:
        node = self.nodes[name]
        match action:
            case "kill":  # not `crash_node`, after which the simulator restarts the node by itself
                node.crash()
                self.cluster.network.node_down(node.id)
            case "restart":
                self.cluster.start_node(node.id)
            case "pause":
                node.pause()
            case "resume":
                node.resume()
            case "campaign":
                node.post(node.raft.campaign)
            case "write":
                self._write(name)

    def conditions_changed(self) -> None:
        cut = self.links_with("partition", "cut")
        self.cluster.network.set_cut((self.nodes[one].id, self.nodes[other].id) for one, other in cut)
        for name, node in self.nodes.items():
            node.disk.delay_ticks = (SLOW_DISK_MS if self.has_fault("slow-disk", name) else DISK_MS) / TICK_MS
            node.clock.rate = FAST_CLOCK if self.has_fault("clock", name) else 1.0
            if self.processes[name] == "up" and not self.scripted:
                node.clock.start()
            else:
                node.clock.stop()

    def _write_steadily(self) -> None:
        if not self.scripted and (leader := self.cluster.leader()):
            self._write(_name(leader))
        self.scheduler.after(WRITE_EVERY_MS * MS, self._write_steadily)

    def _write(self, name: str) -> None:
        def returned(operation: Operation) -> None:
            outcome = {
                Outcome.OK: f"is committed as entry {operation.index}",
                Outcome.FAILED: "has failed, and was not done",
            }.get(operation.outcome, "gets no answer; it may still be done")
            self.tell(f"Write {operation.id} {outcome}", name)

        operation = self.cluster.workload.make(Kind.PUT, b"key")
        operation.on_return = returned
        self.tell(f"A client sends write {operation.id} to {name}", name)
        self.cluster.workload.call(self.nodes[name].id, operation, WRITE_DEADLINE_TICKS)


def _config(nodes: int, rules: RaftConfig) -> SimConfig:
    """No faults by chance, and no compaction. Followers notice a dead leader only by their timers."""
    options = NodeOptions(
        raft=rules,
        compact_entries=1 << 30,
        keep_entries=0,
        read_retry_ticks=20,
        batch_commands_min=1,
        entry_bytes_max=1 << 20,
        shares_turns=False,
    )
    return SimConfig(nodes, options, 0, FaultMix(evidence=0.0), call_interval_ticks=1.0, keys=1, founded=False)


class _Cluster(SimCluster):
    """Sends its messages over the stage, and tells the stage what happens."""

    def __init__(self, seed: int, config: SimConfig, stage: Stage) -> None:
        super().__init__(seed, config)
        self._stage = stage

    def transmit(self, node: SimNode, receiver: NodeId, message: NodeMessage) -> None:
        kind, text = MESSAGE_KINDS.get(type(message).__name__, ""), ""
        link = (_name(node.id), _name(receiver))
        if isinstance(message, VoteReply | PreVoteReply) and not message.granted:
            kind = "refusal"
            self._stage.tell(sentence(Event(0, link[1], "vote_refused", peer=link[0])), link[0])
        elif isinstance(message, AppendReply) and message.rejected:
            kind = "refusal"
        elif isinstance(message, Append) and message.entries:
            text = f"#{message.entries[-1].index}"
        self._stage.send(link, message, kind, text, lambda: self.arrived(node.id, receiver, message, node.store))

    def persisting(self, node: SimNode, persist: Persist) -> None:
        super().persisting(node, persist)
        if persist.entries and persist.entries[0].index <= node.disk.visible.last_index():
            name = _name(node.id)
            self._stage.tell(f"{name} drops its entries from {persist.entries[0].index} on for the leader's", name)

    def raft_event(self, node: SimNode, event: RaftEvent) -> None:
        super().raft_event(node, event)
        name = _name(node.id)
        if text := sentence(Event(0, name, event.kind, event.term, _name(event.leader), _name(event.by))):
            self._stage.tell(text, name, major=event.kind == "became_leader" and not self._stage.scripted)
