"""A client can have more watches than a node allows streams, and a limit that it does reach is named.

The nodes are real, and the time is virtual. In this file, a client gives only its first two watches a stream of their
own, and puts up to ten further watches on each common stream.
"""

import asyncio
import contextlib
import logging

import pytest

from raftkv import Compacted, DeadlineExceeded, Overloaded, PermissionDenied
from raftkv.client.coordination import watch_multiplexer, watch_turns
from raftkv.client.coordination.watch_stream import WatchStream
from raftkv.rpc import methods as rpc_methods
from raftkv.server.services import watch as watch_service
from tests.support.waiting import eventually
from tests.unit.client.balancing_proxy import Proxy


@pytest.fixture(autouse=True)
def small_streams(monkeypatch):
    monkeypatch.setattr(watch_multiplexer, "OWN_STREAMS_MAX", 2)
    monkeypatch.setattr(watch_multiplexer, "LANES_MAX", 10)


@contextlib.asynccontextmanager
async def watching(client, count, **options):
    """Yield open watches on the keys key0, key1 and so on."""
    await client.put("start", "")
    await eventually(lambda: client.is_raftkv)
    async with contextlib.AsyncExitStack() as stack:
        yield [await stack.enter_async_context(client.watch(f"key{number}", **options)) for number in range(count)]


async def write_all(client, count, text):
    for number in range(count):
        await client.put(f"key{number}", f"{text} {number}")


async def assert_each_gets(watches, text):
    async with asyncio.timeout(60):
        for number, watch in enumerate(watches):
            assert (await anext(watch)).text == f"{text} {number}"


def service_of(member):
    return member.node.services.watch_service


@pytest.mark.parametrize("how", ["crash", "stop"])
async def test_more_watches_than_streams_resume_after_a_failover(virtual, monkeypatch, how):
    monkeypatch.setattr(watch_service, "STREAMS_MAX", 5)
    members = await virtual.start(3)
    async with virtual.client() as client, watching(client, 30) as watches:
        await write_all(client, 30, "before")
        [serving] = [each for each in members if service_of(each).watches.calls.total]
        assert service_of(serving).streams.calls.total == 5
        await getattr(serving, how)()
        await write_all(client, 30, "after")
        await assert_each_gets(watches, "before")
        await assert_each_gets(watches, "after")


async def test_closed_watches_leave_nothing_on_the_node_and_their_places_are_used_again(virtual):
    [member] = await virtual.start()
    service = service_of(member)
    async with virtual.client() as client:
        async with watching(client, 22) as watches:
            watches[3].stop()
            await eventually(lambda: service.watches.calls.total == 21)
            async with client.watch("another"):
                assert service.streams.calls.total == 4
        await eventually(lambda: service.watches.calls.total == service.streams.calls.total == 0)


async def test_closing_the_client_ends_all_watches(virtual):
    await virtual.start()
    async with virtual.client() as client, watching(client, 5) as watches:
        await client.close()
        for watch in watches:
            assert [event async for event in watch] == []


async def test_a_slow_reader_delays_no_other_watch_and_misses_nothing(virtual):
    [member] = await virtual.start()
    failed_attempts = []
    async with (
        virtual.client(event_hooks={"attempt_failed": failed_attempts.append}) as client,
        watching(client, 4) as (_, _, slow, fast),
    ):
        for number in range(60):
            await client.put("key2", f"{number:100000}")
            await client.put("key3", str(number))
            assert (await anext(fast)).text == str(number)
        # The client has cancelled the slow watch on the node, instead of buffering all its events.
        assert service_of(member).watches.calls.total == 3
        assert [int((await anext(slow)).text) for _ in range(60)] == list(range(60))
        await client.put("key2", "last")
        assert (await anext(slow)).text == "last"
    assert failed_attempts == []


async def test_a_reader_that_pauses_gets_the_events_that_are_compacted_meanwhile(virtual):
    await virtual.start()
    async with virtual.client() as client, watching(client, 3) as (_, _, paused):
        for number in range(60):
            await client.put("key2", f"{number:10000}")
        await client.compact(client.revision)
        assert [int((await anext(paused)).text) for _ in range(60)] == list(range(60))


async def test_a_watch_that_replays_history_does_not_join_a_common_stream(virtual):
    """Its history would hold up the other watches, which could then find their events compacted."""
    [member] = await virtual.start()
    async with virtual.client() as client, watching(client, 3):
        await write_all(client, 40, "old")
        async with client.watch("key", prefix=True, start_revision=1):
            assert service_of(member).streams.calls.total == 4


async def test_a_compacted_watch_fails_alone(virtual):
    await virtual.start()
    async with virtual.client() as client, watching(client, 4) as watches:
        await client.compact((await client.put("other", "")).revision)
        with pytest.raises(Compacted):
            await anext(client.watch("old", start_revision=1))
        await write_all(client, 4, "later")
        await assert_each_gets(watches, "later")


