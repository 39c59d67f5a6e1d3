"""A simulated node with all that an operator's actions concern: admission, and comparing and repairing replicas."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import TYPE_CHECKING

from raftkv._pb.maintenance_pb2 import AlarmRequest
from raftkv.raft.messages import InstallSnapshot
from raftkv.raft.ready import RaftEvent
from raftkv.raft.types import ConfState, DirectoryIdentity, Index, NodeId, Role, SnapshotMeta, TermStart
from raftkv.replica.admission.check import AdmissionCheck, PeerCaller
from raftkv.replica.admission.greeting import Greeting
from raftkv.replica.admission.lineage import LEGACY_ID, Lineage, lineage_at_start
from raftkv.replica.admission.standing import Standing
from raftkv.replica.comparison import Finding
from raftkv.replica.corruption_check import CheckMessage, CorruptionCheck, Sentence, StateHashVerdict
from raftkv.replica.corruption_view import RaftView
from raftkv.replica.effects import Persist
from raftkv.replica.scrub import Scrub, ScrubPass
from raftkv.sim.clock import UNITS_PER_TICK
from raftkv.sim.disk import SimLog
from raftkv.sim.lease_host import SimLeaseHost
from raftkv.sim.node import DiskImage, NodeOptions, SimNode
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from tests.simulator.operator.streams import REDIAL_TICKS

if TYPE_CHECKING:
    from tests.simulator.operator.world import OperatedCluster

NO_MEMBERS = ConfState(voters=())
_COMPARISON_TICK_S = 0.1  # a tick as the comparison sees it, so that a short run has several rounds


@dataclass(frozen=True, slots=True)
class Directory:
    """A data directory, with what only the simulator knows about it."""

    image: DiskImage
    cluster_id: int
    lineage: int
    """The true lineage of its entries; 0 if it has none beyond `base`."""
    base: Index


class OperatedNode(SimNode):
    """Implements `AdmissionHost`."""

    def __init__(
        self, node_id: NodeId, conf: ConfState, options: NodeOptions, random: Random, world: OperatedCluster
    ) -> None:
        super().__init__(node_id, conf, options, world.scheduler, random, world, clock_rate=1.0)
        self.world = world
        self.initial_cluster_id = self.cluster_id = 1  # according to the settings, and to the directory
        self.lineage = 0
        self.base: Index = 0
        self.rejoins = False  # --rejoin
        self.asks_readmission = False  # after it has preserved its data
        self.known_peers: tuple[NodeId, ...] = ()  # whom to dial while it knows no members
        self._redial_ticks = REDIAL_TICKS * options.raft_ticks_per_tick  # in Raft's ticks
        self.admission_check: AdmissionCheck
        self.comparison: CorruptionCheck

    def copy_directory(self) -> Directory:
        """Return a copy of what would survive a power cut now."""
        state = self._received_states.get(self.durable.state_name, self._state.store)
        return Directory(
            DiskImage(self.directory, self.durable.copy(), state.copy()), self.cluster_id, self.lineage, self.base
        )

    def put_directory(self, directory: Directory, *, keeps_id: bool = False) -> None:
        """Replace the data directory of a stopped node. With `keeps_id`, the node cannot tell that it is a copy."""
        self.replace_disk(directory.image)
        self._last_state_number += 1000  # the names of the copy's states must not be used again
        if keeps_id:
            self.directory = directory.image.identity
        self.cluster_id, self.lineage, self.base = directory.cluster_id, directory.lineage, directory.base

    def empty_directory(self, joins: tuple[NodeId, int] | None = None) -> None:
        """Empty the data directory of a stopped node. It then joins a (member, cluster id), or follows its settings."""
        self.known_peers, self.cluster_id = ((joins[0],), joins[1]) if joins else ((), self.initial_cluster_id)
        image = DiskImage(DirectoryIdentity(), SimLog(NO_MEMBERS if joins else self.initial_conf), MemoryStore())
        self.put_directory(Directory(image, self.cluster_id, lineage=0, base=0))
        self.directory = DirectoryIdentity(self.directory.id)

    def start(self) -> None:
        super().start()
        log = self.disk.visible
        lineage = lineage_at_start(log.lineage, log, self.machine.rolling_hash, self.machine.state_format)
        if log.last_index() <= max(self.base, lineage.base):  # a backup's state may have come as a snapshot
            self.lineage = 0
        self.admission_check = AdmissionCheck(
            self.raft,
            lineage,
            self,
            cluster_id=self.cluster_id,
            incarnation=self.replica.incarnation,
            address=str(self.id),
            redial_ticks=self._redial_ticks + self.options.raft_ticks_per_tick,
            rejoins=self.rejoins,
        )
        self.comparison = CorruptionCheck(
            _ComparisonHost(self), lambda: self.world.now_ticks * _COMPARISON_TICK_S, self._random.getrandbits(32)
        )
        self.driver.batch_end = lambda: self.comparison.scrub.wanted_index

    @property
    def leads(self) -> bool:
        """Whether this node is the leader of a formed cluster."""
        return self.up and self.raft.role is Role.LEADER and not self.raft.conf.founders

    def _handle_tick(self) -> None:
        super()._handle_tick()
        if self._ticks % self._redial_ticks:
            return
        self.admission_check.update()
        self.comparison.work()
        callers = [caller.node for caller in self.admission_check.callers]
        for peer in sorted({*(self.raft.conf.members() or self.known_peers), *callers} - {self.id}):
            self.world.streams.dial(self, peer)
        self.world.check_standing(self)

    def handle(self, caller: PeerCaller, message: object, lineage: int) -> None:
        """Handle a message on an admitted stream. `lineage` is the sender's."""
        if not (self.admission_check.trusts(caller) or self.admission_check.screen(caller, message)):
            return
        self.world.check_message(self, caller, message, lineage)
        if isinstance(message, CheckMessage):
            self.comparison.receive(caller.node, message)
        else:
            self.receive(caller.node, message, caller.greeting.directory)  # type: ignore[arg-type]  # a `PeerMessage`

    def connected(self, peer: NodeId) -> None:
        super().connected(peer)
        self.comparison.connected()

    def begin_write(self, persist: Persist) -> bool:
        if self.raft.role is Role.LEADER and not self.admission_check.lineage.id:
            self.admission_check.begin_lineage()
        return super().begin_write(persist)

    def applied(self) -> None:
        super().applied()
        self.comparison.applied()

    def installed(self, meta: SnapshotMeta) -> None:
        replaced = self.machine
        super().installed(meta)
        self.world.check_replaced_state(self, replaced)

    def report(self, event: RaftEvent) -> None:
        super().report(event)
        self.admission_check.on_event(event)
        self.schedule_turn()

    def take_snapshot(self, sender: NodeId, message: InstallSnapshot, state: MemoryStore) -> None:
        """Hand a fully received snapshot to Raft."""
        self.receive_snapshot(sender, max(message.term, self.raft.term), message.meta, state)

    # `AdmissionHost`.

    def save_lineage(self, lineage: Lineage) -> None:
        self.disk.write(lambda log: setattr(log, "lineage", lineage.encode()), lambda: None)

    def new_lineage(self) -> tuple[int, int]:
        return LEGACY_ID + 1 + self._random.getrandbits(63), self._scheduler.now

    def new_start(self) -> tuple[int, int]:
        return self._random.getrandbits(63), 1_800_000_000_000_000 + 1000 * self._scheduler.now

    def term_starts(self) -> Sequence[TermStart]:
        return self.disk.visible.term_starts

    def save_term_starts(self, starts: Sequence[TermStart]) -> None:
        self.disk.write(lambda log: setattr(log, "term_starts", starts), lambda: None)

    def renew_directory_id(self, witness: NodeId) -> DirectoryIdentity:
        self.world.check_directory_lost(self, witness)
        self.directory = self.directory.renewed(self._random.getrandbits(63) | 1)
        return self.directory

    def redial(self) -> None:
        self.world.streams.end_all(lambda stream: stream.sender is self)

    def greet_again(self) -> None:
        self.world.streams.greet_again(self)

    def close(self, caller: PeerCaller) -> None:
        self.world.streams.end_all(lambda stream: stream.caller is caller)

    def report_lost_writes(self, former_member: NodeId) -> None:
        self.world.counts["lost writes of a former member"] += 1

    def start_over(self, cause: Standing, *, has_data: bool, cluster: tuple[NodeId, Greeting] | None) -> None:
        self.world.check_start_over(self, cause, has_data=has_data, greeting=cluster[1] if cluster else None)
        self.restart_empty((cluster[0], cluster[1].cluster_id or self.cluster_id) if cluster else None)
        self.asks_readmission = True

    def restart_empty(self, joins: tuple[NodeId, int] | None) -> None:
        """Restart with an empty directory. A real node takes some time to stop, and meanwhile goes on."""
        directory, members = self.directory, self.raft.conf.members()

        def restart() -> None:
            if self.directory == directory:  # else an operator has been quicker
                was_up = self.up
                self.world.stop(self)
                self.empty_directory(joins)
                self.known_peers = (*self.known_peers, *members)
                if was_up:
                    self.world.start(self)

        self._scheduler.after(self._random.randint(1, 3 * UNITS_PER_TICK), restart)


