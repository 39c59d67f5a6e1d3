"""A blocking watch that is read without a block reports the writes after its creation, and if possible none before.

The nodes are real, and the time is virtual, in which no thread can block. So `create_watch` does in the event loop what
the blocking `Client.watch` does. `network.drop` loses all packets between two groups of processes.
"""

import asyncio
import gc

import pytest

from raftkv.client import Compacted, DeadlineExceeded


async def create_watch(client, key, **options):
    watch = client.watch(key, **options)
    await watch._use_pinned_start(client._context.namespace, asyncio.get_running_loop()).pin()
    return watch


async def start_three(virtual):
    """Start three nodes, and return the leader and the two followers."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    return leader, *(member for member in members if member is not leader)


async def next_text(watch):
    return (await asyncio.wait_for(anext(watch), 30)).text


def background_reads():
    return [task for task in asyncio.all_tasks() if task.get_name().endswith("watch start")]


async def test_a_lagging_follower_does_not_make_the_watch_report_an_earlier_put(virtual):
    leader, follower, _ = await start_three(virtual)
    async with virtual.client(leader) as writer, virtual.client(follower) as reader:
        await writer.put("job", "created")
        virtual.network.drop([leader.name], [follower.name])
        asyncio.get_running_loop().call_later(0.1, virtual.network.dropped.clear)
        await writer.put("job", "pending")

        watch = await create_watch(reader, "job")
        await writer.put("job", "done")
        await asyncio.sleep(5)

        assert not any(each.open_streams for each in reader._context.pool.endpoints)
        assert await next_text(watch) == "done"


async def test_a_watch_that_is_created_as_the_leader_dies_reports_exactly_the_later_put(virtual):
    leader, _, _ = await start_three(virtual)
    async with virtual.client() as writer, virtual.client() as reader:
        await reader.get("job")
        await writer.put("job", "pending")
        await leader.crash()

        watch = await create_watch(reader, "job")
        await writer.put("job", "done")

        assert await next_text(watch) == "done"


@pytest.mark.parametrize("lost_for_s", [0, 10])
async def test_a_watch_that_is_created_without_a_quorum_misses_nothing(virtual, lost_for_s):
    """The client has last seen the revision of "created". Its node knows of "pending", which is not reported."""
    leader, follower, other = await start_three(virtual)
    async with virtual.client(leader) as writer, virtual.client(follower, discover="none") as reader:
        await reader.put("job", "created")
        await writer.put("job", "pending")
        await asyncio.sleep(1)
        virtual.network.drop([follower.name], [leader.name, other.name])
        await asyncio.sleep(lost_for_s)

        async with asyncio.timeout(2.6):
            watch = await create_watch(reader, "job")
        await writer.put("job", "done")
        virtual.network.dropped.clear()

        assert await next_text(watch) == "done"


@pytest.mark.parametrize("is_new_client", [False, True])
async def test_a_watch_that_is_created_while_the_cluster_is_down_starts_when_it_is_back(virtual, is_new_client):
    [member] = await virtual.start(1)
    async with virtual.client() as writer:
        reader = virtual.client()
        if not is_new_client:
            await reader.put("job", "created")
        await writer.put("job", "pending")
        await member.stop()
        await asyncio.sleep(1)

        # The refused connection ends the wait early.
        async with asyncio.timeout(0.2):
            watch = await create_watch(reader, "job")
        await asyncio.sleep(20)
        member.start()
        await reader.put("job", "done", timeout=30)

        assert await next_text(watch) == "done"
        await reader.close()


@pytest.mark.parametrize("down_for_s", [8, 8.3, 8.6])
async def test_a_watch_that_is_created_before_its_client_has_reconnected_misses_nothing(virtual, down_for_s):
    """The node is back and serves a new client, while the reader still pauses between its dials."""
    [member] = await virtual.start(1)
    async with virtual.client() as reader:
        await reader.put("job", "pending")
        await member.crash()
        await asyncio.sleep(down_for_s)
        member.start()
        await asyncio.sleep(0.05)
        async with virtual.client() as writer:
            await writer.put("other", "")

            watch = await create_watch(reader, "job")
            await writer.put("job", "done")
            await asyncio.sleep(5)

        assert await next_text(watch) == "done"


async def test_a_frozen_cluster_delays_the_creation_by_a_bounded_time(virtual):
    [member] = await virtual.start(1)
    async with virtual.client(timeout=None) as client:
        await client.put("job", "pending")
        member.loop.stall(4)

        async with asyncio.timeout(2.6):
            watch = await create_watch(client, "job")
        await client.put("job", "done")

        assert await next_text(watch) == "done"


async def test_the_creation_counts_against_the_timeout_of_a_block_that_follows_at_once(virtual):
    [member] = await virtual.start(1)
    clock = asyncio.get_running_loop().time
    async with virtual.client() as client:
        member.loop.stall(6)
        began_at = clock()

        with pytest.raises(DeadlineExceeded):
            async with await create_watch(client, "job", timeout=4):
                pass

        assert clock() - began_at == pytest.approx(4, abs=0.1)
        assert not background_reads()


@pytest.mark.parametrize("end", ["closed", "dropped"])
async def test_an_unused_watch_stops_its_read_during_an_outage(virtual, end):
    [member] = await virtual.start(1)
    async with virtual.client() as client:
        await member.stop()
        watch = await create_watch(client, "job")
        await asyncio.sleep(1)
        assert len(background_reads()) == 1

        if end == "closed":
            watch.stop()
        else:
            del watch
            gc.collect()
        await asyncio.sleep(1)

        assert not background_reads()


async def test_a_wipe_before_the_first_read_is_reported(virtual):
    [member] = await virtual.start(1)
    async with virtual.client() as client:
        for _ in range(5):
            await client.put("job", "old")
        watch = await create_watch(client, "job")
        await member.crash()
        member.disk = member.new_disk()
        member.start()

        with pytest.raises(Compacted) as caught:
            await next_text(watch)
        assert caught.value.code == "HISTORY_REPLACED"