async def test_a_forbidden_watch_fails_alone_among_watches_that_start_with_it(virtual):
    await virtual.start()
    async with virtual.client() as root:
        await root.auth.add_role("app")
        await root.auth.grant_permission("app", "readwrite", "key", prefix=True)
        await root.auth.grant_permission("app", "readwrite", "start")
        for user, role in (("app", "app"), ("root", "root")):
            await root.auth.add_user(user, "secret")
            await root.auth.grant_role(user, role)
        await root.auth.enable()
    async with virtual.client(user="app", password="secret") as client, watching(client, 3) as watches:
        starting = [client.watch(key).__aenter__() for key in ("key3", "forbidden", "key4")]
        before, refusal, after = await asyncio.gather(*starting, return_exceptions=True)
        assert isinstance(refusal, PermissionDenied)
        await write_all(client, 5, "later")
        await assert_each_gets([*watches, before, after], "later")


async def test_a_progress_request_is_answered_beside_watches_from_the_past_and_the_future(virtual):
    await virtual.start()
    async with virtual.client() as client, watching(client, 3, progress=True) as (_, _, watch):
        for _ in range(20):
            revision = (await client.put("large", bytes(100_000))).revision
        async with client.watch("future", start_revision=revision + 1000), client.watch("large", start_revision=1):
            watch.request_progress()
            async with asyncio.timeout(5):
                batch = await anext(watch.batches())
    assert (batch.events, batch.revision) == ((), revision)


async def test_watches_on_a_common_stream_leave_a_frozen_node_behind_a_proxy(virtual):
    proxy = Proxy(virtual)
    await proxy.start()
    async with watching(proxy.client, 6) as watches:
        # While the node is healthy, it answers the probes, and no stream is reopened.
        await asyncio.sleep(20)
        assert proxy.watch_requests.count("create_request") == 6
        proxy.freeze()
        await write_all(proxy.direct, 6, "later")
        await assert_each_gets(watches, "later")
    assert proxy.failed_attempts == []
    await proxy.close()


async def test_only_a_few_watches_resume_in_one_iteration_of_the_event_loop(virtual, monkeypatch):
    monkeypatch.setattr(watch_turns, "TURNS_MAX", 3)
    [member] = await virtual.start()
    watch_at = WatchStream._watch_at
    in_this_iteration, counts = [], []

    def count_and_watch(stream, *arguments):
        in_this_iteration.append(stream)
        counts.append(len(in_this_iteration))
        asyncio.get_running_loop().call_soon(in_this_iteration.remove, stream)
        return watch_at(stream, *arguments)

    async with virtual.client() as client, watching(client, 30) as watches:
        monkeypatch.setattr(WatchStream, "_watch_at", count_and_watch)
        await member.crash()
        await asyncio.sleep(2)
        member.start()
        await write_all(client, 30, "later")
        await assert_each_gets(watches, "later")
    assert max(counts) <= 3


@pytest.mark.parametrize(
    ("constant", "value", "limit", "words"),
    [
        ("WATCHES_MAX", 4, "watches_max", "too many watches on this node; the limit is 200000"),
        ("STREAMS_MAX", 2, "watch_streams_max", "too many watch streams on this node; the limit is 10000"),
        ("KEY_BYTES_MAX", 40, "watches_bytes_max", "the limit of 256 MiB"),
    ],
)
async def test_a_limit_is_named_at_once(virtual, monkeypatch, constant, value, limit, words):
    monkeypatch.setattr(watch_service, constant, value)
    await virtual.start()
    async with virtual.client() as client, asyncio.timeout(1):
        with pytest.raises(Overloaded, match=words) as caught:
            async with watching(client, 5):
                pass
    assert caught.value.limit == limit


async def test_the_limit_on_the_streams_of_all_methods_is_named_at_once(virtual, monkeypatch):
    monkeypatch.setattr(rpc_methods, "STREAMS_MAX", 6)
    await virtual.start()
    async with virtual.client() as client, asyncio.timeout(1):
        with pytest.raises(Overloaded, match="too many open streams on this node; the limit is 6"):
            async with watching(client, 100):
                pass


async def test_a_timeout_says_that_too_many_watches_are_starting_at_once(virtual, monkeypatch):
    monkeypatch.setattr(watch_turns, "TURNS_MAX", 1)
    await virtual.start()
    async with virtual.client() as client:
        await client.put("start", "")
        starting = [client.watch(f"key{number}", timeout=0.5).__aenter__() for number in range(50)]
        # The stall stands for the time that the client needs to open the first watches.
        virtual.loop.call_soon(virtual.loop.call_soon, virtual.loop.stall, 1)
        outcomes = await asyncio.gather(*starting, return_exceptions=True)
    assert isinstance(outcomes[-1], DeadlineExceeded)
    assert "open fewer at once" in str(outcomes[-1])


async def test_watches_use_other_nodes_when_one_is_full_and_wait_for_room_after_a_failover(
    virtual, monkeypatch, caplog
):
    monkeypatch.setattr(watch_service, "WATCHES_MAX", 4)
    members = await virtual.start(3)
    async with virtual.client() as client, watching(client, 12) as watches:
        with pytest.raises(Overloaded):
            await client.watch("one too many").__aenter__()
        await members[0].crash()
        await asyncio.sleep(10)
        [error] = [each.message for each in caplog.records if each.name == "raftkv" and each.levelno == logging.ERROR]
        assert "too many watches" in error
        await write_all(client, 12, "meanwhile")
        members[0].start()
        await assert_each_gets(watches, "meanwhile")
