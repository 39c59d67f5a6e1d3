"""A simulated cluster in one thread: its nodes, network and clients, the faults, and the checks of each step.

`SimConfig.draw` draws the configuration of a run from its seed. Each part of the simulator has a random generator of
its own. So when a new choice is added to one part, the choices of a seed in all other parts stay as they were.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

from raftkv.raft.config import RaftConfig
from raftkv.raft.describe import event as describe_event
from raftkv.raft.describe import message as describe_message
from raftkv.raft.quorum import quorum_size
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import ConfState, Index, NodeId, Role, SnapshotMeta, Store
from raftkv.replica.effects import Apply, Forward, Persist
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.sim import operations
from raftkv.sim.checkers import Invariants
from raftkv.sim.clients import CoordinatingClients, CoordinationConfig
from raftkv.sim.clock import TICK, Scheduler
from raftkv.sim.coordination import CoordinationChecker, CoordinationModel
from raftkv.sim.faults import FaultMix, Faults
from raftkv.sim.history import READS, Answer, History, Kind, Operation, Outcome, Violation
from raftkv.sim.lease_host import NodeMessage
from raftkv.sim.network import SNAPSHOT_TICKS, Network
from raftkv.sim.node import NodeOptions, SimNode
from raftkv.sim.requests import SessionCall
from raftkv.sim.workload import Workload
from raftkv.state.commands import CommandKind
from raftkv.state.store import MemoryStore

TRACE_LINES_MAX = 4000
"""The trace keeps this many of its latest lines."""


@dataclass(slots=True)
class SimConfig:
    """The configuration of a run."""

    nodes: int
    """Number of voters at the start."""
    options: NodeOptions
    spares: int
    """Number of further nodes, which are not members until a membership change adds them."""
    faults: FaultMix
    call_interval_ticks: float
    """Average time between two bursts of reads and writes."""
    keys: int
    """Number of keys that these operations use."""
    founded: bool
    """Whether the cluster begins with founders, which record the voters' disks. If not, it begins as in older versions,
    without such a record."""
    coordination: CoordinationConfig | None = None
    """Clients with sessions, leases and locks; None for a run without them."""

    @classmethod
    def draw(cls, seed: int, nodes: int = 0, *, coordination: bool = False) -> SimConfig:
        """Draw the configuration that belongs to `seed`.

        Args:
            nodes: number of voters; 0: the seed decides.
            coordination: include clients with sessions, leases and locks.
        """
        random = Random(f"{seed}/config")
        raft = RaftConfig(
            heartbeat_ticks=2,
            election_ticks=10,
            disk_stall_ticks=10,
            pre_vote=random.random() < 0.9,
            evidence_rank_ticks=random.choice((0, 1)),
            append_bytes_max=random.choice((100, 1000, 1 << 20)),
            inflight_appends_max=random.choice((1, 4, 256)),
            inflight_bytes_max=random.choice((200, 1 << 20)),
            uncommitted_bytes_max=random.choice((500, 1 << 20)),
            committed_bytes_max=random.choice((1, 300, 1 << 20)),
            cache_bytes_max=random.choice((0, 500, 1 << 20)),
            read_rounds_max=random.choice((1, 4)),
            # This choice has a generator of its own: one more draw from `random` would change all choices below.
            thrifty_bytes_max=Random(f"{seed}/thrift").choice((0, 100, 4096)),
            read_retry_ticks=5,
            founding_ticks=30,
            record_entries=Random(f"{seed}/record").choice((5, 50, 10_000)),
        )
        driver_random = Random(f"{seed}/driver")  # half of the seeds let the driver take no shortcuts
        unapplied_bytes_max, shortcut_chance = driver_random.choice(
            ((0, 0.0), (0, 0.0), (1 << 20, 0.2), (1 << 20, 0.9))
        )
        options = NodeOptions(
            raft=raft,
            compact_entries=random.choice((3, 10, 1000)),
            keep_entries=random.choice((0, 2, 10)),
            read_retry_ticks=20,
            batch_commands_min=random.choice((1, 1, 5, 256)),
            entry_bytes_max=random.choice((1, 200, 1 << 20)),
            shares_turns=random.random() < 0.7,
            unapplied_bytes_max=unapplied_bytes_max,
            shortcut_chance=shortcut_chance,
            commit_notice_chance=Random(f"{seed}/telling").choice((0.0, 0.5, 1.0)),
        )
        faults = FaultMix.draw(random)
        faults.draw_newer_kinds(Random(f"{seed}/timing"))
        faults.conditions.snapshot_ticks = Random(f"{seed}/snapshots").choice((SNAPSHOT_TICKS, SNAPSHOT_TICKS, 60, 200))
        config = cls(
            nodes=nodes or random.choice((1, 2, 3, 3, 3, 4, 5, 5)),
            options=options,
            spares=random.choice((1, 2)) if faults.membership else 0,
            faults=faults,
            call_interval_ticks=random.choice((1.0, 3.0, 10.0)),
            keys=random.choice((1, 3, 8)),
            founded=random.random() < 0.8,
        )
        if coordination:
            config.coordination = CoordinationConfig.draw(random)
            config.options.tick_s = config.coordination.tick_s
            if raft.pre_vote and random.random() < 0.5:
                # Without check-quorum, a deposed leader takes longer to notice that it is deposed. The guarantees about
                # leases must hold nevertheless. Only runs with pre-votes may do without check-quorum: in other runs,
                # removed nodes would disturb the cluster for ever.
                options.raft = replace(raft, check_quorum=False)
            config.call_interval_ticks = 30.0  # plain reads and writes are less important in such a run
            config.faults.interval_ticks *= 2  # taking a lock needs several calls, and time for them to succeed
        return config


class _Expected(NamedTuple):
    """What the state machine must answer to a command, according to the model."""

    operation: Operation | None
    """The client's operation; None: a leader proposed the command by itself."""
    answer: Answer
    session_alive: bool
    """For a session call: whether the session existed before the command."""


