"""Leases and sessions on three real nodes in virtual time: none ends early, and each ends, whoever leads.

A `Holder` uses leases through one node, without the SDK. It notes in `safe_until` how long each lease must last, and
`alive` returns the leases that still exist and fails if one has ended early. `Talk` is a raw session stream, whose
`put(key, session, seq)` is executed once for each `seq`. `revision_of` asserts that a put has succeeded.
"""

from __future__ import annotations

import asyncio
import time

import pytest

from raftkv.client import LeaseState
from tests.support.holders import Holder, check_change_of_leader
from tests.support.sessions import Talk, revision_of
from tests.support.virtual.cluster import Cluster, Member
from tests.support.waiting import eventually


async def start(virtual: Cluster) -> tuple[Member, str]:
    """Return the leader, and the address of a follower."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    return leader, next(member for member in members if member is not leader).config.listen_client


async def depose(virtual: Cluster, how: str = "crash") -> Member:
    """End the leader's process, and return its successor."""
    [leader] = virtual.leaders()
    await getattr(leader, how)()
    [successor] = await eventually(virtual.leaders)
    return successor


@pytest.mark.slow
@pytest.mark.parametrize("how", ["crash", "stop"])
async def test_no_lease_is_lost_early_when_the_leader_goes(virtual: Cluster, how: str) -> None:
    """Across the change of leader, 20 renewed leases must stay, and 20 abandoned ones must end, but not early."""
    _, follower = await start(virtual)
    await check_change_of_leader(Holder(follower, virtual=True), lambda: depose(virtual, how))


async def test_leases_end_however_often_the_leader_goes(virtual: Cluster) -> None:
    """The leader crashes every 6 s. Checkpoints of the remaining time keep a lease of 10 s from starting anew."""
    leader, _ = await start(virtual)
    holder = Holder(leader.config.listen_client, virtual=True)
    lease = await holder.grant(10)
    born = time.monotonic()
    alive = True
    while alive:
        assert time.monotonic() - born < 30, "three times its time is the most"
        # The leader writes a checkpoint after half of the TTL.
        await asyncio.sleep(6)
        [leader] = virtual.leaders()
        checker = Holder((await depose(virtual)).config.listen_client, virtual=True)
        checker.safe_until = holder.safe_until
        alive = bool(await checker.alive(lease))
        leader.start()


async def test_a_lease_whose_grant_took_longer_than_it_lasts_is_held_all_the_same(virtual: Cluster) -> None:
    """All nodes freeze for 5 s during the grant of leases of 4 s. `check` would raise if the SDK gave them up.

    The SDK counts a lease's time from its request. But nothing depends on the lease yet, so its first renewal decides.
    """
    members = await virtual.start(3)
    async with virtual.client(timeout=30) as client:
        await client.connect()
        for member in members:
            member.loop.stall(5)
        leases = await asyncio.gather(*(client.lease(4.0).grant() for _ in range(2)))
        for lease in leases:
            lease.check()
            await client.put(f"held/{lease.id}", "x", lease=lease.id)
        await asyncio.sleep(4.5)
        for lease in leases:
            lease.check()


async def test_an_abandoned_lease_runs_out_and_the_event_says_so(virtual: Cluster) -> None:
    await virtual.start(3)
    async with virtual.client() as client, client.watch("left") as watch:
        lease = await client.lease(6, keep_alive=False)
        await client.put("left", "1", lease=lease.id)
        async with asyncio.timeout(20):
            assert (await anext(watch)).kind == "put"
            event = await anext(watch)
        assert event.kind == "delete"
        assert event.expired is True
        assert lease.state is LeaseState.LOST


@pytest.mark.slow
async def test_a_session_that_is_not_used_runs_out_whoever_leads(virtual: Cluster) -> None:
    """An idle session expires across a change of leader (rule X4), and its retry is not executed a second time."""
    leader, follower = await start(virtual)
    talk = Talk(follower, virtual=True)
    session = await talk.open(ttl_ms=10_000)
    used = await talk.open(ttl_ms=10_000)
    assert revision_of(await talk.put("x", session, 1))
    # The first leader begins to count the session's time.
    await asyncio.sleep(1)
    await depose(virtual)
    leader.start()
    # The other session stays in use for 46 s: the TTL of 10 s, a grace period of 30 s, and a margin.
    for seq in range(1, 47):
        await asyncio.sleep(1)
        assert revision_of(await talk.put("used", used, seq))
    assert (await talk.put("x", session, 1)).error.reason == "SESSION_EXPIRED", "not even what was done before"
    assert (await talk.put("x", session, 2)).error.reason == "SESSION_EXPIRED"
    async with virtual.client() as client:
        assert (await client.get("x")).version == 1
    await talk.close()
