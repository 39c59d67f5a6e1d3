"""Runs one seed with an operator: first random actions, then the remedies that the nodes advise."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations
from random import Random

from raftkv.raft.types import ConfChangeKind
from raftkv.replica.admission.check import STATES
from raftkv.replica.admission.standing import OTHER_LINEAGE, Remedy
from raftkv.sim.cluster import describe_node
from raftkv.sim.config import PRODUCTION, SimConfig
from raftkv.sim.history import InvariantViolation, Outcome
from tests.simulator.operator.actions import Operator, founding_conf
from tests.simulator.operator.node import OperatedNode
from tests.simulator.operator.world import OperatedCluster, keys_of
from tests.simulator.run import Report, SeedFailed, replay_command

ROUND_TICKS = 30
"""How long the operator waits after each remedy."""
PATIENCE_ROUNDS = 5
"""After this many rounds without a write, the operator takes the cluster for lost."""
ROUNDS_MAX = 40


def run_operator_seed(
    seed: int, *, ticks: float = 200, nodes: int = 0, settings: str = PRODUCTION, trace: bool = False
) -> Report:
    """Run one seed. The arguments and the exception are those of `tests.simulator.run.run_seed`."""
    random = Random(f"{seed}/operator")
    initial = range(1, (nodes or random.choice((1, 2, 3, 3, 3, 3, 5))) + 1)
    options = SimConfig.of(seed, settings).options
    options.raft = replace(options.raft, pre_vote=True)  # as on every real node
    world = OperatedCluster(seed, founding_conf(initial), options, trace=trace)
    operator = Operator(world, random, initial)
    try:
        _act_at_random(world, operator, random, ticks)
        _check_original(world, _follow_advice(world, operator))
    except Exception as error:
        command = replay_command(seed, ticks, nodes, settings) + " --operator"
        status = "".join(f"\n    {_describe(node)}" for node in operator.machines if node.start_count)
        events = "".join(f"\n{line}" for line in world.trace)
        raise SeedFailed(
            f"{type(error).__name__}: {error}\n  at tick {world.now_ticks:.2f} of seed {seed}; replay it with\n"
            f"    {command} --trace{status}{events}"
        ) from error
    started = [node for node in operator.machines if node.start_count]
    return Report(
        seed=seed,
        nodes=len(started),
        ticks=world.now_ticks,
        events=world.scheduler.events,
        entries=max(node.machine.applied_index - node.base for node in started if node.up) % 10**9,
        acknowledged=len(world.acknowledged),
        unknown=0,
        failed=0,
        terms=0,
        faults=dict(world.counts),
    )


def _describe(node: OperatedNode) -> str:
    conf, states = node.raft.conf, ", ".join(state.name for state in STATES if state.holds(node.admission_check))
    return (
        f"node {node.id}: lineage {node.lineage} of cluster {node.cluster_id}, {states or 'good'}, "
        f"{describe_node(node)} voters={conf.voters} learners={conf.learners} founders={conf.founders}"
    )


def _act_at_random(world: OperatedCluster, operator: Operator, random: Random, ticks: float) -> None:
    """Each run has its own subset of the actions, so that some runs get far with few kinds of trouble."""
    actions = [action for action in operator.actions if random.random() < 0.5] + [operator.start_some]
    interval_ticks = random.choice((8, 20, 40))
    world.streams.late_chance = random.choice((0.0, 0.0, 0.2))
    rejoins = random.random() < 0.4
    for node in world.nodes.values():
        node.rejoins = rejoins
    for node in operator.initial:
        if random.random() < 0.95:
            world.start(node)
    calm_ticks = random.choice((0, 50, 50, 80))  # most runs begin with a formed cluster, and some with a grown one
    while world.now_ticks < calm_ticks + ticks:
        world.run(2)
        operator.do_routine_work()
        if calm_ticks > 50 and world.now_ticks in (40, 60):
            operator.grow()
        if world.now_ticks > calm_ticks and random.random() < 2 / interval_ticks:
            action = random.choice(actions)
            world.add_to_trace(f"operator {action.__name__}")
            world.counts[action.__name__] += 1
            action()


def _follow_advice(world: OperatedCluster, operator: Operator) -> OperatedNode:
    """Start all machines, and do what the nodes say until one cluster is healthy. Return its leader."""
    world.add_to_trace("operator follows the advice")
    operator.heal()
    world.streams.late_chance, world.replicas_disagree = 0.0, False
    for node in operator.machines:
        world.start(node)
    world.run(ROUND_TICKS)
    _check_one_cluster_goes_on(world, operator)
    rounds_without_write = 0
    for _ in range(ROUNDS_MAX):
        writes = {node: operator.write(node) for node in operator.machines if node.up}
        world.run(ROUND_TICKS)
        leaders = [node for node, write in writes.items() if node.leads and write.outcome is Outcome.OK]
        if not leaders or (world.replicas_disagree and world.corrupted):
            rounds_without_write += 1
            if rounds_without_write % PATIENCE_ROUNDS == 0:
                _recover(world, operator)
            continue
        leader = min(leaders, key=lambda node: node.lineage != world.original)
        if leader.lineage != world.original and world.original_survives and world.original:
            rounds_without_write += 1
            if rounds_without_write > PATIENCE_ROUNDS:
                raise InvariantViolation("H2", "the cluster survives in a majority, but takes no writes")
            continue
        members = [world.nodes[member] for member in leader.raft.conf.members()]
        if _is_healthy(leader, members) and all(
            node in writes and writes[node].outcome is Outcome.OK for node in members
        ):
            return leader
        for node in operator.machines:
            is_other_side = node.up and leader.lineage in world.forked and node.raft.leader not in (0, leader.id)
            if node.up and node not in members and (is_other_side or node.lineage not in (0, leader.lineage)):
                world.stop(node)  # another cluster, which may list the same members
            elif is_other_side and node in leaders:
                world.stop(node)  # both sides of a fork take writes, so the docs say to stop one
        for node in members:
            _apply_remedy(world, operator, leader, node)
    raise InvariantViolation("H5", "the advice does not lead to a healthy cluster")


def _is_healthy(leader: OperatedNode, members: list[OperatedNode]) -> bool:
    conf = leader.raft.conf
    return (
        not conf.joint
        and not conf.joining
        and not leader.machine.alarms.diverged_members
        and all(
            node.up and node.lineage == leader.lineage and not node.admission_check.standing.reason for node in members
        )
        and len({(node.machine.applied_index, node.machine.rolling_hash) for node in members}) == 1
    )


def _apply_remedy(world: OperatedCluster, operator: Operator, leader: OperatedNode, node: OperatedNode) -> None:
    if node not in operator.machines:
        operator.change(leader, ConfChangeKind.REMOVE, node.id)
    elif node.admission_check.standing.remedy in (Remedy.REPLACE, Remedy.GIVE_WAY) or (
        leader.admission_check.reason_votes_ignored(node.id) == OTHER_LINEAGE
    ):
        operator.replace(leader, node.id)
    elif not node.up:
        world.stop(node)
        node.empty_directory((leader.id, leader.cluster_id))
        node.known_peers = leader.raft.conf.members()
        world.start(node)


def _recover(world: OperatedCluster, operator: Operator) -> None:
    if world.original and world.original_survives and not world.corrupted:
        raise InvariantViolation("H2", "a majority of the voters has its stores, but the cluster takes no writes")
    world.add_to_trace("operator recovers")
    world.counts["recover in the end"] += 1
    world.original_survives = world.replicas_disagree = False
    for node in operator.machines:
        world.stop(node)
    furthest = max(operator.machines, key=lambda node: (node.lineage > 0, node.durable.last_index()))
    sources = [
        node for node in operator.machines if (node.lineage, node.cluster_id) == (furthest.lineage, furthest.cluster_id)
    ]
    if not operator.recover(sources, operator.initial, restart=operator.initial):
        for node in operator.initial:  # no directory has anything
            node.initial_conf = founding_conf([member.id for member in operator.initial])
            node.initial_cluster_id = 1
            node.empty_directory()
    for node in operator.initial:
        world.start(node)


def _check_one_cluster_goes_on(world: OperatedCluster, operator: Operator) -> None:
    """Check that of two clusters with one id that dial each other, at most one takes writes."""
    leaders = [node for node in operator.machines if node.leads]
    if len({leader.lineage for leader in leaders}) < 2:
        return
    world.counts["two clusters"] += 1
    world.run(ROUND_TICKS)
    writes = {leader: operator.write(leader) for leader in leaders if leader.up}
    world.run(ROUND_TICKS)
    for one, other in permutations([leader for leader, write in writes.items() if write.outcome is Outcome.OK], 2):
        dialed = [world.nodes[member] for member in one.raft.conf.members()]
        meet = any(node.lineage == other.lineage and node.raft.leader for node in dialed if node.up)
        if meet and one.lineage != other.lineage and one.cluster_id == other.cluster_id:
            raise InvariantViolation("H2", f"nodes {one.id} and {other.id} lead two clusters side by side")


def _check_original(world: OperatedCluster, leader: OperatedNode) -> None:
    written = {key for key, lineage in world.acknowledged.items() if lineage == leader.lineage}
    missing = written - keys_of(leader.machine)
    if missing and leader.lineage not in world.forked:
        raise InvariantViolation("H2", f"the acknowledged writes {sorted(missing)} are lost")
    world.counts["original survives"] += world.original_survives