class _ComparisonHost(RaftView):
    """Implements `CorruptionCheckHost`."""

    def __init__(self, node: OperatedNode) -> None:
        super().__init__(node.raft)
        self._node = node

    @property
    def machine(self) -> StateMachine:
        return self._node.machine

    def send(self, peer: NodeId, message: CheckMessage) -> None:
        self._node.world.streams.send(self._node, peer, message)

    def run_scrub(self, scrub: Scrub, scrub_pass: ScrubPass) -> None:
        def finish() -> None:
            while scrub.goes_on() and scrub_pass.step():
                pass
            self._node.world.check_scrub(self._node, scrub_pass)
            scrub.end()

        self._node.after((1 + scrub_pass.index % 7) * UNITS_PER_TICK, finish)

    def propose_alarm(self, request: AlarmRequest) -> None:
        SimLeaseHost(self._node).submit_as_leader(CommandKind.ALARM, request.SerializeToString(), lambda result: None)

    def on_no_majority(self, finding: Finding) -> None:
        self._node.world.add_to_trace(f"{self.node_id} finds no majority: {finding}")
        self._node.world.replicas_disagree = len(finding.hashes) == len(self.members())

    def on_corrupt_state(self, verdict: StateHashVerdict) -> None:
        self._node.world.check_verdict(self._node)
        if self.can_rebuild() and verdict.sentence is Sentence.REPAIR:
            self._node.world.check_repair(self._node)
            self._node.restart_empty((self.node_id, self._node.cluster_id))


def restored(state: MemoryStore, conf: ConfState, cluster_id: int) -> Directory:
    """Return the directory that a restore makes of `state`, which must be converted for a new cluster."""
    machine, log = StateMachine(state), SimLog(conf)
    index, term = machine.applied_index, machine.applied_term
    log.install(SnapshotMeta(index, term, conf), replace(log.hard_state, term=term, commit=index), log.state_name)
    return Directory(DiskImage(DirectoryIdentity(), log, state.copy()), cluster_id, lineage=0, base=index)
