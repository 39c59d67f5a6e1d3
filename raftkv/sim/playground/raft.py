"""The playground's Raft simulation. It runs the real Raft code on simulated nodes, with all invariant checks.

The playground is the interactive simulator behind `raftkv sim`. A `Stage` is one simulation run, and
`Stage.process_states` tells whether each node is "up", "paused" or "down". A web page shows the run.

While `Stage.scripted` is true, a lesson's script starts all campaigns and writes, and the nodes' timers are stopped.
"""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.dashboard.event_descriptions import NodeEvent, describe_event
from raftkv.dashboard.recording import MESSAGE_KINDS, NodeState
from raftkv.raft.config import RaftConfig
from raftkv.raft.core import Raft
from raftkv.raft.messages import Append, AppendReply, PreVoteReply, VoteReply
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import UNKNOWN_DIRECTORY, Entry, EntryKind, HardState, NodeId, Role
from raftkv.replica.effects import PeerMessage, Persist
from raftkv.sim.clock import UNITS_PER_TICK
from raftkv.sim.cluster import SimCluster
from raftkv.sim.config import SimConfig
from raftkv.sim.faults import FaultMix
from raftkv.sim.history import OperationKind, Outcome, SimOperation
from raftkv.sim.node import NodeOptions, SimNode
from raftkv.sim.playground.stage import FAST_CLOCK_RATE, SLOW_WRITE_MS, UNITS_PER_MS, WRITE_MS, Stage

# The number of a node's latest entries that the web page displays.
DISPLAYED_ENTRIES = 16
WRITE_EVERY_MS = 250
WRITE_DEADLINE_TICKS = 60
# The length of a tick in milliseconds.
TICK_MS = UNITS_PER_TICK / UNITS_PER_MS

RAFTKV_CONFIG = RaftConfig(election_ticks=15)
"""The settings of a real node, but with a shorter election timeout so that the viewer waits less."""
PAPER_CONFIG = RaftConfig(election_ticks=15, pre_vote=False, check_quorum=False, append_bytes_max=1)
"""Basic Raft as in the paper: no pre-vote, no check-quorum, and one entry per message."""


def _node_name(node: NodeId) -> str:
    return f"n{node}" if node else ""


class RaftStage(Stage):
    """A simulated cluster whose nodes start in `term`, with the commit index `commit`.

    `logs` gives each node's initial log as a list of terms.
    """

    # Descriptions of the checked invariants, which the web page displays.
    check_descriptions = (
        "At most one leader in a term",
        "A leader has every committed entry",
        "All nodes apply the same entries",
        "A node writes to disk before it replies",
        "Clients see one linearizable history",
    )

    def __init__(
        self, seed: int, logs: Sequence[Sequence[int]], raft_config: RaftConfig, *, term: int = 0, commit: int = 0
    ) -> None:
        self.cluster = _StageCluster(seed, _config(len(logs), raft_config), self)
        self.nodes = {_node_name(node.id): node for node in self.cluster.nodes.values()}
        super().__init__(seed, list(self.nodes), self.cluster.scheduler)
        # The last result of `_election_timer`, by node name.
        self._timers: dict[str, tuple[float, float]] = {}
        for node, terms in zip(self.nodes.values(), logs, strict=True):
            # `directory` is the id of the node's disk. Remove the id. Otherwise the leader would record it in an extra
            # entry, and the logs would not match the Raft paper's figures.
            node.directory = UNKNOWN_DIRECTORY
            entries = [Entry(index, entry_term, EntryKind.NORMAL, b"") for index, entry_term in enumerate(terms, 1)]
            # `visible` is the log as readers see it, and `durable` is its synced part.
            for log in (node.disk.visible, node.disk.durable):
                log.append(HardState(term, vote=0, commit=commit), entries)
        self.cluster.start()
        self._write_periodically()

    def raft(self, name: str) -> Raft:
        """Return the consensus state of a node."""
        return self.nodes[name].raft

    def leads(self, name: str) -> bool:
        """Return whether a node believes that it leads."""
        return self.raft(name).role is Role.LEADER

    def log_terms(self, name: str) -> list[int]:
        """Return the terms of the last `DISPLAYED_ENTRIES` entries on a node's disk."""
        log = self.nodes[name].disk.visible
        return [log.term(index + 1) for index in range(max(0, log.last_index() - DISPLAYED_ENTRIES), log.last_index())]

    def state_of(self, name: str) -> NodeState:
        node = self.nodes[name]
        raft = self.raft(name)
        state = NodeState(
            role=raft.role.value,
            term=raft.term,
            last=node.disk.visible.last_index(),
            commit=raft.commit,
            log=self.log_terms(name),
        )
        if self.process_states[name] == "up" and not self.scripted and not self.leads(name):
            state["timer"] = self._election_timer(name)
        return state

    def _election_timer(self, name: str) -> tuple[float, float]:
        """Return the start and expiry time of a node's election timer, in milliseconds."""
        raft = self.raft(name)
        tick_ms = TICK_MS / self.nodes[name].clock.rate
        # A node that has a leader uses the election timeout that it has learned from past heartbeats, if it has already
        # learned a timeout.
        timeout = (raft.leader and raft.learned_timeout.ticks) or raft.election_timeout
        start_ms = self.now_ms - raft.election_elapsed * tick_ms
        expiry_ms = start_ms + timeout * tick_ms
        # The node counts whole ticks, so the computed times drift between ticks. Ignore such small changes.
        _, shown_expiry_ms = self._timers.get(name, (None, None))
        if shown_expiry_ms is None or abs(expiry_ms - shown_expiry_ms) > 1.5 * tick_ms:
            self._timers[name] = (round(start_ms, 1), round(expiry_ms, 1))
        return self._timers[name]

    def act_on_node(self, action: str, name: str) -> None:
        node = self.nodes[name]
        match action:
            case "kill":
                # Avoid `crash_node`, which would schedule an automatic restart.
                node.crash()
                self.cluster.network.node_down(node.id)
            case "restart":
                self.cluster.start_node(node.id)
            case "pause":
                node.pause()
            case "resume":
                node.resume()
            case "campaign":
                node.post_event(node.raft.campaign)
            case "write":
                self._write(name)

    def conditions_changed(self) -> None:
        """Update the links, disks and clocks after the faults, `process_states` or `scripted` have changed."""
        # Unlike "partition", the fault "cut" drops messages in one direction only.
        cut_links = self.links_with("partition", "cut")
        self.cluster.network.set_cut((self.nodes[sender].id, self.nodes[receiver].id) for sender, receiver in cut_links)
        for name, node in self.nodes.items():
            node.disk.delay_ticks = (SLOW_WRITE_MS if self.has_fault("slow-disk", name) else WRITE_MS) / TICK_MS
            node.clock.rate = FAST_CLOCK_RATE if self.has_fault("clock", name) else 1.0
            if self.process_states[name] == "up" and not self.scripted:
                node.clock.start()
            else:
                node.clock.stop()

    def _write_periodically(self) -> None:
        if not self.scripted and (leader := self.cluster.leader()):
            self._write(_node_name(leader))
        self.scheduler.after(WRITE_EVERY_MS * UNITS_PER_MS, self._write_periodically)

    def _write(self, name: str) -> None:
        def on_return(operation: SimOperation) -> None:
            outcome = {
                Outcome.OK: f"is committed as entry {operation.entry_index}",
                Outcome.FAILED: "has failed and was not applied",
            }.get(operation.outcome, "gets no answer; it may still be applied")
            self.narrate(f"Write {operation.id} {outcome}", name)

        operation = self.cluster.workload.new_operation(OperationKind.PUT, key=b"key")
        operation.on_return = on_return
        self.narrate(f"A client sends write {operation.id} to {name}", name)
        self.cluster.workload.send_operation(self.nodes[name].id, operation, WRITE_DEADLINE_TICKS)


