"""The last phase of a run: the cluster idles, its leader fails, and a client writes."""

from __future__ import annotations

from random import Random

from raftkv.raft.election_timeout import RECURRING_HEARTBEATS
from raftkv.sim.cluster import SimCluster, leads
from raftkv.sim.history import InvariantViolation, OperationKind, Outcome

FIRST_WRITE_TIMEOUTS = 10
"""The first write must complete within this many `election_ticks`. After all the faults of a run, a learned timeout may
be four of them, and votes may split."""


def check_idle_failover(cluster: SimCluster, random: Random) -> None:
    """Check that an idle cluster keeps its leader, and replaces it in time once it fails (V1)."""
    options = cluster.config.options
    config, election_ticks = options.raft, options.election_ticks
    # A link between two followers may still be congested by the faulty phase, and would hold up their votes.
    cluster.run(cluster.network.backlog_ticks() + election_ticks)
    if not cluster.stable_members():
        return  # a late message of the faulty phase has started an election
    leader = cluster.nodes[cluster.leader()]
    voters = [cluster.nodes[voter] for voter in leader.raft.conf.voters if voter != leader.id]

    def has_lost_contact() -> bool:
        ticks = [progress.last_reply_tick for progress in leader.raft.progress.values()]
        return leader.raft.now - min(ticks, default=leader.raft.now) >= config.election_ticks

    if cluster.run_until(has_lost_contact, random.uniform(2, 3) * election_ticks):
        raise InvariantViolation("V1", f"the idle leader {leader.id} has not heard from a healthy follower")
    if len(voters) < 2 or not leads(leader):
        return

    # In its first minute, a leader still expects the silences that it has seen as a follower.
    is_new = leader.raft.now - leader.raft.leader_since < RECURRING_HEARTBEATS * config.heartbeat_ticks
    quorum_timeout = max(config.election_ticks, leader.raft.learned_timeout.ticks if is_new else 0)
    fault = random.choice(("crash", "pause", "isolate"))
    cluster.add_to_trace(f"{fault} of the idle leader {leader.id}")
    if fault == "crash":
        cluster.crash_node(leader.id)
    elif fault == "pause":
        leader.pause()
    else:
        others = [other for other in cluster.nodes if other != leader.id]
        cluster.network.set_cut(link for other in others for link in ((leader.id, other), (other, leader.id)))
    write, limit_ticks = (
        cluster.workload.new_operation(OperationKind.PUT, b"last"),
        FIRST_WRITE_TIMEOUTS * election_ticks,
    )
    cluster.workload.send_operation(random.choice(voters).id, write, deadline_ticks=10 * limit_ticks)
    step_down_ticks = (quorum_timeout + config.heartbeat_ticks + 1) / options.raft_ticks_per_tick
    cluster.run(step_down_ticks)
    if fault == "isolate" and config.check_quorum and leads(leader):
        raise InvariantViolation("V1", f"the idle leader {leader.id} still leads long after it was cut off")
    if not cluster.run_until(lambda: write.outcome is not Outcome.PENDING, limit_ticks - step_down_ticks):
        raise InvariantViolation("V1", f"the first write after an idle time still waits: {write}")
