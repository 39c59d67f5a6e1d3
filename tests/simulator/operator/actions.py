"""What an operator does, with or without good reason, and what happens to the machines meanwhile."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from random import Random

from raftkv.raft.conf_changes import history_from
from raftkv.raft.errors import RaftRefused
from raftkv.raft.quorum import quorum_size
from raftkv.raft.types import ConfChange, ConfChangeKind, ConfState, DirectoryIdentity, EntryKind, NodeId
from raftkv.replica import recovery
from raftkv.replica.admission import standing
from raftkv.replica.admission.lineage import Lineage
from raftkv.sim.history import InvariantViolation, OperationKind, SimOperation
from raftkv.state.backups.restoring import convert_for_new_cluster, read_state_header, replay
from raftkv.state.layout.keys import STATE_KEY
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from tests.simulator.operator.node import Directory, OperatedNode, restored
from tests.simulator.operator.world import OperatedCluster, keys_of


def founding_conf(members: Sequence[NodeId]) -> ConfState:
    """Return the membership with which a new cluster begins."""
    return ConfState(tuple(members), founders=tuple(members[: quorum_size(len(members))]))


class Operator:
    """Each method in `actions` takes its details from `random`."""

    def __init__(self, world: OperatedCluster, random: Random, initial: Sequence[NodeId]) -> None:
        self._world = world
        self._random = random
        self.initial = [world.nodes[node] for node in initial]
        """The machines whose member ids follow from their settings."""
        self.machines = list(self.initial)
        """All machines that have been used."""
        self._backups: list[MemoryStore] = []
        self._copies: list[dict[NodeId, Directory]] = []  # each holds all directories at one moment
        self._writes = 0
        self.actions: list[Callable[[], None]] = [
            self.stop_some,
            self.start_some,
            self.start_some,
            self.partition,
            self.heal,
            self.break_streams,
            self.empty_some,
            self.restore_some,
            self.begin_beside,
            self.put_back_copies,
            self.roll_back,
            self.roll_back_behind_holder,
            self.recover_some,
            self.corrupt,
            self.grow,
            self.grow,
            self.shrink,
            self.replace_some,
        ]

    def _some(self, nodes: Sequence[OperatedNode]) -> list[OperatedNode]:
        count = self._random.choice((1, 1, 1, 2, 2, 3, len(nodes)))
        return self._random.sample(nodes, min(count, len(nodes)))

    def _leader(self) -> OperatedNode | None:
        leaders = [node for node in self.machines if node.leads and node.admission_check.standing.serves]
        return self._random.choice(leaders) if leaders else None

    def _swap_directories(self, nodes: Sequence[OperatedNode], swap: Callable[[OperatedNode], None]) -> None:
        """Give nodes other directories. They are often started at once, and the others are sometimes down by then."""
        world, random = self._world, self._random
        for node in self.machines if random.random() < 0.3 else nodes:
            world.stop(node)
        for node in nodes:
            world.lose_directory(node)
            swap(node)
            world.add_to_trace(f"{node.id} has the log {node.durable.first_index()}..{node.durable.last_index()}")
        if random.random() < 0.8:
            for node in nodes:
                world.start(node)

    # Routine work.

    def write(self, node: OperatedNode) -> SimOperation:
        """Put a new key through `node`."""
        self._writes += 1
        operation = SimOperation(self._writes, OperationKind.PUT, b"k%d" % self._writes, node=node.id)
        if node.up and node.admission_check.standing.serves:
            node.post_event(lambda: node.receive_operation(operation))
        return operation

    def do_routine_work(self) -> None:
        """Write, sometimes save a backup or copy the directories, and do what nodes ask for by themselves."""
        running = [node for node in self.machines if node.up]
        if not running:
            return
        node = self._random.choice(running)
        self.write(node)
        if self._random.random() < 0.1 and node.admission_check.standing.serves and node.machine.applied_index:
            self._backups.append(node.copy_directory().image.state)
        if self._random.random() < 0.1:
            self._copies.append({node.id: node.copy_directory() for node in self.machines})
        for node in running:
            if (
                node.rejoins or node.asks_readmission
            ) and node.admission_check.standing.reason == standing.NOT_ON_RECORD:
                leader = self._world.nodes.get(node.raft.leader)
                if leader is not None and leader.leads and leader.lineage == node.lineage:
                    self.replace(leader, node.id)

    # Machines and the network.

    def stop_some(self) -> None:
        for node in self._some(self.machines):
            self._world.stop(node)

    def start_some(self) -> None:
        for node in self._some([node for node in self.machines if not node.up]):
            self._world.start(node)

    def partition(self) -> None:
        side = {node.id for node in self._some(self.machines)}
        self._world.streams.set_cut({(a, b) for a in side for b in self._world.nodes if b not in side})

    def heal(self) -> None:
        self._world.streams.set_cut(set())

    def break_streams(self) -> None:
        self._world.streams.end_all(lambda stream: self._random.random() < 0.5)

    # Directories.

    def empty_some(self) -> None:
        """Disks are lost, and the nodes start with their usual settings."""

        def empty(node: OperatedNode) -> None:
            members = node.raft.conf.members() if node.start_count else ()
            node.empty_directory(None if node in self.initial else (node.id, node.cluster_id))
            node.known_peers = (*node.known_peers, *members)

        self._swap_directories(self._some(self.machines), empty)

    def restore_some(self) -> None:
        """Some nodes are restored with their usual settings, not always from the same backup."""
        if not self._backups:
            return
        backups = self._random.choices(self._backups, k=self._random.choice((1, 1, 2)))
        self._swap_directories(self._some(self.initial), lambda node: self._restore(node, self._random.choice(backups)))

    def begin_beside(self) -> None:
        """After a power failure the founders have lost their disks. They are started first, empty or restored."""
        world, founders = self._world, self.initial[: quorum_size(len(self.initial))]
        backup = self._random.choice([None, *self._backups[-1:]])
        for node in self.machines:
            world.stop(node)
        for node in founders:
            world.lose_directory(node)
            if backup is None:
                node.empty_directory()
            else:
                self._restore(node, backup)
            world.start(node)

    def _restore(self, node: OperatedNode, backup: MemoryStore) -> None:
        state = backup.copy()
        convert_for_new_cluster(state)
        self._put_restored(node, state)

    def _put_restored(self, node: OperatedNode, state: MemoryStore) -> None:
        node.put_directory(restored(state, node.initial_conf, node.initial_cluster_id))
        node.directory = DirectoryIdentity(node.directory.id)

    def put_back_copies(self) -> None:
        """Some directories are replaced by copies, which the nodes notice."""
        if self._copies:
            copies = self._random.choice(self._copies)
            nodes = self._some([node for node in self.machines if node.id in copies])
            self._swap_directories(nodes, lambda node: node.put_directory(copies[node.id]))

    def roll_back(self) -> None:
        """Some volumes are set back as a whole, which the nodes cannot notice."""
        if self._copies:
            copies = self._random.choice(self._copies)
            nodes = self._some([node for node in self.machines if node.id in copies])
            self._swap_directories(nodes, lambda node: self._roll_back(node, copies[node.id]))

    def _roll_back(self, node: OperatedNode, directory: Directory) -> None:
        node.put_directory(directory, keeps_id=True)
        self._world.record_rollback(node)
        if directory.lineage in (0, self._world.original):
            self._world.original_survives = False  # writes may be lost, but not silently

    def roll_back_behind_holder(self) -> None:
        """A minority is away, another voter is rolled back, and these elect while the others are down."""
        world, leader = self._world, self._leader()
        if leader is None or len(leader.raft.conf.voters) < 3:
            return
        voters = [world.nodes[voter] for voter in leader.raft.conf.voters]
        victim, *absent = self._random.sample(voters, len(voters) // 2 + 1)
        directory = victim.copy_directory()
        for node in absent:
            world.stop(node)
        if not leader.up:  # the rollback also undoes an election, whose term can then be used again
            world.run(40)
            leader = self._leader() or victim
        for _ in range(self._random.choice((1, 5))):
            self.write(leader)
            world.run(3)
        for node in voters:
            world.stop(node)
        self._roll_back(victim, directory)
        for node in (victim, *absent):
            world.start(node)

    def recover_some(self) -> None:
        """Some directories are recovered into a cluster of one node, or of all initial ones."""
        members = self.initial if self._random.random() < 0.5 else [self._random.choice(self.initial)]
        self.recover(self._some(self.machines), members, restart=self._some(members))

    def recover(
        self, sources: Sequence[OperatedNode], members: Sequence[OperatedNode], restart: Sequence[OperatedNode]
    ) -> bool:
        """Run `raftkv recover` for the nodes in `restart`. Return whether it accepts the directories."""
        world = self._world
        for node in sources:
            world.stop(node)
        directories = [node.copy_directory() for node in sources]
        facts = [_survivor_facts(node.id, directory) for node, directory in zip(sources, directories, strict=True)]
        best = directories[recovery.furthest(facts)]
        log, state = best.image.log, best.image.state
        if recovery.find_conflict(facts) or not log.last_index():
            return False
        machine = StateMachine(state)
        conf = self._conf_of(best)
        entries = log.entries(machine.applied_index + 1, log.last_index() + 1, 1 << 40)
        replay(machine, entries)
        conf_changes_follow = any(entry.kind is EntryKind.CONF_CHANGE for entry in entries)
        if recovery.has_every_write(facts, conf, conf_changes_follow=conf_changes_follow):
            world.counts["nothing is missing"] += 1
            written = {key for key, lineage in world.acknowledged.items() if lineage == best.lineage}
            if written - keys_of(machine) and best.lineage not in world.forked:
                raise InvariantViolation("H7", f"recover finds nothing missing, but lacks {written - keys_of(machine)}")
        convert_for_new_cluster(state)
        ids = [node.id for node in members]

        def put_recovered(node: OperatedNode) -> None:
            # The cluster id follows from the initial members.
            node.initial_conf, node.initial_cluster_id = founding_conf(ids), 1 if len(ids) > 1 else 100 + node.id
            self._put_restored(node, state)

        self._swap_directories(restart, put_recovered)
        return True

    @staticmethod
    def _conf_of(directory: Directory) -> ConfState:
        log, applied = directory.image.log, StateMachine(directory.image.state).applied_index
        return history_from(log, log.snapshot().conf, applied).latest_conf

    def corrupt(self) -> None:
        """One replica's state goes wrong, once in a run."""
        world, leader = self._world, self._leader()
        if leader is None or world.corrupted or len(leader.raft.conf.voters) < 3:
            return
        node = world.nodes[self._random.choice(leader.raft.conf.voters)]
        world.stop(node)
        directory = node.copy_directory()
        if directory.image.state.get(STATE_KEY) is not None:
            header = read_state_header(directory.image.state)
            directory.image.state.write([(STATE_KEY, header._replace(rolling_hash=1).encode())], ())
            node.put_directory(directory, keeps_id=True)
            world.corrupted = True
        world.start(node)

    # Members.

    def grow(self) -> None:
        leader, node = self._leader(), self._world.nodes.get(len(self.machines) + 1)
        if leader is not None and node is not None and self.change(leader, ConfChangeKind.JOIN, node.id):
            self.machines.append(node)
            node.empty_directory((leader.id, leader.cluster_id))
            node.known_peers = leader.raft.conf.members()
            self._world.start(node)

    def shrink(self) -> None:
        if (leader := self._leader()) is not None:
            self.change(leader, ConfChangeKind.REMOVE, self._random.choice(leader.raft.conf.members()))

    def replace_some(self) -> None:
        if (leader := self._leader()) is not None:
            for member in leader.raft.conf.members():
                if leader.admission_check.reason_votes_ignored(member):
                    self.replace(leader, member)

    def replace(self, leader: OperatedNode, member: NodeId) -> None:
        """Run `raftkv member replace`."""
        conf = leader.raft.conf
        if member in conf.learners or (member in conf.voters and self.change(leader, ConfChangeKind.JOIN, member)):
            leader.admission_check.invite(member)

    def change(self, leader: OperatedNode, kind: ConfChangeKind, member: NodeId) -> bool:
        """Propose a membership change, and return whether the leader takes it."""
        with contextlib.suppress(RaftRefused):
            leader.raft.propose_conf_change(ConfChange(((kind, member),)))
            leader.schedule_turn()
            self._world.add_to_trace(f"{leader.id} proposes {kind.name} {member}")
            return True
        return False


def _survivor_facts(node: NodeId, directory: Directory) -> recovery.SurvivorFacts:
    log = directory.image.log
    return recovery.SurvivorFacts(
        cluster=directory.cluster_id,
        node=node,
        lineage=Lineage.decode(log.lineage).id if log.lineage else 0,
        directory=directory.image.identity.id,
        last_term=log.term(log.last_index()),
        last_index=log.last_index(),
    )
