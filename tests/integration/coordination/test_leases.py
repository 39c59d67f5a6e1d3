"""Leases on real nodes that are killed and frozen: none ends early, and each ends."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator

import grpc
import pytest

from raftkv._pb import kv_pb2, session_pb2
from raftkv._pb import lease_pb2 as pb
from raftkv.local import AsyncLocalCluster
from tests.support.sessions import Talk, revision_of
from tests.support.stubs import stub

pytestmark = pytest.mark.integration

TTL_S = 3
KEPT_TTL_S = 6  # of what is kept alive: a stall of two seconds and an election must not cost it


class Holder:
    """Holds leases through one node as a careful client does: what it may believe, it counts from when it sent."""

    def __init__(self, address: str) -> None:
        self.channel = grpc.aio.insecure_channel(address)
        self.leases = stub(pb, self.channel)
        self.kv = stub(kv_pb2, self.channel)
        self.safe_until: dict[int, float] = {}

    async def grant(self, ttl_s: int = TTL_S, **options: float) -> int:
        sent = time.monotonic()
        response = await self.leases.LeaseGrant(pb.LeaseGrantRequest(TTL=ttl_s), wait_for_ready=True, timeout=10)
        self.safe_until[response.ID] = sent + response.ttl_ms / 1000
        put = kv_pb2.PutRequest(key=b"lease/%x" % response.ID, value=b"v", lease=response.ID)
        await self.kv.Put(put, timeout=10)
        lease: int = response.ID
        return lease

    async def renew(self, lease: int, timeout_s: float = 10) -> int:
        async def one() -> AsyncIterator[pb.LeaseKeepAliveRequest]:
            yield pb.LeaseKeepAliveRequest(ID=lease)

        sent = time.monotonic()
        async for response in self.leases.LeaseKeepAlive(one(), wait_for_ready=True, timeout=timeout_s):
            if response.ttl_ms:
                self.safe_until[lease] = sent + response.ttl_ms / 1000
            ttl_ms: int = response.ttl_ms
            return ttl_ms
        raise AssertionError("no answer")

    async def alive(self, *leases: int) -> list[int]:
        """Those that have not ended."""
        response = await self.kv.Range(kv_pb2.RangeRequest(key=b"lease/", range_end=b"lease0"), timeout=10)
        there = {item.lease for item in response.kvs}
        assert all(time.monotonic() >= self.safe_until[each] for each in set(leases) - there), "it ended early"
        return [each for each in leases if each in there]


async def gone(holder: Holder, lease: int, timeout_s: float) -> float:
    """Wait until a lease has ended; how long after the time that was safe."""
    async with asyncio.timeout(timeout_s):
        while await holder.alive(lease):  # noqa: ASYNC110 - a node is asked
            await asyncio.sleep(0.05)
    return time.monotonic() - holder.safe_until[lease]


async def test_a_lease_through_any_node_ends_in_time(endpoints: tuple[str, ...]) -> None:
    holders = [Holder(endpoint) for endpoint in endpoints]
    leases = [await holder.grant(KEPT_TTL_S) for holder in holders]
    for holder, other in zip(holders, [*holders[1:], holders[0]], strict=True):
        for lease in leases:
            assert await other.renew(lease) == KEPT_TTL_S * 1000
        look = await holder.leases.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=leases[0], keys=True))
        assert look.grantedTTL == KEPT_TTL_S
        assert 0 < look.ttl_ms <= KEPT_TTL_S * 1000
        assert list(look.keys) == [b"lease/%x" % leases[0]]
    holders[0].safe_until[leases[0]] = max(holder.safe_until.get(leases[0], 0.0) for holder in holders)
    # Half a second and two per cent are promised; the rest is the machine's, and less than having its time again.
    assert await gone(holders[0], leases[0], 60) < KEPT_TTL_S - 1
    for holder in holders:
        assert await holder.renew(leases[0]) == 0
        look = await holder.leases.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=leases[0]))
        assert look.TTL == -1


@pytest.mark.parametrize("how", ["kill", "stop", "pause"])
@pytest.mark.failover
async def test_no_lease_is_lost_early_when_the_leader_goes(how: str) -> None:
    async with AsyncLocalCluster(3) as cluster:
        leader = await cluster.wait_leader()
        holder = Holder(cluster.endpoint(next(name for name in cluster.names if name != leader)))
        kept = await asyncio.gather(*(holder.grant(KEPT_TTL_S) for _ in range(20)))
        keeping = True

        async def keep() -> None:
            while keeping:
                # At once: one after the other, the last would come late on a busy machine.
                left_ms = await asyncio.gather(*map(holder.renew, kept))
                assert min(left_ms) > 0, "a lease that is kept alive in time was lost"
                await asyncio.sleep(0.5)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep())
            left = [await holder.grant() for _ in range(20)]
            await asyncio.sleep(1)
            await getattr(cluster, how)(leader)
            await cluster.wait_leader(other_than=leader)
            began = time.monotonic()
            # What is left gets its time anew, and is gone before this is over; so would be what is kept.
            while time.monotonic() - began < KEPT_TTL_S + 2:
                await holder.alive(*kept, *left)
                await asyncio.sleep(0.1)
            if how == "pause":  # what the old leader believed must harm nobody
                await cluster.resume(leader)
                began = time.monotonic()
                while time.monotonic() - began < 3:
                    assert await holder.alive(*kept) == kept
                    await asyncio.sleep(0.1)
            keeping = False
        assert await holder.alive(*left, *kept) == kept


@pytest.mark.failover
async def test_leases_end_however_often_the_leader_goes() -> None:
    async with AsyncLocalCluster(3) as cluster:
        leader = await cluster.wait_leader()
        holder = Holder(cluster.endpoint(leader))
        lease = await holder.grant(10)
        born = time.monotonic()
        alive = True
        while alive:
            assert time.monotonic() - born < 30, "three times its time is the most"
            await asyncio.sleep(6)  # a checkpoint comes at half of its time
            leader = await cluster.wait_leader()
            await cluster.kill(leader)
            other = await cluster.wait_leader(other_than=leader)
            checker = Holder(cluster.endpoint(other))
            checker.safe_until = holder.safe_until
            alive = bool(await checker.alive(lease))
            await cluster.restart(leader)


async def test_a_session_stream_survives_nothing_but_its_calls_are_done_once() -> None:
    async with AsyncLocalCluster(3) as cluster:
        leader = await cluster.wait_leader()
        names = [name for name in cluster.names if name != leader]
        calls = [Talk(cluster.endpoint(name)) for name in (names[0], names[1], leader)]
        session = await calls[0].open()
        first = [revision_of(await calls[seq % 3].put("once", session, seq)) for seq in range(1, 11)]
        await cluster.kill(leader)
        assert [revision_of(await calls[seq % 2].put("once", session, seq)) for seq in range(1, 11)] == first
        payload = kv_pb2.RangeRequest(key=b"once").SerializeToString()
        response = await calls[0].ask(session_pb2.SESSION_METHOD_RANGE, payload)
        assert kv_pb2.RangeResponse.FromString(response.payload).kvs[0].version == 10
        for call in calls:
            await call.close()
