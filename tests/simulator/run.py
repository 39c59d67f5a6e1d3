"""Runs the simulation for one seed and checks the result.

The nodes are those of `raftkv.sim`: the real Raft core, replica and state machine, with a simulated clock, network and
disk.
The first phase injects faults and checks safety after each step. The second phase heals all faults and checks that the
cluster makes progress. Finally, all nodes must have the same state. Violation ids such as V1 refer to
docs/internals/invariants.md.

Faults last ten election timeouts, and in one seed of a hundred ten times as long. A run ends with an idle phase, a
failure of the leader, and a time limit for the next write.

`cluster.stable_members()` returns the members, or [] while there is no leader or the membership is changing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from raftkv.raft.types import EntryKind
from raftkv.sim.clock import UNITS_PER_TICK
from raftkv.sim.cluster import SimCluster, describe_node
from raftkv.sim.config import PRODUCTION, SimConfig
from raftkv.sim.history import InvariantViolation, OperationKind, Outcome
from raftkv.sim.network import SNAPSHOT_TICKS
from raftkv.state.commands import decode_batch
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from tests.simulator.idle import check_idle_failover

RECOVERY_TICKS = 300
"""Within this many ticks after the last fault, every member must serve a write and a read, and every client must get
its answer. `_recovery_ticks` adds time for unfinished work. For scale, an election timeout is 10 to 20 ticks."""


class SeedFailed(AssertionError):
    """A run has failed a check. The text contains the command that replays it."""


@dataclass(frozen=True, slots=True)
class Report:
    """Statistics of a run, which show how much the run has exercised."""

    seed: int
    nodes: int
    """Number of nodes, including spare nodes that were not members at the start."""
    ticks: float
    """Simulated time that has passed."""
    events: int
    """Number of scheduler events."""
    entries: int
    """Log entries that were applied."""
    acknowledged: int
    """Client operations with outcome OK."""
    unknown: int
    """Client operations with outcome UNKNOWN: they may or may not have been applied."""
    failed: int
    """Client operations with outcome FAILED: they were certainly not applied."""
    terms: int
    """The highest term of any node."""
    faults: dict[str, int]
    """How often each kind of fault happened."""
    lost_only_voter: bool = False
    """Whether the cluster stopped for good at its documented limit: see `Faults.is_only_voter_lost`."""


def run_seed(
    seed: int,
    *,
    ticks: float = 200,
    nodes: int = 0,
    settings: str = PRODUCTION,
    trace: bool = False,
) -> Report:
    """Run one seed.

    Args:
        seed: decides everything that happens.
        ticks: how long to inject faults.
        nodes: the number of voters, or 0 to let the seed decide.
        settings: see `SimConfig.of`.
        trace: include the last events in the text of `SeedFailed`.
    Raises:
        SeedFailed: an invariant or an assertion failed, or the cluster made no progress.
    """
    cluster = SimCluster(seed, SimConfig.of(seed, settings, nodes), trace=trace)
    try:
        has_recovered = run_phases(cluster, ticks)
        if has_recovered and cluster.config.options.raft.quiet_heartbeats:
            check_idle_failover(cluster, Random(f"{seed}/idle"))
    except Exception as error:
        command = replay_command(seed, ticks, nodes, settings)
        status = "\n".join(f"    node {node.id}: {describe_node(node)}" for node in cluster.nodes.values())
        events = "".join(f"\n{line}" for line in cluster.trace)
        raise SeedFailed(
            f"{type(error).__name__}: {error}\n  at tick {cluster.now_ticks:.2f} of seed {seed}; replay it with\n"
            f"    {command} --trace\n{status}{events}"
        ) from error
    history = cluster.history
    return Report(
        seed=seed,
        nodes=len(cluster.nodes),
        ticks=cluster.now_ticks,
        events=cluster.scheduler.events,
        entries=len(cluster.invariants.applied_entries),
        acknowledged=history.count(Outcome.OK),
        unknown=history.count(Outcome.UNKNOWN),
        failed=history.count(Outcome.FAILED),
        terms=max(node.raft.term for node in cluster.nodes.values()),
        faults=dict(cluster.faults.counts),
        lost_only_voter=not has_recovered,
    )


def replay_command(seed: int, ticks: float, nodes: int, settings: str) -> str:
    """Return the command that repeats a run."""
    command = f"python -m tests.simulator --seed {seed} --ticks {ticks:g} --settings {settings}"
    return command + f" --nodes {nodes}" * bool(nodes)


def run_phases(cluster: SimCluster, ticks: float) -> bool:
    """Run the cluster with faults for this many ticks, then without faults until all checks are done.

    Return False if it has stopped because it lost its only voter.
    """
    cluster.start()
    cluster.workload.start()
    cluster.faults.start()
    cluster.run(ticks)
    cluster.workload.stop()
    cluster.faults.stop()
    cluster.add_to_trace("faults end")
    try:
        check_progress(cluster)
    except InvariantViolation as violation:
        if violation.rule == "V1" and cluster.faults.is_only_voter_lost():
            return False
        raise
    check_agreement(cluster)
    return True


def _recovery_ticks(cluster: SimCluster) -> float:
    """Return the time limit for recovery after the last fault.

    The cluster must first work off its backlog of operations and log entries. In some runs, the flow-control windows
    are so small that the backlog shrinks by only one item per tick. In runs with slow snapshot transfers, a member may
    also still be waiting for a snapshot, and a limited link still delivers its old entries slowly.
    """
    nodes = cluster.nodes.values()
    unanswered_count = sum(len(node.unanswered_operations) for node in nodes)
    uncommitted_count = max(node.raft.log.last - node.raft.commit for node in nodes)
    backlog = unanswered_count + uncommitted_count
    # `SNAPSHOT_TICKS` is the default limit on the duration of a snapshot transfer. This run may have a higher limit.
    extra_snapshot_ticks = cluster.config.faults.conditions.snapshot_ticks - SNAPSHOT_TICKS
    return RECOVERY_TICKS + backlog + 2 * extra_snapshot_ticks + cluster.network.backlog_ticks()


def check_progress(cluster: SimCluster) -> None:
    """Check after the last fault that every member serves a write and a read, and every client gets its answer."""
    deadline = cluster.scheduler.now + _recovery_ticks(cluster) * UNITS_PER_TICK  # in scheduler time units

    def remaining_ticks() -> float:
        return (deadline - cluster.scheduler.now) / UNITS_PER_TICK

    if not cluster.run_until(lambda: bool(cluster.stable_members()), remaining_ticks()):
        raise InvariantViolation(
            "V1", "long after the last fault, there is no leader or the membership is still changing"
        )
    for node in cluster.stable_members():
        for kind in (OperationKind.PUT, OperationKind.READ):
            _check_served(cluster, node.id, kind, remaining_ticks)

    def all_answered_and_caught_up() -> bool:
        nodes = cluster.stable_members()
        all_answered = not any(node.unanswered_operations for node in nodes)
        return all_answered and len({node.machine.applied_index for node in nodes}) == 1

    if not cluster.run_until(all_answered_and_caught_up, remaining_ticks()):
        unanswered = [str(operation) for node in cluster.stable_members() for operation in node.unanswered_operations]
        raise InvariantViolation("V1", f"still not settled long after the last fault; unanswered: {unanswered}")


def _check_served(cluster: SimCluster, node_id: int, kind: OperationKind, remaining_ticks: Callable[[], float]) -> None:
    while True:
        operation = cluster.workload.new_operation(kind, key=b"last")
        was_sent = cluster.workload.send_operation(node_id, operation, deadline_ticks=10 * RECOVERY_TICKS)
        assert was_sent, f"node {node_id} is not up"
        if not cluster.run_until(lambda: operation.outcome is not Outcome.PENDING, remaining_ticks()):  # noqa: B023
            raise InvariantViolation("V1", f"no progress long after the last fault; waiting: {operation}")
        if operation.outcome is Outcome.OK:
            return
        # A write may end as UNKNOWN even without faults: a node that receives the write as part of a snapshot never
        # sees its result. Retry in that case only.
        if operation.outcome is not Outcome.UNKNOWN or kind is OperationKind.READ:
            raise InvariantViolation("V1", f"failed although the faults have ended: {operation}")


def check_agreement(cluster: SimCluster) -> None:
    """Check that each member's state equals the result of replaying the log on a new state machine (S1)."""
    replayed_machine = StateMachine(MemoryStore())
    for entry in cluster.invariants.applied_entries:
        command_groups = decode_batch(entry.data) if entry.kind is EntryKind.NORMAL else []
        replayed_machine.apply(entry.index, entry.term, command_groups)
    expected = list(replayed_machine.dump())
    for node in cluster.stable_members():
        if list(node.machine.dump()) != expected:
            raise InvariantViolation("S1", f"the state of node {node.id} differs from the result of replaying the log")
