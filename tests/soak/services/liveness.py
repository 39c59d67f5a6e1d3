"""A phase of some runs: while a majority is connected, a holder that renews in time keeps its lease (L10).

One command takes longer than the TTL to apply, and each node applies it at its own speed. Meanwhile faults hit one node
at a time, and other clients renew leases that expire or are revoked behind that command.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import math
from typing import TYPE_CHECKING, Any

import pytest

from raftkv import RaftkvError
from raftkv._pb.kv_pb2 import DeleteRangeRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest
from raftkv.raft.election_timeout import TIMEOUTS_MAX
from raftkv.replica.leases.manager import RETRY_TICKS
from raftkv.state.apply.batch import Batch, UnwrappedCommand
from raftkv.state.apply.table import ROWS
from raftkv.state.commands import CommandKind
from raftkv.state.steps import STEP_COST, Steps
from tests.soak.services.keys import KeyClient
from tests.soak.services.locks import SHORT_TTL_S
from tests.support.virtual.loop import running

if TYPE_CHECKING:
    from tests.soak.services.world import ServiceSimulation
    from tests.support.virtual.cluster import Member

FAULTS = ("move leader", "move leader", "stop", "crash", "isolate", "freeze", "break")
DELAY_S_MAX = 0.002
"""On a slower network, the rare long delays would be further faults."""
STEP_S = 0.02
IN_TIME, LATE = 0.67, 0.42
"""The share of the TTL that is left when a holder renews. A late holder's lease has a checkpoint."""
LARGE_DELETE = DeleteRangeRequest(key=b"a", range_end=b"c")


class Holder(KeyClient):
    lease = 0

    async def grant(self, ttl_s: int) -> None:
        """Get a lease, unless the cluster is out of space or has no leader."""
        lease, self._ttl_s = next(self.world.scheduler.serials), ttl_s
        request = await self.write("LeaseGrant", LeaseGrantRequest(ID=lease, TTL=ttl_s), 1)
        if not request.error:
            self.lease, self.world.promised[lease] = lease, request.sent_at + ttl_s

    async def hold(self, until: float) -> None:
        """Renew like the SDK, which asks one node after the other."""
        world, ttl_s = self.world, self._ttl_s
        nodes = itertools.cycle(self.random.sample(world.members, len(world.members)))
        while self.lease and world.scheduler.now < until:
            promised = world.promised[self.lease]
            await asyncio.sleep(promised - ttl_s * self.random.choice((IN_TIME, IN_TIME, LATE)) - world.scheduler.now)
            while world.promised[self.lease] == promised:
                assert world.scheduler.now < promised, f"L10: lease {self.lease} was not renewed in time"
                running().spawn(self._renew(next(nodes)))
                await asyncio.sleep(ttl_s / 20)

    async def neglect(self, until: float) -> None:
        """Renew at any time. The lease may expire, or be revoked."""
        while self.lease and self.world.scheduler.now < until:
            await self.pause(2 * self._ttl_s)
            if self.chance(0.2):
                await self.call("LeaseRevoke", LeaseRevokeRequest(ID=self.lease), 0.1)
            elif self.chance(0.3):
                await self.call("LeaseTimeToLive", LeaseTimeToLiveRequest(ID=self.lease))
            await self._renew(None)

    async def _renew(self, node: Member | None) -> None:
        world, lease = self.world, self.lease
        request = await self.call("LeaseKeepAlive", LeaseKeepAliveRequest(ID=lease), self._ttl_s / 2, node)
        if not request.error:
            is_alive = request.response.TTL > 0
            assert self.some_state(request.committed, lambda s: (lease in s.leases) == is_alive), f"L3, L5: {request}"
            if is_alive:
                world.promised[lease] = max(world.promised[lease], request.sent_at + self._ttl_s)
                self.counts["renewals during a large command"] += all(
                    n.node.api.machine.is_applying for n in world.members
                )


async def check_holders(world: ServiceSimulation) -> None:
    """Run the phase. It needs the feature "slices", without which a node does not pause in virtual time."""
    config = world.members[0].config
    world.network.delay_s = min(world.network.delay_s, DELAY_S_MAX)
    await asyncio.sleep(1)  # for the messages of the slower network
    # A late holder still has time for two of the longest election timeouts, and for a request that stays unanswered.
    ttl_s = math.ceil((2 * TIMEOUTS_MAX * config.election_ms + RETRY_TICKS * config.tick_ms) / 1000 / LATE)
    async with world.sdk("root") as sdk:
        lease = None
        if "SDK" in world.features:
            with contextlib.suppress(RaftkvError):  # the cluster may be out of space
                lease = await sdk.lease(ttl_s)
        leases = await _hold_during_large_command(world, ttl_s)
        if lease is not None:
            assert not lease.lost.is_set(), f"L10: the SDK has lost its lease: {lease.why_lost}"
            assert lease.id in world.ledger.model.leases, "L2: the SDK believes in a lease that has ended"
            world.counts["leases that the SDK has kept"] += 1
    await world._settle(lambda: ["a lease to expire (L4)" * bool(leases & world.ledger.model.leases.keys())])


async def _hold_during_large_command(world: ServiceSimulation, ttl_s: int) -> set[int]:
    draw, scheduler = world.random, world.scheduler
    holders, others = [Holder(world, "root") for _ in range(3)], [Holder(world, "root") for _ in range(3)]
    await asyncio.gather(*(each.grant(SHORT_TTL_S) for each in others), *(each.grant(ttl_s) for each in holders))
    starts_in_s = draw.choice((0, draw.uniform(0, 0.6), draw.uniform(0.53, 0.58))) * ttl_s
    end = scheduler.now + starts_in_s + 1.2 * ttl_s
    work = [*(each.hold(end - draw.uniform(0, 0.5 * ttl_s)) for each in holders), *(o.neglect(end) for o in others)]
    delete_row = ROWS[CommandKind.DELETE_RANGE]

    def apply_slowly(batch: Batch, command: UnwrappedCommand) -> Steps[Any]:
        result = yield from delete_row.handler(batch, command)
        if command.payload == LARGE_DELETE.SerializeToString():
            done_at = min(end, scheduler.now + draw.choice((0.2, 1.2, 1.2)) * ttl_s)
            while scheduler.now < done_at:
                running().stall(STEP_S)
                yield STEP_COST
        return result

    async def delete() -> None:
        await asyncio.sleep(starts_in_s)
        await holders[0].write("DeleteRange", LARGE_DELETE)

    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ROWS, CommandKind.DELETE_RANGE, dataclasses.replace(delete_row, handler=apply_slowly))
        tasks = [running().spawn(each) for each in (*work, delete())]
        while len(world.members) >= 3 and scheduler.now < end:
            await asyncio.sleep(draw.uniform(0.2, 0.4) * ttl_s)
            await world._inject(draw.choice(FAULTS))
        await asyncio.wait(tasks)
    return {each.lease for each in holders}
