"""A lease whose id is granted again at once inherits neither the checkpoint nor the expiry of the earlier one."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import RaftkvError
from tests.support.virtual.cluster import Cluster


@pytest.mark.slow
@pytest.mark.parametrize(("never_renewed", "due_s"), [(True, 0.0), (False, 2.45)], ids=["checkpoint", "expiry"])
async def test_a_new_lease_has_its_whole_time(virtual: Cluster, never_renewed: bool, due_s: float) -> None:
    """On three real nodes in virtual time, 299 leases of 2 s are each revoked and granted again for 600 s.

    That happens about `due_s` after the first grant, when the leader proposes the old lease's checkpoint or expiry. The
    random delays make some of those proposals land after the new grant.
    """
    await virtual.start(3)
    [leader] = virtual.leaders()
    granted = []
    async with virtual.client() as client:

        async def grant_twice(lease: int) -> None:
            await asyncio.sleep(lease / 1000)
            await client.grant_lease(2, id=lease, never_renewed=never_renewed)
            await asyncio.sleep(due_s + virtual.random.uniform(0, 0.15))
            calls = client.revoke_lease(lease), client.grant_lease(600, id=lease)
            _, second_grant = await asyncio.gather(*calls, return_exceptions=True)
            if not isinstance(second_grant, RaftkvError):
                granted.append(lease)

        await asyncio.gather(*map(grant_twice, range(1, 300)))
        await asyncio.sleep(0.5)
    assert granted
    leases = leader.node.api.machine.leases
    # A lease's record is (TTL, saved remaining time) in milliseconds, where 0 means the whole TTL.
    assert [lease for lease in granted if leases.get(lease) != (600_000, 0)] == []
