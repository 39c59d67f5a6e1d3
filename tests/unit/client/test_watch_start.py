"""A watch without a start revision reports the writes after its opening, and none from before.

A watch prefers a follower, which may lag behind a write that the leader has acknowledged. So after opening the watch,
the client reads the cluster's revision with one call, and drops the events up to it.

The nodes are real, and the time is virtual. `network.drop` loses all packets between two groups of processes. A sleep
of 11 s only makes the client and the cluster idle before the scenario begins.
"""

from __future__ import annotations

import asyncio

import pytest

from raftkv.client import DeadlineExceeded
from tests.support.virtual.cluster import Cluster, Member


async def start_three(virtual: Cluster) -> tuple[Member, Member, Member]:
    """Start three nodes, and return the leader and the two followers."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    first, second = (member for member in members if member is not leader)
    return leader, first, second


async def test_a_watch_does_not_report_the_clients_own_earlier_put(virtual: Cluster) -> None:
    """The follower that serves a first watch has not yet learnt that the latest write is committed."""
    await virtual.start(3)
    async with virtual.client() as client:
        for job in range(5):
            await asyncio.sleep(11)
            await client.put(f"jobs/{job}", "pending")
            async with client.watch(f"jobs/{job}") as watch:
                await client.put(f"jobs/{job}", "done")
                assert (await anext(watch)).text == "done"


async def test_a_new_clients_watch_does_not_report_another_clients_earlier_put(virtual: Cluster) -> None:
    leader, follower, _ = await start_three(virtual)
    async with virtual.client(leader) as writer, virtual.client(follower) as reader:
        await writer.put("job", "created")
        # The follower hears nothing from the leader for a moment.
        virtual.network.drop([leader.name], [follower.name])
        asyncio.get_running_loop().call_later(0.1, virtual.network.dropped.clear)
        pending = await writer.put("job", "pending")

        async with reader.watch("job") as watch:
            assert watch.revision == pending.revision
            await writer.put("job", "done")
            assert (await anext(watch)).text == "done"


async def test_a_watch_that_is_read_without_a_block_does_not_report_an_earlier_put(virtual: Cluster) -> None:
    await virtual.start(3)
    async with virtual.client() as client:
        await client.get("job")
        await asyncio.sleep(11)
        await client.put("job", "pending")
        watch = client.watch("job")
        first_event = asyncio.ensure_future(anext(watch))
        await asyncio.sleep(1)

        await client.put("job", "done")
        assert (await first_event).text == "done"


async def test_a_watch_without_a_block_does_not_drop_a_put_while_its_read_is_slow(virtual: Cluster) -> None:
    """Nothing tells the program when such a watch is ready, so it just writes a moment later."""
    leader, follower, _ = await start_three(virtual)
    async with virtual.client(leader) as writer, virtual.client(follower) as reader:
        await reader.get("job")
        virtual.network.drop([leader.name], [follower.name])
        asyncio.get_running_loop().call_later(0.3, virtual.network.dropped.clear)
        first_event = asyncio.ensure_future(anext(reader.watch("job")))
        await asyncio.sleep(0.1)

        await writer.put("job", "done")

        assert (await asyncio.wait_for(first_event, 10)).text == "done"


async def test_a_watch_at_a_follower_that_is_cut_off_does_not_report_an_earlier_put(virtual: Cluster) -> None:
    """The watch keeps its start when it moves to a node that has the earlier put."""
    leader, follower, other = await start_three(virtual)
    async with virtual.client(leader, follower) as client:
        await client.put("job", "created")
        await asyncio.sleep(1)
        virtual.network.drop([follower.name], [leader.name, other.name])
        await client.put("job", "pending")

        async with client.watch("job") as watch:
            assert watch.endpoint == follower.config.listen_client
            await client.put("job", "done")
            assert (await anext(watch)).text == "done"
            assert watch.endpoint == leader.config.listen_client


async def test_a_watch_that_is_opened_as_the_leader_freezes_does_not_report_an_earlier_put(virtual: Cluster) -> None:
    leader, first, second = await start_three(virtual)
    async with virtual.client() as client:
        await client.get("job")
        await asyncio.sleep(11)
        await client.put("job", "pending")
        virtual.network.drop([leader.name], [first.name, second.name, "clients"])

        async with client.watch("job") as watch:
            await client.put("job", "done")
            assert (await anext(watch)).text == "done"


async def test_a_watch_misses_nothing_after_the_cluster_was_replaced_by_a_younger_one(virtual: Cluster) -> None:
    """The client has seen revisions beyond those of the new cluster, and must not drop events up to them."""
    members = await virtual.start(3)
    async with virtual.client() as client:
        for _ in range(20):
            old = await client.put("job", "old")
        for member in members:
            await member.crash()
        await asyncio.sleep(1)
        for member in members:
            member.disk = member.new_disk()
            member.start()
        await asyncio.sleep(10)

        async with client.watch("job") as watch:
            new = await client.put("job", "new")
            assert new.revision < old.revision
            assert (await anext(watch)).text == "new"


async def test_only_a_new_watch_without_a_start_revision_makes_a_read(virtual: Cluster) -> None:
    members = await virtual.start(3)
    async with virtual.client() as writer, virtual.client() as reader:
        async with reader.watch("job", start_revision=1):
            assert reader.stats().calls == 0

        async with reader.watch("job") as watch:
            assert reader.stats().calls == 1
            [serving] = [member for member in members if member.config.listen_client == watch.endpoint]
            await serving.crash()
            await writer.put("job", "done")
            assert (await anext(watch)).text == "done"
            # The watch has resumed on another node without a further read.
            assert reader.stats().calls == 1


@pytest.mark.parametrize("timeout", [0.2, 5, None])
async def test_a_watch_opens_just_after_the_quorum_is_lost(virtual: Cluster, timeout: float | None) -> None:
    """A node that has not yet noticed the loss creates the watch, which then waits for the cluster to return."""
    leader, follower, other = await start_three(virtual)
    async with virtual.client(follower) as client:
        await client.put("other", "key")
        virtual.network.drop([follower.name], [leader.name, other.name])
        virtual.network.drop([leader.name], [other.name])

        async with client.watch("job", timeout=timeout) as watch:
            await asyncio.sleep(10)
            virtual.network.dropped.clear()
            await client.put("job", "done", timeout=60)
            assert (await anext(watch)).text == "done"


async def test_a_watch_times_out_long_after_the_quorum_was_lost(virtual: Cluster) -> None:
    leader, _, other = await start_three(virtual)
    async with virtual.client() as client:
        await leader.crash()
        await other.crash()
        await asyncio.sleep(10)

        with pytest.raises(DeadlineExceeded):
            async with client.watch("job"):
                pass
