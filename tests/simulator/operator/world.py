"""The nodes of a run, and the checks of what they do. Violation ids refer to docs/internals/invariants.md.

The checks do not rely on the nodes' lineage ids. The simulator numbers the true lineages itself.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Sequence
from random import Random

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.raft.describe import event as describe_event
from raftkv.raft.membership import context_of
from raftkv.raft.messages import Append, AppendReply, InstallSnapshot
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import ConfState, DirectoryId, EntryKind, Index, NodeId, Role, SnapshotMeta, Term
from raftkv.replica.admission import standing
from raftkv.replica.admission.check import PeerCaller
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.admission.standing import Standing
from raftkv.replica.effects import Apply, PeerMessage, Persist
from raftkv.replica.scrub import ScrubPass
from raftkv.sim.clock import UNITS_PER_TICK, Scheduler
from raftkv.sim.cluster import TRACE_LINES_MAX
from raftkv.sim.history import Answer, InvariantViolation, Outcome, SimOperation
from raftkv.sim.node import NodeOptions, SimNode
from raftkv.state.commands import groups_in_context
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from tests.simulator.operator.node import NO_MEMBERS, OperatedNode
from tests.simulator.operator.streams import Streams

SPARES = 4
"""How many machines can be added to a cluster. A member id is never used twice."""


def keys_of(machine: StateMachine) -> set[bytes]:
    """Return all keys of a state. Each write of a run has a key of its own."""
    return {kv.key for kv in machine.range(RangeRequest(key=b"\0", range_end=b"\0", keys_only=True)).kvs}


class OperatedCluster:
    """The simulated nodes of a run, and the checks of what they do. Implements `NodeHost`."""

    def __init__(self, seed: int, conf: ConfState, options: NodeOptions, *, trace: bool) -> None:
        self.scheduler = Scheduler()
        self.random = Random(f"{seed}/world")
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX if trace else 0)
        self.counts: Counter[str] = Counter()
        self.nodes: dict[NodeId, OperatedNode] = {}
        self.streams = Streams(self.scheduler, self.random, self.nodes)
        for node_id in range(1, len(conf.voters) + SPARES + 1):
            initial_conf = conf if node_id in conf.voters else NO_MEMBERS
            self.nodes[node_id] = OperatedNode(node_id, initial_conf, options, Random(f"{seed}/{node_id}"), self)
        self.acknowledged: dict[bytes, int] = {}
        """The lineage in which each key was acknowledged."""
        self.confs: dict[int, tuple[Index, ConfState]] = {}
        """The newest applied membership of each lineage."""
        self.original = 0
        """The first lineage that was formed."""
        self.original_survives = True
        """Whether the operator has always left a majority of the original's voters their directories."""
        self.rolled_back: set[DirectoryId] = set()
        """The stores that were rolled back under their id."""
        self.forked: set[int] = set()
        """The lineages that may have gone on twice from one point, after a rollback or from copies."""
        self.corrupted = False
        self.replicas_disagree = False
        """Whether a leader has heard all members, and found no hash that a majority has."""
        self.witnessed: set[tuple[NodeId, Term, DirectoryId]] = set()
        """(leader, term, store) for each rollback that a running leader can know of."""
        self._lineages = 0
        self._leaders: dict[tuple[int, Term], tuple[NodeId, int]] = {}
        self._cloned_elections: Counter[int] = Counter()
        self._in_place: set[int] = set()  # the lineages in which a directory was rolled back under its id
        self._corrupt_directories: set[DirectoryId] = set()  # lost already, although their nodes take some time to stop
        self._revisions: set[tuple[int, int]] = set()  # (lineage, revision) of the acknowledged writes

    @property
    def now_ticks(self) -> float:
        return self.scheduler.now / UNITS_PER_TICK

    def add_to_trace(self, text: str) -> None:
        self.trace.append(f"{self.now_ticks:9.2f} {text}")

    def run(self, ticks: float) -> None:
        """Let this many ticks pass."""
        until = self.scheduler.now + int(ticks * UNITS_PER_TICK)
        while self.scheduler.step(until):
            pass

    def start(self, node: OperatedNode) -> None:
        """Start a node, unless it runs."""
        if not node.up:
            node.start()
            self.add_to_trace(f"{node.id} starts, lineage {node.lineage}, {node.admission_check.lineage}")

    def stop(self, node: OperatedNode) -> None:
        """Cut the power of a node, unless it is down."""
        if node.up:
            self.add_to_trace(f"{node.id} stops")
            node.crash()
            self.witnessed = {each for each in self.witnessed if each[0] != node.id}
            self.streams.end_all(lambda stream: node in (stream.sender, stream.receiver))

    def record_rollback(self, node: OperatedNode) -> None:
        """Note that a stopped node has been given an older directory under that directory's id."""
        self.rolled_back.add(node.directory.id)
        self.forked.add(node.lineage)
        self._in_place.add(node.lineage)
        for leader in self.nodes.values():
            progress = leader.raft.progress.get(node.id) if leader.leads and leader.lineage == node.lineage else None
            if progress is None or not progress.on_record or progress.directory != node.directory:
                continue
            if node.durable.last_index() < min(progress.match, leader.raft.commit):
                self.witnessed.add((leader.id, leader.raft.term, node.directory.id))
            else:  # a second copy may have what the first one lacked
                self.witnessed.discard((leader.id, leader.raft.term, node.directory.id))

    def _repeats_nothing(self, lineage: int) -> bool:
        """Return whether terms and revisions must be unique in a lineage. Copies may be used once."""
        return lineage not in self._in_place and self._cloned_elections[lineage] <= 1

    # Checks that the nodes call.

    def check_message(self, node: OperatedNode, caller: PeerCaller, message: object, lineage: int) -> None:
        """Check a message that has passed the admission check. `lineage` is the sender's."""
        if node.lineage and lineage and node.lineage != lineage:
            raise InvariantViolation("H1", f"node {node.id} takes {message} from node {caller.node} of another history")
        if isinstance(message, Append) and message.entries and message.term >= node.raft.term:
            self._take_data(node, self.nodes[caller.node], lineage)
        is_acknowledgement = isinstance(message, AppendReply) and not message.rejected and node.leads
        if is_acknowledgement and (node.id, node.raft.term, caller.greeting.directory.id) in self.witnessed:
            progress = node.raft.progress.get(caller.node)
            if caller.node in node.raft.conf.learners:  # it catches up before it counts again
                self.witnessed.remove((node.id, node.raft.term, caller.greeting.directory.id))
            elif progress is not None and progress.on_record:
                raise InvariantViolation("H3", f"leader {node.id} counts node {caller.node}, which was rolled back")

    def _take_data(self, node: OperatedNode, sender: OperatedNode, lineage: int) -> None:
        if node.lineage not in (0, lineage):
            raise InvariantViolation("H1", f"node {node.id} takes data from node {sender.id} of another history")
        node.lineage = lineage

    def check_standing(self, node: OperatedNode) -> None:
        """Check that a node is not told to give up data that its cluster needs."""
        _, conf = self.confs.get(node.lineage, (0, NO_MEMBERS))
        is_needed = (
            any(record.directory == node.directory.id for record in conf.directories)
            and node.lineage not in self.forked
        )
        if node.admission_check.standing == standing.REMOVED and is_needed:
            raise InvariantViolation("H5", f"node {node.id} is a voter, but is told that it is no member")
        if node.admission_check.lineage.is_superseded and node.lineage == self.original and self.original_survives:
            raise InvariantViolation("H2", f"node {node.id} gives way, although its cluster survives")

    def check_directory_lost(self, node: OperatedNode, witness: NodeId) -> None:
        self.add_to_trace(f"{node.id} learns from {witness} that its store is lost")
        self.counts["store lost"] += 1
        if node.directory.id not in self.rolled_back:
            raise InvariantViolation("D8", f"node {witness} takes the vote of node {node.id}, whose disk is whole")

    def check_start_over(
        self, node: OperatedNode, cause: Standing, *, has_data: bool, greeting: Greeting | None
    ) -> None:
        self.add_to_trace(f"{node.id} starts over: {cause.reason}")
        self.counts[cause.event] += 1
        if not has_data and node.lineage in self._lineages_of(node.machine):
            raise InvariantViolation("H4", f"node {node.id} sets acknowledged writes aside without an alarm")
        if cause == standing.AHEAD_OF_CLUSTER:
            # Peers refuse a forked store even after it was rolled back to empty. That raises no alarm.
            if node.lineage not in self.forked and (has_data or node.directory.id not in self.rolled_back):
                raise InvariantViolation("H4", f"node {node.id} reports lost writes, but nothing was rolled back")
        elif not has_data and not node.raft.leader:
            pass  # it has nothing of its cluster, and may join any other
        elif node.lineage == self.original and self.original_survives and not (greeting and greeting.invited):
            raise InvariantViolation("H2", f"node {node.id} leaves its cluster, which survives")
        self.lose_directory(node)

    def check_scrub(self, node: OperatedNode, scrub_pass: ScrubPass) -> None:
        self.counts["scrub"] += 1
        if scrub_pass.problem and not self.corrupted:
            raise InvariantViolation("H4", f"node {node.id} fails its own check: {scrub_pass.problem}")

    def check_verdict(self, node: OperatedNode) -> None:
        self.add_to_trace(f"{node.id} is found to differ")
        if not self.corrupted:
            raise InvariantViolation("H4", f"node {node.id} is found to differ, although no state was corrupted")

    def check_repair(self, node: OperatedNode) -> None:
        self.counts["repair"] += 1
        self._corrupt_directories.add(node.directory.id)
        self.lose_directory(node)

    def check_replaced_state(self, node: OperatedNode, replaced: StateMachine) -> None:
        lost = {key for key in keys_of(replaced) - keys_of(node.machine) if key in self.acknowledged}
        if lost:
            raise InvariantViolation("H4", f"a snapshot silently takes {sorted(lost)} from node {node.id}")

    def _lineages_of(self, machine: StateMachine) -> set[int]:
        return {self.acknowledged[key] for key in keys_of(machine) if key in self.acknowledged}

    def lose_directory(self, node: OperatedNode) -> None:
        """Note that a node is about to lose its directory. The original survives if the docs say so."""
        if not self.original:
            self.original_survives &= not node.lineage
            return
        if node.lineage != self.original:
            return
        index, conf = self.confs[self.original]
        logs = {
            other.id: other.durable
            for other in self.nodes.values()
            if other is not node and other.lineage == self.original
        }
        intact = [
            record.node
            for record in conf.directories
            if record.node in logs
            and self.nodes[record.node].directory.id == record.directory
            and record.directory not in self.rolled_back
            and record.directory not in self._corrupt_directories
            # Otherwise it may restart with an earlier membership, and need the votes of that one.
            and max(logs[record.node].hard_state.commit, logs[record.node].first_index() - 1) >= index
        ]
        is_changing = conf.joint or any(
            other.raft.log.has_conf_change(max(index + 1, other.raft.log.first), other.raft.log.last + 1)
            for other in self.nodes.values()
            if other.lineage == self.original and other.start_count
        )
        if is_changing or 2 * len(intact) <= len(conf.voters) or conf.copies_needed:
            self.original_survives = False

    # `NodeHost`.

    def send(self, node: SimNode, receiver: NodeId, message: PeerMessage) -> None:
        self.streams.send(self.nodes[node.id], receiver, message)

    def send_snapshot(self, node: SimNode, receiver: NodeId, meta: SnapshotMeta, state: MemoryStore) -> None:
        sender, target = self.nodes[node.id], self.nodes[receiver]
        message, lineage = InstallSnapshot(sender.raft.term, meta), sender.lineage
        raft, target_starts = sender.raft, target.start_count
        greeting = sender.admission_check.greeting(receiver, with_snapshot=True)
        is_taken = self.streams.reaches(sender.id, receiver) and not target.admission_check.check_call(
            sender.id, greeting, is_snapshot=True
        )

        def finish() -> None:
            is_whole = is_taken and target.up and target.start_count == target_starts
            if is_whole:
                self.add_to_trace(f"{receiver} has the snapshot {meta.term}/{meta.index} of {sender.id}")
                self._take_data(target, sender, lineage)
                target.post_event(lambda: target.take_snapshot(sender.id, message, state))
            sender.post_event(lambda: raft.snapshot_sent(receiver, meta.index, is_whole))

        self.scheduler.after(self.random.randint(1, 5 * UNITS_PER_TICK), finish)

    def before_persist(self, node: SimNode, persist: Persist) -> None:
        operated = self.nodes[node.id]
        if node.raft.role is Role.LEADER and not operated.lineage:
            self._lineages += 1
            operated.lineage = self._lineages

    def before_apply(self, node: SimNode, apply: Apply) -> None:
        if apply.entry.kind is EntryKind.CONF_CHANGE and (context := context_of(node.raft, apply.entry)):
            apply.groups = groups_in_context(context)

    def after_apply(self, node: SimNode) -> None:
        lineage, conf = self.nodes[node.id].lineage, node.raft.conf
        index, known = self.confs.get(lineage, (0, NO_MEMBERS))
        if conf.directories and conf != known and node.raft.conf_history.latest_index > index:
            self.confs[lineage] = (node.raft.conf_history.latest_index, conf)
            self.original = self.original or lineage
            if lineage == self.original and set(known.voters) - set(conf.voters):
                # The operator may remove a voter that was needed. The server refuses that, but Raft does not.
                intact = sum(self.nodes[record.node].directory.id == record.directory for record in conf.directories)
                self.original_survives &= 2 * intact > len(conf.voters)

    def deliver_outcome(self, operation: SimOperation, outcome: Outcome, answer: Answer | None) -> None:
        operation.outcome = outcome
        if outcome is not Outcome.OK or answer is None:
            return
        lineage = self.acknowledged[operation.key] = self.nodes[operation.node].lineage
        if (lineage, answer.revision) in self._revisions and self._repeats_nothing(lineage):
            raise InvariantViolation("H6", f"revision {answer.revision} is given out twice")
        self._revisions.add((lineage, answer.revision))

    def on_raft_event(self, node: SimNode, event: RaftEvent) -> None:
        self.add_to_trace(f"{node.id} event   {describe_event(event)}")
        if event.kind != "became_leader":
            return
        lineage, leader = self.nodes[node.id].lineage, (node.id, node.start_count)
        founders = [self.nodes[founder] for founder in node.raft.conf.founders]
        if founders and lineage in self.confs and all(founder.lineage != lineage for founder in founders):
            self.forked.add(lineage)  # all founders have lost their disks, and this node missed the forming
            self._in_place.add(lineage)
        if node.raft.cloned_election:
            self.counts["cloned_election"] += 1
            self.forked.add(lineage)
            self._cloned_elections[lineage] += 1
        if self._leaders.setdefault((lineage, event.term), leader) != leader:
            if self._repeats_nothing(lineage) and not node.raft.conf.founders:
                raise InvariantViolation("R1", f"term {event.term} has a second leader, node {node.id}")
            self.counts["term reused"] += 1

    def on_power_cut(self, node: SimNode) -> None:
        self.stop(self.nodes[node.id])

    def check_commit(self, node: SimNode) -> None:
        """`SimCluster` checks this, for a single lineage."""

    def check_results(self, node: SimNode, apply: Apply, results: Sequence[Sequence[object]]) -> None:
        """`SimCluster` checks this."""

    def after_effects(self, node: SimNode) -> None:
        """`SimCluster` checks this."""