class SimCluster:
    """The simulated cluster. It is the `NodeHost` of its nodes and the `NetworkHost` of its network."""

    def __init__(self, seed: int, config: SimConfig, *, trace: bool = False) -> None:
        self.config = config
        self.scheduler = Scheduler()
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        """The last events, for the report of a failed seed."""
        self._tracing = trace
        voters = tuple(range(1, config.nodes + 1))
        founding = ConfState(voters, founders=voters[: quorum_size(len(voters))])
        conf = founding if config.founded else ConfState(voters)
        self.invariants = Invariants(conf)
        self.model = CoordinationModel()
        self.coordination_checker = CoordinationChecker()
        self.history = History(self.model)
        clock_random = Random(f"{seed}/clocks")
        self.nodes: dict[NodeId, SimNode] = {}
        node_ids = range(1, config.nodes + config.spares + 1)
        for node_id in node_ids:
            factor = 1 + config.faults.clock_spread * clock_random.random()
            rate = factor if clock_random.random() < 0.5 else 1 / factor
            node_random = Random(f"{seed}/node/{node_id}")
            # A spare node learns who the members are when it is added.
            initial_conf = conf if node_id in voters else ConfState(())
            node = SimNode(node_id, initial_conf, config.options, self.scheduler, node_random, self, rate)
            if node_id in voters:
                node.conf = founding  # if its disk is replaced by an empty one, the node starts as a founder
            self.nodes[node_id] = node
        self.network = Network(self.scheduler, Random(f"{seed}/network"), node_ids, self)
        self.network.conditions = config.faults.conditions
        self.faults = Faults(self, Random(f"{seed}/faults"), config.faults)
        self.workload = Workload(self, Random(f"{seed}/workload"), config.call_interval_ticks, config.keys)
        self._random = Random(f"{seed}/cluster")
        self.coordinating_clients: CoordinatingClients | None = None
        if config.coordination is not None:
            random = Random(f"{seed}/coordination")
            self.coordinating_clients = CoordinatingClients(self, random, config.coordination)
            for node in self.nodes.values():
                node.lease_clock_rate = 1 + config.coordination.clock_rate_error * random.uniform(-1, 1)
                node.lease_clock_offset_s = random.uniform(0, 1e6)
        self._operation_of_payload: dict[bytes, Operation] = {}  # the writes of clients, by the payload of the command
        self._expected: dict[Index, list[_Expected]] = {}  # by entry, until the first node has applied the entry
        self._effects_count = 0  # how many `Effects` the nodes have carried out

    # Running.

    @property
    def now_ticks(self) -> float:
        """Simulated time in ticks."""
        return self.scheduler.now / TICK

    @property
    def now_s(self) -> float:
        """Simulated time in seconds, by which leases are checked."""
        return self.now_ticks * self.config.options.tick_s

    def start(self) -> None:
        """Start all nodes."""
        for node_id in self.nodes:
            self.start_node(node_id)

    def run(self, ticks: float) -> None:
        """Run the cluster for this many ticks."""
        until = self.scheduler.now + int(ticks * TICK)
        while self.scheduler.step(until):
            pass

    def run_until(self, condition: Callable[[], bool], ticks: float) -> bool:
        """Run the cluster until `condition` is true. Returns False if it is still false after this many ticks."""
        until = self.scheduler.now + int(ticks * TICK)
        while not condition():
            if not self.scheduler.step(until):
                return condition()
        return True

    def leader(self) -> NodeId:
        """The node that leads the latest term; 0 if no node leads."""
        leaders = [(node.raft.term, node.id) for node in self.nodes.values() if node.up and leads(node)]
        return max(leaders)[1] if leaders else 0

    def members(self) -> list[SimNode]:
        """The members, according to the leader. Empty if there is no leader, or while the membership is changing."""
        leader = self.leader()
        if not leader:
            return []
        raft = self.nodes[leader].raft
        conf = raft.conf
        stores = {record.node: record.store for record in conf.stores}
        changing = (
            conf.joint
            or conf.founders
            or conf.joining
            or raft.pending_conf_index > raft.log.applied
            or any(stores.get(voter) != self.nodes[voter].store.id for voter in conf.voters)
        )
        return [] if changing else [self.nodes[member] for member in raft.conf.members()]

    def note(self, text: str) -> None:
        """Add a line to the trace."""
        if self._tracing:
            self.trace.append(f"{self.now_ticks:9.2f} {text}")

    # Nodes.

    def start_node(self, node_id: NodeId) -> None:
        """Start or restart a node."""
        node = self.nodes[node_id]
        node.start()
        self.note(f"{node_id} starts, {describe_node(node)}")
        self.invariants.started(node)
        self.invariants.applied(node)
        self.network.node_up(node_id)
        node.schedule_turn()

    def crash_node(self, node_id: NodeId) -> None:
        """Cut the power of a node."""
        self.note(f"{node_id} crashes")
        self.nodes[node_id].crash()
        self.network.node_down(node_id)
        self.faults.node_crashed(node_id)

    # `NodeHost`: what the nodes do.

    def send(self, node: SimNode, receiver: NodeId, message: NodeMessage) -> None:
        if self._tracing:
            self.note(f"{node.id} -> {receiver}  {describe_any_message(message)}")
        if not isinstance(message, LeaseRequest | LeaseReply):  # lease messages say nothing about the log
            self.invariants.sending(node, receiver, message)
        self.transmit(node, receiver, message)

    def transmit(self, node: SimNode, receiver: NodeId, message: NodeMessage) -> None:
        """Hand a message that has passed the checks to the network."""
        self.network.send(node.id, receiver, message, node.store)

    def send_snapshot(self, node: SimNode, receiver: NodeId, meta: SnapshotMeta, state: MemoryStore) -> None:
        self.note(f"{node.id} -> {receiver}  snapshot {meta.term}/{meta.index} begins")
        term, other = node.raft.term, self.nodes[receiver]
        generation, receiver_generation = node.generation, other.generation

        def sender_lives() -> bool:
            return node.up and node.generation == generation

        def receiver_lives() -> bool:
            return other.up and other.generation == receiver_generation

        def is_connected() -> bool:
            return (node.id, receiver) not in self.network.cut and sender_lives() and receiver_lives()

        def transferred() -> None:
            # The time of the transfer is over. The transfer has failed if a node has stopped or the link is cut, and
            # sometimes it fails without a reason.
            if not is_connected() or self._random.random() >= 0.9:
                report(False)
            elif conditions.snapshot_ticks > SNAPSHOT_TICKS:
                self.scheduler.after(self._random.randint(0, longest), install)
            else:
                install()

        def install() -> None:
            # The receiver has the whole snapshot. Since the transfer began, the sender may have crashed, and other
            # nodes may have led.
            if receiver_lives():
                other.post(lambda: other.receive_snapshot(node.id, max(term, other.raft.term), meta, state))
            report(is_connected())

        def report(ok: bool) -> None:
            def tell_sender() -> None:
                if node.generation == generation:
                    node.post(lambda: node.raft.snapshot_sent(receiver, meta.index, ok))

            if node.generation == generation:
                self.scheduler.after(self._random.randint(0, 2 * TICK), tell_sender)

        conditions = self.network.conditions
        longest = conditions.snapshot_ticks * TICK
        self.scheduler.after(self._random.randint(1, longest), transferred)

    def persisting(self, node: SimNode, persist: Persist) -> None:
        if self._tracing:
            entries = f"{persist.entries[0].index}..{persist.entries[-1].index}" if persist.entries else "no entries"
            install = f" install {persist.install.index}" if persist.install else ""
            self.note(f"{node.id} persist #{persist.number} {persist.hard_state} {entries}{install}")
        self.invariants.persisting(node, persist)

    def check_commit(self, node: SimNode) -> None:
        self.invariants.check_commit(node)

    def applying(self, node: SimNode, apply: Apply) -> None:
        if not self.invariants.applying(node, apply.entry):
            return
        entry, expected = apply.entry, list[_Expected]()
        for group in apply.groups:
            for _, kind, payload in group.commands:
                operation = self._operation_of_payload.get(payload)
                session_alive = True
                if operation is None:  # a leader proposed the command by itself
                    answer = self.model.apply_leader_command(kind, payload, entry.term)
                    stale = " of another term" if answer.result is not None else ""
                    self.coordination_checker.count(f"{CommandKind(kind).name.lower()}{stale}")
                else:
                    if isinstance(operation.request, SessionCall):
                        session_alive = operation.request.session in self.model.sessions
                    self.history.applied(entry.index, [operation])
                    assert operation.model_answer is not None, "the model answers every write"
                    answer = operation.model_answer
                expected.append(_Expected(operation, answer, session_alive))
        self._expected[entry.index] = expected
        ended, self.model.ended = self.model.ended, []
        for lease, expired in ended:
            self.note(f"lease    {lease} {'expires' if expired else 'is revoked'} in entry {entry.index}")
            self.coordination_checker.lease_ended(lease, expired, self.now_s)

    def executed(self, node: SimNode, apply: Apply, results: Sequence[Sequence[object]]) -> None:
        expected = self._expected.pop(apply.entry.index, None)
        if not expected:
            return  # another node applied this entry first, or the entry has no commands
        answers = [operations.to_answer(result) for group in results for result in group]
        for (operation, correct, session_alive), answer in zip(expected, answers, strict=True):
            if operation is not None and operation.request is not None:
                self.coordination_checker.executed(operation.request, answer, session_alive)
            if answer != correct:
                what = operation or f"a command of a leader in entry {apply.entry.index}"
                raise Violation("K1", f"the model answers {correct}, but node {node.id} {answer}: {what}")

    def applied(self, node: SimNode) -> None:
        self.invariants.applied(node)

    def effects_done(self, node: SimNode) -> None:
        self.invariants.effects_done(node)
        self._effects_count += 1
        if self._effects_count % 16 == 0 and leads(node):
            self.invariants.check_progress(node)

    def returned(self, operation: Operation, outcome: Outcome, answer: Answer | None) -> None:
        if operation.outcome is Outcome.UNKNOWN:
            return  # its deadline has passed, so the client no longer waits
        if operation.kind is Kind.RENEW:
            operation.outcome, operation.answer = outcome, answer
        else:
            if operation.index > self.invariants.committed_max:
                raise Violation("D1", f"answered before a leader committed its entry {operation.index}: {operation}")
            self.history.returned(operation, outcome, answer)
            self.workload.remember_version(operation)
        self.note(f"client   {operation}")
        if operation.on_return is not None:
            on_return = operation.on_return
            self.scheduler.after(0, lambda: on_return(operation))  # not within the node's turn (see node.py)

    def called(self, operation: Operation) -> None:
        """A client sends an operation to a node."""
        if operation.kind is not Kind.RENEW:
            if operation.kind not in READS:
                self._operation_of_payload[operations.encode_command(operation)[1]] = operation
            self.history.called(operation)
        self.note(f"client   {operation}")

    def raft_event(self, node: SimNode, event: RaftEvent) -> None:
        self.note(f"{node.id} event   {describe_event(event)}")
        if event.kind == "store_lost":
            raise Violation("D8", f"node {node.id} believes that {event.by} has lost something: {event.detail}")
        if event.kind == "leader_doubted":
            self.refused(node.id, node.raft.leader)

    def power_cut(self, node: SimNode) -> None:
        self.crash_node(node.id)

    # `NetworkHost`: what the network reports.

    def is_up(self, node: NodeId) -> bool:
        return self.nodes[node].up

    def arrived(self, sender: NodeId, receiver: NodeId, message: NodeMessage, store: Store) -> None:
        node = self.nodes[receiver]
        node.post(lambda: node.receive(sender, message, store))

    def connected(self, node: NodeId, peer: NodeId) -> None:
        self.note(f"{node} connected to {peer}")
        dialer, other = self.nodes[node], self.nodes[peer]
        raft, store = dialer.raft, dialer.store
        term, last, blank = raft.term, raft.log.durable, not raft.conf.members()
        expected_store, expected_last = raft.expected_store(peer)

        def accept() -> None:
            if expected_store == other.store.id and expected_last > other.raft.log.durable:
                raise Violation("D8", f"{node} expects entry {expected_last} on {peer}, whose disk never lost anything")
            other.raft.peer_connected(node, store, term, last, blank=blank)

        other.post(accept)
        dialer.post(lambda: dialer.connected(peer))

    def broken(self, node: NodeId, peer: NodeId) -> None:
        self.nodes[node].post(lambda: self.nodes[node].replica.disconnected(peer))
        self.refused(node, peer)

    def refused(self, node: NodeId, peer: NodeId) -> None:
        # If `peer` is the leader of `node`, a refused connection may convince `node` that the leader's process is gone.
        observer, network = self.nodes[node], self.network
        if peer == 0 or not observer.up or peer != observer.raft.leader:
            return
        if self.nodes[peer].up and (peer not in network.firewalled or network.is_connected(node, peer)):
            return
        if self._random.random() < self.config.faults.evidence:
            delay = self._random.randint(1, TICK)  # sometimes long enough for the peer to come back
            self.scheduler.after(delay, lambda: observer.post(lambda: observer.replica.gone(peer)))


def leads(node: SimNode) -> bool:
    """Whether a node believes that it leads."""
    return node.raft.role is Role.LEADER


def describe_node(node: SimNode) -> str:
    """One line about the state of a node, for the trace."""
    raft = node.raft
    return (
        f"{raft.role.value} term={raft.term} leader={raft.leader} commit={raft.commit} "
        f"applied={node.machine.applied_index} log={node.disk.visible.first_index()}..{node.disk.visible.last_index()}"
        f"{'' if node.up else ' DOWN'}{' PAUSED' if node.paused else ''} writes={node.disk.pending}"
    )


def describe_any_message(message: NodeMessage) -> str:
    """One line about a message, for the trace."""
    if isinstance(message, Forward):
        numbers = ", ".join(str(command.seq) for command in message.commands)
        return f"Forward term={message.term} incarnation={message.incarnation & 0xFFFF:x} [{numbers}]"
    if isinstance(message, LeaseRequest | LeaseReply):
        return str(message)
    return describe_message(message)
