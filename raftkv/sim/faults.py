"""Fault injection for the simulator: crashes, partitions, slow and lost disks, membership changes and more.

Each run enables a random subset of the fault kinds, at random rates (swarm testing). If all kinds happened in every
run, the cluster would seldom get far enough for a rare fault to matter.

`raftkv.raft.directories` explains how the cluster registers each voter's disk.
`raftkv.raft.automatic_changes` explains how a cluster is formed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from random import Random
from typing import TYPE_CHECKING

from raftkv.raft.conf_changes import history_from
from raftkv.raft.describe import conf_change as describe_change
from raftkv.raft.errors import RaftRefused
from raftkv.raft.room import Capacity, Space
from raftkv.raft.types import ConfChange, ConfChangeKind, EntryKind, NodeId, Role
from raftkv.sim.clock import UNITS_PER_TICK
from raftkv.sim.network import SNAPSHOT_TICKS, Link, NetworkConditions

if TYPE_CHECKING:
    from raftkv.sim.cluster import SimCluster
    from raftkv.sim.node import DiskImage


@dataclass(slots=True)
class FaultMix:
    """How often each kind of fault happens, relative to the other kinds. 0 means never."""

    crash: float = 0.0
    """One node loses power, either at once or a little later, in the middle of handling an event."""
    crash_leader: float = 0.0
    power_loss: float = 0.0
    """All nodes lose power at the same time."""
    partition: float = 0.0
    """Links are cut: between two groups of nodes (in one or both directions), around one node, or at random."""
    pause: float = 0.0
    """A process is paused, as by SIGSTOP."""
    slow_disk: float = 0.0
    """One disk temporarily becomes slower or faster than usual."""
    stalled_disk: float = 0.0
    """A disk completes no writes for some time."""
    break_stream: float = 0.0
    """The stream (a one-way connection) from one node to another breaks, and may lose its undelivered messages."""
    transfer: float = 0.0
    """The leader is asked to transfer its leadership."""
    campaign: float = 0.0
    """A node campaigns although its election timeout has not expired."""
    false_evidence: float = 0.0
    """A follower is notified that the leader's process is dead, even if the leader is running."""
    membership: float = 0.0
    """The leader is asked to add, demote or remove some nodes."""
    lost_disk: float = 0.0
    """A node restarts with an empty disk or an older copy. The fault is skipped if the cluster cannot tolerate it."""
    moved_disks: float = 0.0
    """All nodes are stopped, and restarted on copies of their disks."""
    readmission: float = 0.0
    """The leader is asked to register a voter's replacement disk."""
    slow_disks: float = 0.0
    """On all nodes, disk writes take about as long as an election timeout, or longer."""
    limited_link: float = 0.0
    """Entries from the leader travel slowly and delay the messages behind them."""
    firewall: float = 0.0
    """Some streams to one node are reset and new ones are refused, as if its process were gone."""
    full_disk: float = 0.0
    """A node reports that its disk is short of space, for some time or until it restarts."""

    # The remaining fields are settings, not kinds of fault.

    interval_ticks: float = 25.0
    """Average time between two faults."""
    conditions: NetworkConditions = field(default_factory=NetworkConditions)
    """How the network treats messages while faults happen."""
    clock_spread: float = 0.0
    """Each node's clock runs at a rate between 1 / (1 + clock_spread) and 1 + clock_spread."""
    crash_detection_chance: float = 1.0
    """The probability that a node concludes from a refused connection that its leader's process is dead."""

    @classmethod
    def draw(cls, random: Random) -> FaultMix:
        """Return a `FaultMix` with randomly chosen fault rates and network conditions."""
        mix = cls()
        for item in fields(cls):
            if item.name not in (*_SETTINGS, "full_disk") and random.random() < 0.45:
                setattr(mix, item.name, random.choice((0.2, 1.0, 3.0)))
        mix.interval_ticks = random.choice((8.0, 20.0, 50.0))
        conditions = mix.conditions
        if random.random() < 0.5:
            # Some messages travel outside their ordered stream, and may be lost or late.
            conditions.outside_stream_chance = random.choice((0.05, 0.3, 1.0))
            conditions.loss_chance = random.choice((0.0, 0.05, 0.3))
            conditions.outside_stream_delay_ticks = random.choice((1, 5, 30))
        conditions.duplicate_chance = random.choice((0.0, 0.1, 0.5))
        conditions.delay = random.choice(
            (UNITS_PER_TICK // 20, UNITS_PER_TICK // 5, UNITS_PER_TICK, 2 * UNITS_PER_TICK)
        )
        conditions.snapshot_ticks = random.choice((SNAPSHOT_TICKS, SNAPSHOT_TICKS, 60, 200))
        mix.clock_spread = random.choice((0.0, 0.0, 0.2, 1.0))
        mix.crash_detection_chance = random.choice((0.0, 0.5, 1.0))
        # `full_disk` has its own generator, so that drawing it does not change the other random choices of a seed.
        mix.full_disk = Random(repr(mix)).choice((0.0, 0.0, 0.0, 1.0, 3.0))
        return mix


_SETTINGS = {"interval_ticks", "conditions", "clock_spread", "crash_detection_chance"}


class Faults:
    """Injects and heals faults. Each kind in `FaultMix` has a matching method, such as `_crash` for `crash`.

    `cluster.invariants` is the checker that observes all nodes. It supplies the latest applied conf state.
    `node.post_event(function)` runs a function on a node. A paused node defers the call; a crashed node drops it.
    `node.disk.durable` is the synced part of a node's log.
    """

    def __init__(self, cluster: SimCluster, random: Random, mix: FaultMix) -> None:
        self._cluster = cluster
        self._random = random
        self.mix = mix
        self._active = True
        self.counts: dict[str, int] = {}
        """How often each kind of fault has happened."""
        self._kinds = [item.name for item in fields(mix) if item.name not in _SETTINGS and getattr(mix, item.name)]
        self._weights = [getattr(mix, kind) for kind in self._kinds]
        # Copies of each node's data directory, taken while the node was down.
        self._images: dict[NodeId, list[DiskImage]] = {}
        # The number of disk losses that `_can_lose_disk` has counted while the cluster was still being formed.
        self._disks_lost_before_forming = 0
        # The nodes that stay down until `_restart_minority` runs.
        self._absent_nodes: set[NodeId] = set()

    def start(self) -> None:
        """Schedule the first fault."""
        if self._kinds:
            self._schedule_next()
        if self.mix.lost_disk and self._random.random() < 0.5:
            # The cluster must also form if some voters are down from the start, or go down before it has formed.
            self._after(self._random.choice((0.0, self._random.uniform(5, 25))), self._stop_minority)

    def stop(self) -> None:
        """Heal all faults: repair the network and the disks, and start all nodes."""
        self._active = False
        cluster = self._cluster
        cluster.network.conditions = NetworkConditions()
        cluster.network.set_cut(())
        # Clearing the delays ends all `limited_link` faults.
        cluster.network.append_delays.clear()
        cluster.network.firewalled.clear()
        for node in cluster.nodes.values():
            node.steps_to_crash = 0  # cancel any scheduled crash
            node.disk.delay_ticks = 0.1  # the default write duration
            node.disk.set_stalled(False)
            node.clock.rate = 1.0
            if not node.up:
                cluster.start_node(node.id)
            elif node.paused:
                node.resume()
            if self.mix.full_disk:
                self._set_space(node.id, Space.AMPLE)
        self._readmit_all()

    def _readmit_all(self) -> None:
        """Make the leader register the voters' replacement disks, one after another, as an operator would."""
        self._readmission()
        # Repeat until there is a leader, no membership change is under way, and every voter's disk is registered.
        if not self._cluster.stable_members():
            self._cluster.scheduler.after(10 * UNITS_PER_TICK, self._readmit_all)

    def _schedule_next(self) -> None:
        self._after(self._random.expovariate(1 / self.mix.interval_ticks), self._inject)

    def _after(self, ticks: float, callback: Callable[[], None]) -> None:
        """Run `callback` after this many ticks, unless the faults have ended by then."""
        self._cluster.scheduler.after(int(ticks * UNITS_PER_TICK), lambda: callback() if self._active else None)

    def _inject(self) -> None:
        """Inject a random fault, and schedule the next one."""
        (kind,) = self._random.choices(self._kinds, self._weights)
        self.counts[kind] = self.counts.get(kind, 0) + 1
        getattr(self, f"_{kind}")()
        self._schedule_next()

    def _random_node(self) -> NodeId:
        return self._random.choice(sorted(self._cluster.nodes))

    def _leader_or_random_node(self) -> NodeId:
        """Return the leader, or a random node if there is no leader."""
        return self._cluster.leader() or self._random_node()

    def _random_duration_ticks(self) -> float:
        """Return a random fault duration in ticks."""
        return self._random.choice((1.0, 5.0, 20.0, 60.0)) * (0.5 + self._random.random())

    def _trace(self, text: str) -> None:
        self._cluster.add_to_trace(f"fault    {text}")

    # The kinds of fault.

    def _crash_node(self, node_id: NodeId) -> None:
        node = self._cluster.nodes[node_id]
        if not node.up:
            return
        if self._random.random() < 0.5:
            # The node will crash after this many further I/O steps, in the middle of handling an event.
            node.steps_to_crash = self._random.randint(1, 12)
            return
        self._cluster.crash_node(node_id)

    def _crash(self) -> None:
        self._crash_node(self._random_node())

    def _crash_leader(self) -> None:
        self._crash_node(self._leader_or_random_node())

    def _power_loss(self) -> None:
        self._trace("power loss everywhere")
        for node_id, node in self._cluster.nodes.items():
            if node.up:
                self._cluster.crash_node(node_id)

    def node_crashed(self, node_id: NodeId) -> None:
        """Schedule the restart of a crashed node, and sometimes save a copy of its disk for a later restore."""
        node = self._cluster.nodes[node_id]
        if self.mix.lost_disk and self._random.random() < 0.5:
            images = self._images.setdefault(node_id, [])
            images.append(node.copy_disk())
            # Keep only the three newest copies of the disk.
            del images[:-3]

        def restart() -> None:
            if not node.up and node_id not in self._absent_nodes:
                self._cluster.start_node(node_id)

        self._after(self._random_duration_ticks(), restart)

    def _partition(self) -> None:
        cut = self._draw_cut()
        self._trace(f"cut {', '.join(f'{a}->{b}' for a, b in sorted(cut))}")
        network = self._cluster.network
        network.set_cut(cut)

        def heal() -> None:
            if network.cut == cut:
                self._trace("heal")
                network.set_cut(())

        self._after(self._random_duration_ticks(), heal)

    def _draw_cut(self) -> set[Link]:
        """Return a random set of links for a partition to cut."""
        random = self._random
        nodes = sorted(self._cluster.nodes)
        links = [(a, b) for a in nodes for b in nodes if a != b]
        shape = random.choice(("halves", "one way", "alone", "leader alone", "bridge", "any"))
        if shape in ("alone", "leader alone"):
            isolated_node = self._leader_or_random_node() if shape == "leader alone" else random.choice(nodes)
            return {link for link in links if isolated_node in link}
        if shape == "bridge":
            # Two groups of nodes cannot reach each other, but both groups can reach one node, the bridge.
            bridge = random.choice(nodes)
            half = {node for node in nodes if random.random() < 0.5}
            return {(a, b) for a, b in links if bridge not in (a, b) and (a in half) != (b in half)}
        if shape == "any":
            return {link for link in links if random.random() < 0.4}
        half = {node for node in nodes if random.random() < 0.5}
        if shape == "halves":
            return {(a, b) for a, b in links if (a in half) != (b in half)}
        return {(a, b) for a, b in links if a in half and b not in half}

    def _pause(self) -> None:
        node = self._cluster.nodes[self._random.choice((self._leader_or_random_node(), self._random_node()))]
        if not node.up or node.paused:
            return
        self._trace(f"pause {node.id}")
        node.pause()
        start_count = node.start_count  # for detecting a restart

        def resume() -> None:
            if node.up and node.paused and node.start_count == start_count:
                self._trace(f"resume {node.id}")
                node.resume()

        self._after(self._random_duration_ticks(), resume)

    def _slow_disk(self) -> None:
        disk = self._cluster.nodes[self._random_node()].disk
        disk.delay_ticks = self._random.choice((0.01, 1.0, 5.0))

        def heal() -> None:
            disk.delay_ticks = 0.1

        self._after(self._random_duration_ticks(), heal)

    def _slow_disks(self) -> None:
        delay_ticks = self._random.choice((1.0, 3.0)) * self._cluster.config.options.election_ticks
        self._trace(f"every disk takes {delay_ticks:g} ticks per write")
        disks = [node.disk for node in self._cluster.nodes.values()]
        for disk in disks:
            disk.delay_ticks = delay_ticks

        def heal() -> None:
            for disk in disks:
                disk.delay_ticks = 0.1

        self._after(self._random_duration_ticks(), heal)

    def _limited_link(self) -> None:
        leader = self._leader_or_random_node()
        append_delays = self._cluster.network.append_delays
        links = [(leader, other) for other in self._cluster.nodes if other != leader and self._random.random() < 0.7]
        ticks = self._random.choice((0.5, 3.0, 12.0))
        self._trace(f"entries take {ticks:g} ticks on {', '.join(f'{a}->{b}' for a, b in links) or 'no link'}")
        append_delays.update({link: int(ticks * UNITS_PER_TICK) for link in links})

        def heal() -> None:
            for link in links:
                append_delays.pop(link, None)

        self._after(self._random_duration_ticks(), heal)

    def _firewall(self) -> None:
        network = self._cluster.network
        node = self._leader_or_random_node()
        others = [other for other in self._cluster.nodes if other != node and self._random.random() < 0.5]
        self._trace(f"new streams to {node} are refused, and streams from {others} are reset")
        network.firewalled.add(node)
        for other in others:
            network.break_stream(other, node)
            if self._random.random() < 0.5:
                network.break_stream(node, other)
        self._after(self._random_duration_ticks(), lambda: network.firewalled.discard(node))

    def _stalled_disk(self) -> None:
        node = self._cluster.nodes[self._random.choice((self._leader_or_random_node(), self._random_node()))]
        self._trace(f"stall the disk of {node.id}")
        node.disk.set_stalled(True)
        self._after(self._random_duration_ticks(), lambda: node.disk.set_stalled(False))

    def _full_disk(self) -> None:
        node_id = self._random.choice((self._leader_or_random_node(), self._random_node()))
        self._set_space(node_id, self._random.choice((Space.LOW, Space.SHORT, Space.SHORT, Space.EXHAUSTED)))
        self._after(2 * self._random_duration_ticks(), lambda: self._set_space(node_id, Space.AMPLE))

    def _set_space(self, node_id: NodeId, space: Space) -> None:
        node = self._cluster.nodes[node_id]
        self._trace(f"the space of {node_id} is {space.name.lower()}")
        capacity = Capacity(1, node_id % 2, node_id % 3) if space >= Space.SHORT else Capacity()
        node.post_event(lambda: node.raft.room.set_own(space, capacity))

    def _break_stream(self) -> None:
        nodes = sorted(self._cluster.nodes)
        if len(nodes) == 1:
            return
        sender, receiver = self._random.sample(nodes, 2)
        self._trace(f"break {sender}->{receiver}")
        self._cluster.network.break_stream(sender, receiver)

    def _transfer(self) -> None:
        leader = self._leader_or_random_node()
        target = self._random_node()
        node = self._cluster.nodes[leader]

        def transfer() -> None:
            # If the node no longer leads, this fault has no effect.
            with contextlib.suppress(RaftRefused):
                node.raft.transfer_leadership(target)
                self._trace(f"transfer {leader} => {target}")

        node.post_event(transfer)

    def _campaign(self) -> None:
        node = self._cluster.nodes[self._random_node()]
        node.post_event(lambda: node.raft.campaign())

    def _membership(self) -> None:
        node = self._cluster.nodes[self._leader_or_random_node()]
        nodes = sorted(self._cluster.nodes)
        random = self._random
        changed_nodes = random.sample(nodes, min(len(nodes), random.choice((1, 1, 1, 2, 3))))
        change = ConfChange(tuple((random.choice(list(ConfChangeKind)), other) for other in changed_nodes))

        def propose() -> None:
            # The change may be invalid, or another change may be pending.
            with contextlib.suppress(RaftRefused):
                node.raft.propose_conf_change(change)
                self._trace(f"change {describe_change(change)}")

        node.post_event(propose)

    def _lost_disk(self) -> None:
        if self._random.random() < 0.5:
            self._stop_minority()
        else:
            self._replace_disk(self._random.choice((self._leader_or_random_node(), self._random_node())))

    def _stop_minority(self) -> None:
        """Stop a minority of the voters, as the first half of a scenario that tests disk loss.

        For example, with voters 1, 2 and 3, node 3 stops while nodes 1 and 2 commit more entries. Later,
        `_restart_minority` replaces the disk of node 2, crashes node 1, and starts nodes 2 and 3.

        Nodes 2 and 3 are then a majority, although both may lack the latest committed entries. If the vote from the new
        disk counted, they could elect a leader without those entries.
        """
        voters = self._cluster.invariants.conf.voters
        if self._absent_nodes or len(voters) < 3:
            return
        self._absent_nodes = set(self._random.sample(voters, (len(voters) - 1) // 2))
        self._trace(f"{sorted(self._absent_nodes)} stay down")
        for node_id in sorted(self._absent_nodes):
            if self._cluster.nodes[node_id].up:
                self._cluster.crash_node(node_id)
        self._after(self._random.choice((15.0, 50.0, 80.0)), self._restart_minority)

    def _restart_minority(self) -> None:
        """Restart the minority that `_stop_minority` has stopped.

        If the cluster can tolerate it, first replace the disk of one other voter, and crash the remaining voters.
        `_stop_minority` explains the purpose of this scenario.
        """
        returning_nodes, self._absent_nodes = sorted(self._absent_nodes), set()
        majority_voters = [voter for voter in self._cluster.invariants.conf.voters if voter not in returning_nodes]
        replaced_voter = self._random.choice(majority_voters) if majority_voters else 0  # 0 means no node
        if replaced_voter and self._replace_disk(replaced_voter):
            returning_nodes.append(replaced_voter)
            for node_id in majority_voters:
                if self._cluster.nodes[node_id].up:
                    self._cluster.crash_node(node_id)
        for node_id in returning_nodes:
            if not self._cluster.nodes[node_id].up:
                self._cluster.start_node(node_id)

    def _replace_disk(self, node_id: NodeId) -> bool:
        """Replace a node's disk if the cluster can tolerate the loss. Return whether the disk was replaced."""
        node = self._cluster.nodes[node_id]
        if not self._can_lose_disk(node.id):
            return False
        if node.up:
            self._cluster.crash_node(node.id)
        images = self._images.get(node.id)
        image = self._random.choice(images) if images and self._random.random() < 0.5 else None
        content = f"a copy up to {image.log.last_index()}" if image else "nothing"
        self._trace(f"node {node.id} has a new disk with {content} on it")
        # The checker keeps the old disk's synced log, to verify acknowledgements that were sent before the loss.
        self._cluster.invariants.record_lost_disk(node.id, node.directory.id, node.disk.durable)
        node.replace_disk(image)
        return True

    def _can_lose_disk(self, node_id: NodeId) -> bool:
        """Return whether the cluster can tolerate losing this node's disk.

        After the loss, a majority of the voters must still have their registered disks.

        While the cluster is being formed, this method also counts the loss in `_disks_lost_before_forming`.
        """
        cluster = self._cluster
        conf = self._cluster.invariants.conf
        if conf.founders:
            # The cluster is still being formed.
            if self._has_pending_conf_change():
                # After the pending conf change, this node might be the only voter.
                return False
            self._disks_lost_before_forming += 1
            return self._disks_lost_before_forming <= (len(conf.voters) - 1) // 2
        if conf.joint or not conf.directories or self._has_pending_conf_change():
            return False
        if node_id not in conf.voters:
            # The node may be a former voter. Allow the loss of its disk only if no current voter can ever need its vote
            # again.
            return self._other_founder_knows_of_forming(node_id) and all(
                self._has_committed_latest_conf(voter) for voter in conf.voters
            )
        recorded_directories = {record.node: record.directory for record in conf.directories}
        if not all(self._has_directory_records(voter) and self._knows_latest_voters(voter) for voter in conf.voters):
            return False
        if not self._other_founder_knows_of_forming(node_id):
            return False
        voters_with_lost_disk = {
            voter for voter in conf.voters if cluster.nodes[voter].directory.id != recorded_directories[voter]
        }
        return len(voters_with_lost_disk | {node_id}) <= (len(conf.voters) - 1) // 2

    def is_only_voter_lost(self) -> bool:
        """Return whether the cluster was formed with a single voter whose registered disk has been lost.

        Such a cluster stops until it is recovered, as docs/operate/recovery.md says. `_can_lose_disk` cannot prevent
        this case. The leader may propose the conf change that forms the cluster just after the disk is lost, based on
        the last reply that it received from that disk.
        """
        nodes = self._cluster.nodes
        applied = self._cluster.invariants.conf
        if not (applied.founders or applied.copies_needed):
            # The cluster's formation is complete, including any period in which it had only one voter. Do not check the
            # logs, because the log of a removed node may still end with the conf change that began that period.
            return False
        for log in [node.disk.durable for node in nodes.values()]:
            conf = history_from(log, log.snapshot().conf, log.last_index()).latest_conf
            if conf.copies_needed:
                (record,) = conf.directories
                if record.directory not in (nodes[record.node].directory.id, *nodes[record.node].directory.origins):
                    return True
        return False

    def _has_directory_records(self, voter: NodeId) -> bool:
        """Return whether a voter's synced log has the entry that first registered the voters' disks.

        Without this entry, the voter would count votes and acknowledgements from any disk.
        """
        node = self._cluster.nodes[voter]
        return node.disk.durable.last_index() >= self._cluster.invariants.first_conf_with_directories_index

    def _knows_latest_voters(self, voter: NodeId) -> bool:
        """Return whether a voter would restart with a conf state that is not joint.

        In a joint conf state, the voter would also need a majority of the old voters.
        """
        log = self._cluster.nodes[voter].disk.durable
        commit = max(log.hard_state.commit, log.first_index() - 1)
        return not history_from(log, log.snapshot().conf, commit).latest_conf.joint

    def _has_committed_latest_conf(self, voter: NodeId) -> bool:
        """Return whether the commit index on a voter's disk covers the latest conf change.

        If not, the voter may restart with the previous conf state and need votes from former voters.
        """
        log = self._cluster.nodes[voter].disk.durable
        index = self._cluster.invariants.conf_index
        # The entries before `first_index()` were compacted, so they are committed too.
        return max(log.hard_state.commit, log.first_index() - 1) >= index

    def _other_founder_knows_of_forming(self, excluded_node: NodeId) -> bool:
        """Return whether a node in `ConfState.founders`, other than `excluded_node`, knows that the cluster was formed.

        Without such a founder, the founders could form the cluster a second time.
        """
        # Node 1 is always an initial member, so its initial conf state lists the founders.
        founders = self._cluster.nodes[1].initial_conf.founders
        # The conf change that forms the cluster is also the first to register the voters' disks. So a founder that has
        # this entry knows that the cluster was formed.
        return any(self._has_directory_records(founder) for founder in founders if founder != excluded_node)

    def _has_pending_conf_change(self) -> bool:
        """Return whether any log has a conf change that no node has applied yet."""
        applied_index = len(self._cluster.invariants.applied_entries)
        for node in self._cluster.nodes.values():
            # `visible` includes the unsynced writes.
            log = node.disk.visible
            if node.up and node.raft.log.has_conf_change(applied_index + 1, node.raft.log.last + 1):
                return True
            first_index = max(applied_index + 1, log.first_index())
            no_limit = 1 << 40
            entries = log.entries(first_index, log.last_index() + 1, bytes_max=no_limit)
            if any(entry.kind is EntryKind.CONF_CHANGE for entry in entries):
                return True
        return False

    def _moved_disks(self) -> None:
        cluster = self._cluster
        conf = self._cluster.invariants.conf
        recorded_directories = {record.node: record.directory for record in conf.directories}
        all_on_record = all(
            cluster.nodes[voter].directory.id == recorded_directories.get(voter) for voter in conf.voters
        )
        if not all_on_record or conf.joint or self._has_pending_conf_change():
            # Skip this fault, because a voter has already lost its registered disk, or the membership is changing.
            return
        self._trace("all disks are copied to new ones")
        for node_id, node in cluster.nodes.items():
            if node.up:
                cluster.crash_node(node_id)
            node.replace_disk(node.copy_disk())

    def _readmission(self) -> None:
        node = self._cluster.nodes[self._leader_or_random_node()]

        def propose() -> None:
            for peer, progress in node.raft.progress.items():
                # `directory.id` is 0 while the leader does not know which disk the peer uses.
                if peer in node.raft.conf.voters and progress.directory.id and not progress.on_record:
                    with contextlib.suppress(RaftRefused):
                        # JOIN demotes the voter to a learner, which is promoted again once it has caught up. The
                        # promotion registers its new disk.
                        node.raft.propose_conf_change(ConfChange(((ConfChangeKind.JOIN, peer),)))
                        self._trace(f"{peer} is readmitted")
                        return

        node.post_event(propose)

    def _false_evidence(self) -> None:
        node = self._cluster.nodes[self._random_node()]

        def report_leader_dead() -> None:
            if node.raft.leader and node.raft.role is not Role.LEADER:
                self._trace(f"{node.id} is told that leader {node.raft.leader} is dead")
                node.replica.peer_died(node.raft.leader)

        node.post_event(report_leader_dead)
