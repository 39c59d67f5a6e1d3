"""A client that holds leases through plain gRPC, without the SDK, on real processes or on nodes in virtual time."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from raftkv._pb import kv_pb2
from raftkv._pb import lease_pb2 as pb
from tests.support.stubs import channel_to, stub

TTL_S = 3
# The leases that are kept alive have a TTL that outlasts a stall of two seconds and an election.
KEPT_TTL_S = 6


class Holder:
    """Holds leases through one node, and checks that none ends earlier than the node has promised.

    `safe_until` has that time for each lease. It is the granted TTL, counted from when the request was sent.
    """

    def __init__(self, address: str, *, virtual: bool = False) -> None:
        self.channel, self._options = channel_to(address, virtual=virtual)
        self.leases = stub(pb, self.channel)
        self.kv = stub(kv_pb2, self.channel)
        self.safe_until: dict[int, float] = {}

    async def grant(self, ttl_s: int = TTL_S) -> int:
        """Get a lease, attach a key to it by which `alive` can find it, and return its ID."""
        sent = time.monotonic()
        response = await self.leases.LeaseGrant(pb.LeaseGrantRequest(TTL=ttl_s), timeout=10, **self._options)
        self.safe_until[response.ID] = sent + response.ttl_ms / 1000
        put = kv_pb2.PutRequest(key=b"lease/%x" % response.ID, value=b"v", lease=response.ID)
        await self.kv.Put(put, timeout=10)
        lease: int = response.ID
        return lease

    async def renew(self, lease: int, timeout_s: float = 10) -> int:
        """Send one keep-alive, and return the TTL of the answer in milliseconds, which is 0 if the lease is gone."""
        sent = time.monotonic()
        call = self.leases.LeaseKeepAlive(timeout=timeout_s, **self._options)
        await call.write(pb.LeaseKeepAliveRequest(ID=lease))
        await call.done_writing()
        async for response in call:
            if response.ttl_ms:
                self.safe_until[lease] = sent + response.ttl_ms / 1000
            ttl_ms: int = response.ttl_ms
            return ttl_ms
        raise AssertionError("no answer")

    async def alive(self, *leases: int) -> list[int]:
        """Return those of `leases` whose keys still exist, and assert that none of the others has ended early."""
        response = await self.kv.Range(kv_pb2.RangeRequest(key=b"lease/", range_end=b"lease0"), timeout=10)
        there = {item.lease for item in response.kvs}
        assert all(time.monotonic() >= self.safe_until[each] for each in set(leases) - there), "it ended early"
        return [each for each in leases if each in there]


async def check_change_of_leader(
    holder: Holder, depose: Callable[[], Awaitable[object]], wake: Callable[[], Awaitable[object]] | None = None
) -> None:
    """Assert that no lease ends early when the leader changes, and that only the renewed leases survive.

    `depose` removes the leader, and returns when there is another one. `wake` lets the old leader run again.
    """
    kept = await asyncio.gather(*(holder.grant(KEPT_TTL_S) for _ in range(20)))
    keeping = True

    async def keep() -> None:
        while keeping:
            # The renewals run concurrently, because in a sequence the last one would come late on a busy machine.
            left_ms = await asyncio.gather(*map(holder.renew, kept))
            assert min(left_ms) > 0, "a lease that is kept alive in time was lost"
            await asyncio.sleep(0.5)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(keep())
        left = [await holder.grant() for _ in range(20)]
        await asyncio.sleep(1)
        await depose()
        began = time.monotonic()
        # The new leader gives every lease its full TTL again. The loop outlasts both TTLs, so only renewed leases stay.
        while time.monotonic() - began < KEPT_TTL_S + 2:
            await holder.alive(*kept, *left)
            await asyncio.sleep(0.1)
        # The old leader has missed the renewals, but it must not revoke any lease when it wakes.
        if wake:
            await wake()
            began = time.monotonic()
            while time.monotonic() - began < 3:
                assert await holder.alive(*kept) == kept
                await asyncio.sleep(0.1)
        keeping = False
    assert await holder.alive(*left, *kept) == kept
