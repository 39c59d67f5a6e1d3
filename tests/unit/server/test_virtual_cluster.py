"""The real SDK against real nodes in virtual time.

The fixture `virtual` fakes the clock, the network, the threads and the disks. `start(n)` starts n nodes, and
`scheduler.trace` records each logged event as (time, node, event, ...).
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import AsyncClient
from tests.support.virtual.cluster import Cluster


async def test_a_client_writes_through_the_crash_and_the_stop_of_a_leader(virtual: Cluster) -> None:
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put("k", "0")
        for number, ending in enumerate(("crash", "stop"), 1):
            [leader] = virtual.leaders()
            await getattr(leader, ending)()
            await client.put("k", str(number))
            assert virtual.leaders() not in ([], [leader])
            leader.start()
            await asyncio.sleep(2)
        assert (await client.get("k")).version == 3


async def test_the_start_of_a_cluster_waits_for_the_latest_process_of_each_member(virtual: Cluster) -> None:
    """A founder can restart during the first elections, and its first process then never serves."""
    starting = asyncio.create_task(virtual.start(3))
    await asyncio.sleep(0.1)
    await virtual.members[0].stop()
    virtual.members[0].start()
    members = await asyncio.wait_for(starting, 30)
    assert not any(member.node.api.not_serving_reasons for member in members)


async def test_a_firewall_that_refuses_connections_deposes_nobody(virtual: Cluster) -> None:
    """One follower's connections are reset and then refused, so it suspects that the leader's process is gone.

    The other follower still hears the leader, so there is no election.
    """
    members = await virtual.start(3)
    async with virtual.client() as client:
        await client.put("before", "1")
        [leader] = virtual.leaders()
        misled, _ = (member for member in members if member is not leader)
        term = leader.node.api.term
        virtual.network.firewalled.add(leader.config.listen_peer)
        for _ in range(10):
            virtual.network.reset(misled.name, leader.name)
            await asyncio.sleep(0.2)
        await client.put("after", "1")
        assert {note[1] for note in virtual.scheduler.trace if note[2:3] == ("leader_suspected",)} == {misled.name}
        virtual.network.firewalled.clear()
        await asyncio.sleep(2)
    assert virtual.leaders() == [leader]
    assert [member.node.api.term for member in members] == [term] * 3
    assert not misled.node.api.not_serving_reasons


@pytest.mark.slow
async def test_a_lease_lives_while_it_is_renewed_and_no_longer(virtual: Cluster) -> None:
    [member] = await virtual.start()
    async with virtual.client() as client, client.lease(10) as lease:
        await client.put("k", "v", lease=lease.id)
        await asyncio.sleep(300)
        assert await client.get("k")
        # The client cannot reach the node for 15 s, which exceeds the TTL.
        virtual.network.cut("clients", member.name, 15)
        await asyncio.sleep(20)
        assert lease.lost.is_set()
        assert await client.get("k") is None


async def test_a_node_joins_and_a_replaced_disk_is_filled_again(virtual: Cluster) -> None:
    """An emptied member and a new one both catch up with the 20 puts, although the log is compacted, and both vote."""
    first, _, third = await virtual.start(3, rejoin=True, snapshot_entries=5, snapshot_catchup_entries=0)
    async with virtual.client(first) as client:
        for number in range(20):
            await client.put(f"k{number}", "v" * 100_000)
        await third.crash()
        third.disk = third.new_disk()
        third.start()
        fourth = virtual.add(4, join=first.config.listen_client)
        fourth.start()
        await asyncio.sleep(20)
        assert len((await client.range("k", prefix=True)).items) == 20
    for member in (third, fourth):
        api = member.node.api
        assert api.machine.revision == 21
        assert api.not_serving_reasons == frozenset()
        assert api.conf.is_voter(api.node_id)


@pytest.mark.slow
def test_a_seed_determines_a_run_with_the_sdk() -> None:
    async def contend(client: AsyncClient, cluster: Cluster) -> None:
        async with client:
            for _ in range(10):
                async with client.lock("l") as lock:
                    cluster.scheduler.note(lock.key)
                    await asyncio.sleep(0.1)

    async def play(cluster: Cluster) -> None:
        await cluster.start(3)
        contenders = asyncio.gather(*(contend(cluster.client(), cluster) for _ in range(3)))
        await asyncio.sleep(1)
        await cluster.leaders()[0].stop()
        await contenders

    def trace(seed: int) -> list[tuple[object, ...]]:
        with Cluster(seed) as cluster:
            cluster.run(play(cluster))
            return list(cluster.scheduler.trace)

    assert trace(1) == trace(1) != trace(2)
