"""The last phase of some runs: the cluster idles until its nodes sleep, the leader freezes, and a client writes."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftkv._pb.kv_pb2 import DeleteRangeRequest
from raftkv.server.runtime.idleness import IDLE_AFTER_TICKS

if TYPE_CHECKING:
    from tests.soak.services.world import ServiceSimulation

DELAY_S = 0.0002
"""The network is fast in this phase, so that the bounds can be tight. Its rare long delays stay below a tick."""
CALM_S = 1.0
"""By then, everything that was sent on the slower network has arrived."""
ELECTION_AND_WRITE_S = 1.0


async def check_failover(world: ServiceSimulation) -> None:
    """Check that sleeping followers keep a live leader, and give up a frozen one as soon as waking followers would."""
    world.network.delay_s = DELAY_S
    await asyncio.sleep(CALM_S)
    rafts = {node: node.node.raft for node in world.members}
    leaders = {raft.leader for raft in rafts.values()}
    if len(leaders) > 1 or 0 in leaders:
        return  # a late message has started an election
    [leader] = [node for node, raft in rafts.items() if raft.leader == raft.node_id]
    leader_raft, followers = rafts.pop(leader), rafts
    tick_s, heartbeat_ticks = leader.config.tick_ms / 1000, leader_raft.config.heartbeat_ticks

    for _ in range(IDLE_AFTER_TICKS + world.random.randint(0, 20)):
        await asyncio.sleep(tick_s)
        world.counts["heartbeats sent asleep"] += leader_raft.heartbeat_elapsed < 0
        for node, raft in followers.items():
            world.counts["heartbeats received asleep"] += raft.election_elapsed < 0
            assert raft.leader == leader_raft.node_id, f"V1: {node.name} has lost its idle leader"
            assert raft.election_elapsed <= heartbeat_ticks + 1, f"V1: {node.name} has missed a heartbeat"

    world.scheduler.note("FAULT", "freeze", leader.name, "while idle")
    world.counts["leaders frozen while idle"] += 1
    timeout_ticks = max(raft.learned_timeout.ticks or 2 * raft.config.election_ticks for raft in followers.values())
    timeout_s = (timeout_ticks + 2) * tick_s  # a heartbeat may be under way, and clocks drift
    leader.loop.stall(timeout_s + 2 * ELECTION_AND_WRITE_S)
    await asyncio.sleep(timeout_s)  # without a request, which would wake a node
    for node, raft in followers.items():
        assert raft.leader != leader_raft.node_id, f"V1: {node.name} still follows the frozen leader"

    async with asyncio.timeout(ELECTION_AND_WRITE_S):
        delete, node = DeleteRangeRequest(key=b"none"), world.random.choice(list(followers))
        while (await world.operator.call("DeleteRange", delete, ELECTION_AND_WRITE_S, node)).error:  # noqa: ASYNC110
            await asyncio.sleep(tick_s)  # the client may have asked for a leader