def _config(nodes: int, raft_config: RaftConfig) -> SimConfig:
    """Return a configuration without random faults or compaction. Only timeouts detect a dead leader."""
    options = NodeOptions(
        raft=raft_config,
        compact_entries=1 << 30,
        keep_entries=0,
        read_retry_ticks=20,
        # With `batch_commands_min=1`, writes are not held back to be batched.
        batch_commands_min=1,
        # With `unapplied_bytes_max=0`, each entry is applied as soon as it is committed.
        unapplied_bytes_max=0,
    )
    return SimConfig(
        nodes,
        options,
        # There are no spare nodes that could join later.
        spares=0,
        # A refused connection never counts as proof that the leader is dead.
        faults=FaultMix(crash_detection_chance=0.0),
        call_interval_ticks=1.0,
        keys=1,
        # Without founders, the log has no bootstrap entry that registers each voter's disk.
        has_founders=False,
    )


class _StageCluster(SimCluster):
    """A cluster that routes its messages through the playground's `Stage` and narrates its events there."""

    def __init__(self, seed: int, config: SimConfig, stage: Stage) -> None:
        super().__init__(seed, config)
        self._stage = stage

    def transmit(self, node: SimNode, receiver: NodeId, message: PeerMessage) -> None:
        # The page draws the message in `style`, with `label` beside it. An empty style hides the message.
        style = MESSAGE_KINDS.get(type(message).__name__, "")
        label = ""
        sender_name = _node_name(node.id)
        receiver_name = _node_name(receiver)
        link = (sender_name, receiver_name)
        if isinstance(message, VoteReply | PreVoteReply) and not message.granted:
            style = "refusal"
            # `at` is the event's time, which the description does not use.
            refusal_event = NodeEvent(at=0, node=receiver_name, kind="vote_refused", peer=sender_name)
            self._stage.narrate(describe_event(refusal_event), sender_name)
        elif isinstance(message, AppendReply) and message.rejected:
            style = "refusal"
        elif isinstance(message, Append) and message.entries:
            label = f"#{message.entries[-1].index}"
        self._stage.send(
            link, message, style, label, lambda: self.on_message(node.id, receiver, message, node.directory)
        )

    def before_persist(self, node: SimNode, persist: Persist) -> None:
        super().before_persist(node, persist)
        if persist.entries and persist.entries[0].index <= node.disk.visible.last_index():
            name = _node_name(node.id)
            self._stage.narrate(
                f"{name} replaces its entries from {persist.entries[0].index} onward with the leader's", name
            )

    def on_raft_event(self, node: SimNode, event: RaftEvent) -> None:
        super().on_raft_event(node, event)
        name = _node_name(node.id)
        node_event = NodeEvent(
            at=0,
            node=name,
            kind=event.kind,
            term=event.term,
            leader=_node_name(event.leader),
            peer=_node_name(event.peer),
        )
        # `describe_event` returns "" for the events that the page does not show.
        if text := describe_event(node_event):
            self._stage.narrate(text, name, major=event.kind == "became_leader" and not self._stage.scripted)
