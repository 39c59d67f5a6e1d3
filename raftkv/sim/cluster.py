"""`SimCluster`, which connects the simulated nodes, network, clients, faults and invariant checks.

Each component has its own random generator. Adding a random choice to one component therefore does not change the
random numbers of the other components. In `Random(f"{seed}/...")`, the word after the slash serves only to give each
generator a different seed.

Violation ids such as K1 refer to docs/internals/invariants.md.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from random import Random

from raftkv.raft.describe import event as describe_event
from raftkv.raft.describe import message as describe_message
from raftkv.raft.quorum import quorum_size
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import ConfState, DirectoryIdentity, Index, NodeId, Role, SnapshotMeta
from raftkv.replica.effects import Apply, Forward, PeerMessage, Persist
from raftkv.sim import operations
from raftkv.sim.checkers import Invariants
from raftkv.sim.clock import UNITS_PER_TICK, Scheduler
from raftkv.sim.config import SimConfig
from raftkv.sim.faults import Faults
from raftkv.sim.history import READ_KINDS, Answer, InvariantViolation, Outcome, SimHistory, SimOperation
from raftkv.sim.network import SNAPSHOT_TICKS, Network
from raftkv.sim.node import SimNode
from raftkv.sim.workload import Workload
from raftkv.state.store import MemoryStore

TRACE_LINES_MAX = 4000
"""The trace keeps this many of its latest lines."""


class SimCluster:
    """The simulated cluster. It receives the callbacks of its nodes and its network."""

    def __init__(self, seed: int, config: SimConfig, *, trace: bool = False) -> None:
        self.config = config
        self.scheduler = Scheduler()
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        """The last events, for the report of a failed seed."""
        self._tracing = trace
        voters = tuple(range(1, config.nodes + 1))
        founding_conf = ConfState(voters, founders=voters[: quorum_size(len(voters))])
        conf = founding_conf if config.has_founders else ConfState(voters)
        self.invariants = Invariants(conf)
        self.history = SimHistory()
        clock_random = Random(f"{seed}/clocks")
        self.nodes: dict[NodeId, SimNode] = {}
        node_ids = range(1, config.nodes + config.spares + 1)
        for node_id in node_ids:
            # Each node's clock runs faster or slower than simulated time, by a factor of up to 1 + `clock_spread`.
            factor = 1 + config.faults.clock_spread * clock_random.random()
            rate = factor if clock_random.random() < 0.5 else 1 / factor
            node_random = Random(f"{seed}/node/{node_id}")
            # A spare node learns who the members are when it is added.
            initial_conf = conf if node_id in voters else ConfState(voters=())
            node = SimNode(
                node_id, initial_conf, config.options, self.scheduler, node_random, host=self, clock_rate=rate
            )
            if node_id in voters:
                # The node restarts with this conf state if its disk is wiped.
                node.initial_conf = founding_conf
            self.nodes[node_id] = node
        self.network = Network(self.scheduler, Random(f"{seed}/network"), node_ids, host=self)
        self.network.conditions = config.faults.conditions
        self.faults = Faults(self, Random(f"{seed}/faults"), config.faults)
        self.workload = Workload(self, Random(f"{seed}/workload"), config.call_interval_ticks, config.keys)
        self._random = Random(f"{seed}/cluster")
        # Maps the payload of a command to the client's write that produced it.
        self._operation_of_payload: dict[bytes, SimOperation] = {}
        # The writes in each log entry, by index. They stay here until `check_results` compares a node's results for the
        # entry with those of the reference model.
        self._unchecked_writes: dict[Index, list[SimOperation]] = {}
        # The number of batches of I/O (`Effects`) that all nodes together have executed.
        self._effects_count = 0

    # Running and observing the simulation.

    @property
    def now_ticks(self) -> float:
        """Simulated time in ticks."""
        return self.scheduler.now / UNITS_PER_TICK

    def start(self) -> None:
        """Start all nodes."""
        for node_id in self.nodes:
            self.start_node(node_id)

    def run(self, ticks: float) -> None:
        """Run the cluster for this many ticks."""
        until = self.scheduler.now + int(ticks * UNITS_PER_TICK)
        while self.scheduler.step(until):
            pass

    def run_until(self, condition: Callable[[], bool], ticks: float) -> bool:
        """Run the cluster until `condition` is true. Returns False if it is still false after this many ticks."""
        until = self.scheduler.now + int(ticks * UNITS_PER_TICK)
        while not condition():
            if not self.scheduler.step(until):
                return condition()
        return True

    def leader(self) -> NodeId:
        """Return the leader with the highest term, or 0 if there is no leader."""
        leaders = [(node.raft.term, node.id) for node in self.nodes.values() if node.up and leads(node)]
        _, leader_id = max(leaders, default=(0, 0))
        return leader_id

    def stable_members(self) -> list[SimNode]:
        """Return the members according to the leader, or [] if there is no leader or the membership is changing."""
        leader = self.leader()
        if not leader:
            return []
        raft = self.nodes[leader].raft
        conf = raft.conf
        directories = {record.node: record.directory for record in conf.directories}
        is_changing = (
            conf.joint
            # `founders` is not empty while the cluster is still bootstrapping.
            or conf.founders
            # `joining` lists the learners that wait to be promoted.
            or conf.joining
            or raft.pending_conf_index > raft.log.applied
            or any(directories.get(voter) != self.nodes[voter].directory.id for voter in conf.voters)
        )
        return [] if is_changing else [self.nodes[member] for member in raft.conf.members()]

    def add_to_trace(self, text: str) -> None:
        """Add a line to the trace."""
        if self._tracing:
            self.trace.append(f"{self.now_ticks:9.2f} {text}")

    # Nodes.

    def start_node(self, node_id: NodeId) -> None:
        """Start or restart a node."""
        node = self.nodes[node_id]
        node.start()
        self.add_to_trace(f"{node_id} starts, {describe_node(node)}")
        self.invariants.check_start(node)
        self.invariants.check_state(node)
        self.network.node_up(node_id)
        node.schedule_turn()

    def crash_node(self, node_id: NodeId) -> None:
        """Cut the power of a node."""
        self.add_to_trace(f"{node_id} crashes")
        self.nodes[node_id].crash()
        self.network.node_down(node_id)
        self.faults.node_crashed(node_id)

    # The `NodeHost` interface: callbacks from the nodes.

    def send(self, node: SimNode, receiver: NodeId, message: PeerMessage) -> None:
        if self._tracing:
            self.add_to_trace(f"{node.id} -> {receiver}  {describe_any_message(message)}")
        self.invariants.check_send(node, receiver, message)
        self.transmit(node, receiver, message)

    def transmit(self, node: SimNode, receiver: NodeId, message: PeerMessage) -> None:
        """Hand a message to the network. The message has already passed the invariant checks."""
        self.network.send(node.id, receiver, message, node.directory)

    def send_snapshot(self, node: SimNode, receiver: NodeId, meta: SnapshotMeta, state: MemoryStore) -> None:
        self.add_to_trace(f"{node.id} -> {receiver}  snapshot {meta.term}/{meta.index} begins")
        term = node.raft.term
        receiver_node = self.nodes[receiver]
        # A node's `start_count` increases with each start, so a changed count reveals a restart.
        sender_start_count = node.start_count
        receiver_start_count = receiver_node.start_count

        def is_sender_alive() -> bool:
            return node.up and node.start_count == sender_start_count

        def is_receiver_alive() -> bool:
            return receiver_node.up and receiver_node.start_count == receiver_start_count

        def is_connected() -> bool:
            return (node.id, receiver) not in self.network.cut and is_sender_alive() and is_receiver_alive()

        def on_transfer_done() -> None:
            # Even between connected nodes, 10% of transfers fail.
            if not is_connected() or self._random.random() >= 0.9:
                report(ok=False)
            elif conditions.snapshot_ticks > SNAPSHOT_TICKS:
                # In runs with slow snapshot transfers, installing a snapshot is slow too.
                self.scheduler.after(self._random.randint(0, max_delay), install)
            else:
                install()

        def install() -> None:
            # The receiver has the whole snapshot, so it installs the snapshot even if the sender has crashed or
            # leadership has changed in the meantime. The `max` of the terms keeps Raft from discarding the snapshot as
            # a stale message.
            if is_receiver_alive():
                receiver_node.post_event(
                    lambda: receiver_node.receive_snapshot(node.id, max(term, receiver_node.raft.term), meta, state)
                )
            report(ok=is_connected())

        def report(ok: bool) -> None:
            def notify_sender() -> None:
                if node.start_count == sender_start_count:
                    node.post_event(lambda: node.raft.snapshot_sent(receiver, meta.index, ok))

            if node.start_count == sender_start_count:
                self.scheduler.after(self._random.randint(0, 2 * UNITS_PER_TICK), notify_sender)

        conditions = self.network.conditions
        max_delay = conditions.snapshot_ticks * UNITS_PER_TICK
        self.scheduler.after(self._random.randint(1, max_delay), on_transfer_done)

    def before_persist(self, node: SimNode, persist: Persist) -> None:
        """Check a disk write that the node is about to start."""
        if self._tracing:
            entries = f"{persist.entries[0].index}..{persist.entries[-1].index}" if persist.entries else "no entries"
            install = f" install {persist.snapshot_to_install.index}" if persist.snapshot_to_install else ""
            self.add_to_trace(f"{node.id} persist #{persist.number} {persist.hard_state} {entries}{install}")
        self.invariants.check_persist(node, persist)

    def check_commit(self, node: SimNode) -> None:
        self.invariants.check_commit(node)

    def before_apply(self, node: SimNode, apply: Apply) -> None:
        """Check an entry that the node is about to apply, and record the reference model's answers to its commands."""
        is_first_to_apply = self.invariants.check_apply(node, apply.entry)
        if not is_first_to_apply:
            return
        writes = [self._operation_of_payload[payload] for group in apply.groups for _, _, payload in group.commands]
        self.history.record_applied(apply.entry.index, writes)
        self._unchecked_writes[apply.entry.index] = writes

    def check_results(self, node: SimNode, apply: Apply, results: Sequence[Sequence[object]]) -> None:
        """Compare the node's results for an entry with the reference model's answers."""
        writes = self._unchecked_writes.pop(apply.entry.index, None)
        if not writes:
            # Another node has applied this entry first, or the entry has no commands.
            return
        answers = [operations.to_answer(result) for group in results for result in group]
        for write, answer in zip(writes, answers, strict=True):
            if answer != write.model_answer:
                raise InvariantViolation(
                    "K1", f"the model answers {write.model_answer}, but node {node.id} answers {answer}: {write}"
                )

    def after_apply(self, node: SimNode) -> None:
        self.invariants.check_state(node)

    def after_effects(self, node: SimNode) -> None:
        self.invariants.check_step(node)
        self._effects_count += 1
        if self._effects_count % 16 == 0 and leads(node):
            # The leader must not overestimate its followers' logs.
            self.invariants.check_progress(node)

    def deliver_outcome(self, operation: SimOperation, outcome: Outcome, answer: Answer | None) -> None:
        """Deliver an operation's outcome to its client."""
        if operation.outcome is Outcome.UNKNOWN:
            # The operation has already timed out, so the client no longer waits.
            return
        if operation.entry_index > self.invariants.highest_commit_index:
            raise InvariantViolation(
                "D1", f"answered before a leader committed its entry {operation.entry_index}: {operation}"
            )
        self.history.record_return(operation, outcome, answer)
        # The workload uses the key's version in later compare-and-swap operations.
        self.workload.remember_version(operation)
        if self._tracing:
            self.add_to_trace(f"client   {operation}")
        if operation.on_return is not None:
            on_return = operation.on_return
            # Defer the callback until the node has finished its current work.
            self.scheduler.after(0, lambda: on_return(operation))

    def record_call(self, operation: SimOperation) -> None:
        """Record that a client has sent an operation to a node."""
        if operation.kind not in READ_KINDS:
            _, payload = operations.encode_command(operation)
            self._operation_of_payload[payload] = operation
        self.history.record_call(operation)
        if self._tracing:
            self.add_to_trace(f"client   {operation}")

    def on_raft_event(self, node: SimNode, event: RaftEvent) -> None:
        self.add_to_trace(f"{node.id} event   {describe_event(event)}")
        if event.kind == "commit_conflict":
            raise InvariantViolation("R7", f"node {node.id} finds a conflict with node {event.peer}: {event.detail}")
        if event.kind == "leader_doubted":
            # With this event, Raft asks the node to check whether its leader is still running.
            self.on_connection_refused(node.id, node.raft.leader)

    def on_power_cut(self, node: SimNode) -> None:
        self.crash_node(node.id)

    # The `NetworkHost` interface: callbacks from the network.

    def is_up(self, node: NodeId) -> bool:
        return self.nodes[node].up

    def on_message(self, sender: NodeId, receiver: NodeId, message: PeerMessage, directory: DirectoryIdentity) -> None:
        node = self.nodes[receiver]

        def receive() -> None:
            # A real stream begins with a greeting (see `on_connected`), but a simulated message can overtake the
            # greeting. In a cluster that was formed in log format 2 (without `founders`), the leader needs the
            # greeting to learn that a new disk requires a snapshot. In such a cluster, drop a message that precedes the
            # greeting if either node has a replacement disk.
            has_new_disk = (
                directory.id in self.nodes[sender].new_directory_ids or node.directory.id in node.new_directory_ids
            )
            is_early = has_new_disk and directory.id not in node.greeted_directory_ids
            if self.config.has_founders or not is_early:
                node.receive(sender, message, directory)

        node.post_event(receive)

    def on_connected(self, node: NodeId, peer: NodeId) -> None:
        self.add_to_trace(f"{node} connected to {peer}")
        # `dialer` is the node that has opened the connection.
        dialer = self.nodes[node]
        peer_node = self.nodes[peer]
        raft = dialer.raft
        directory = dialer.directory
        term = raft.term
        last_index = raft.log.durable
        knows_no_members = not raft.conf.members()
        promise = raft.promise_of(peer)

        def accept() -> None:
            if promise.is_broken_by(peer_node.directory, peer_node.raft.term, peer_node.raft.log.durable):
                raise InvariantViolation("D8", f"node {node} wrongly expects {promise} of the intact disk of {peer}")
            peer_node.raft.peer_connected(node, directory, term, last_index, blank=knows_no_members)
            peer_node.greeted_directory_ids.add(directory.id)

        peer_node.post_event(accept)
        dialer.post_event(lambda: dialer.connected(peer))

    def on_stream_broken(self, node: NodeId, peer: NodeId) -> None:
        """Notify `node` that its connection with `peer` has broken."""
        self.nodes[node].post_event(lambda: self.nodes[node].replica.disconnected(peer))
        self.on_connection_refused(node, peer)

    def on_connection_refused(self, node: NodeId, peer: NodeId) -> None:
        """Handle a connection that `peer` has refused. This may convince `node` that its leader's process is gone."""
        observer = self.nodes[node]
        network = self.network
        if peer == 0 or not observer.up or peer != observer.raft.leader:
            return
        # A peer that is running is mistaken for dead only if its firewall refuses new connections and it has no open
        # connection with `node`.
        if self.nodes[peer].up and (peer not in network.firewalled or network.is_connected(node, peer)):
            return
        if self._random.random() < self.config.faults.crash_detection_chance:
            # The delay before the node is told of its leader's death is sometimes long enough for the leader to come
            # back.
            delay = self._random.randint(1, UNITS_PER_TICK)
            # Tell the node that its leader's process is dead.
            self.scheduler.after(delay, lambda: observer.post_event(lambda: observer.replica.peer_died(peer)))


def leads(node: SimNode) -> bool:
    """Return whether a node believes that it leads."""
    return node.raft.role is Role.LEADER


def describe_node(node: SimNode) -> str:
    """Return a one-line description of a node's state, for the trace."""
    raft = node.raft
    # `disk.visible` is the node's log with all completed writes, whether or not they are synced.
    return (
        f"{raft.role.value} term={raft.term} leader={raft.leader} commit={raft.commit} "
        f"applied={node.machine.applied_index} log={node.disk.visible.first_index()}..{node.disk.visible.last_index()}"
        f"{'' if node.up else ' DOWN'}{' PAUSED' if node.paused else ''} writes={node.disk.pending}"
    )


def describe_any_message(message: PeerMessage) -> str:
    """Return a one-line description of a message, for the trace."""
    if isinstance(message, Forward):
        # A `Forward` holds client commands that a node passes on to the leader.
        numbers = ", ".join(str(command.seq) for command in message.commands)
        # `incarnation` is a random number that identifies one start of the sender's process.
        return f"Forward term={message.term} incarnation={message.incarnation & 0xFFFF:x} [{numbers}]"
    return describe_message(message)
