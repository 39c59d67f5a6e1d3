"""Watches and waits behind a proxy that balances each call, with real nodes in virtual time."""

import asyncio
import contextlib

import pytest

from raftkv import LockLost
from raftkv.client import methods
from raftkv.client.connections import health
from raftkv.client.coordination.watch_stream import QUEUE_BATCHES_MAX, WatchStream
from raftkv.recipes import follow
from tests.unit.client.balancing_proxy import Proxy


@pytest.fixture
def proxy(virtual):
    proxy = Proxy(virtual)
    virtual.run(proxy.start())
    yield proxy
    virtual.run(proxy.close())


async def read_for(seconds, iterator):
    found = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            async for each in iterator:
                found.append(each)  # noqa: PERF401 - a comprehension would lose them at the timeout
    return found


@pytest.mark.parametrize("noticed_after_s", [0, 6])
async def test_a_watch_leaves_a_frozen_node_unnoticed(proxy, noticed_after_s):
    async with proxy.client.watch("key", progress=True) as watch:
        await proxy.direct.put("key", "before")
        await proxy.direct.put("other", "")
        batches = await read_for(5, watch.batches())
        proxy.freeze(noticed_after_s=noticed_after_s)
        await proxy.direct.put("key", "after")
        await proxy.direct.put("other", "")
        batches += await read_for(15, watch.batches())
    assert [[event.value for event in batch] for batch in batches] == [[b"before"], [b"after"]]
    assert not proxy.failed_attempts


async def test_a_watch_resumes_from_its_last_probe_after_a_compaction(proxy):
    async with proxy.client.watch("key") as watch:
        for _ in range(3):
            written = await proxy.direct.put("other", "")
        await asyncio.sleep(3)
        proxy.freeze()
        await proxy.direct.compact(written.revision)
        await proxy.direct.put("key", "after")
        assert [event.value for event in await read_for(8, watch)] == [b"after"]


async def test_follow_and_observe_leave_a_frozen_node(proxy):
    async with proxy.direct.election("chair").campaign("before") as leadership:
        sources = follow(proxy.client, "chair/"), proxy.client.election("chair").observe()
        reading = asyncio.gather(*(read_for(10, each) for each in sources))
        await asyncio.sleep(1)
        proxy.freeze()
        await leadership.proclaim("after")
        states, leaders = await reading
    assert [each.changed[0].text for each in states] == [each.text for each in leaders] == ["before", "after"]


@pytest.mark.parametrize("healthy_after_s", [0.5, 2.5, 3.5])
async def test_observe_repeats_a_read_that_has_reached_a_frozen_node(proxy, healthy_after_s):
    proxy.balanced_paths = [methods.RANGE.path]
    async with proxy.direct.election("chair").campaign("before") as leadership:
        reading = asyncio.create_task(read_for(8, proxy.client.election("chair").observe()))
        await asyncio.sleep(1)
        # The proxy avoids the frozen node for only one second.
        asyncio.get_running_loop().call_later(healthy_after_s + 1, setattr, proxy, "backend", proxy.backend)
        proxy.freeze(noticed_after_s=healthy_after_s)
        await leadership.proclaim("after")
        assert [each.text for each in await reading] == ["before", "after"]


async def test_a_lock_notices_the_deletion_of_its_key_despite_a_frozen_node(proxy):
    with pytest.raises(LockLost, match="its key was deleted"):  # noqa: PT012
        async with proxy.client.lock("held", 600) as lock:
            await asyncio.sleep(3)
            proxy.freeze()
            await proxy.direct.delete(lock.key)
            await asyncio.sleep(10)


async def test_a_wait_for_a_lock_leaves_a_frozen_node_and_keeps_its_place(proxy):
    async with proxy.direct.lock("held", 600):
        first = asyncio.create_task(proxy.client.lock("held", 600).acquire())
        await asyncio.sleep(1)
        second = asyncio.create_task(proxy.direct.lock("held", 600).acquire())
        await asyncio.sleep(4)
        proxy.freeze()
    await asyncio.sleep(8)
    assert (first.result().held, second.cancel(), proxy.failed_attempts) == (True, True, [])


async def test_a_watch_shows_the_answer_to_its_readers_request_after_probes(proxy):
    async with proxy.client.watch("key", progress=True) as watch:
        for _ in range(2):
            written = await proxy.direct.put("other", "")
            assert await read_for(4, watch.batches()) == []
            watch.request_progress()
            assert [batch.revision for batch in await read_for(1, watch.batches())] == [written.revision]
    assert proxy.watch_requests.count("create_request") == 1


@pytest.mark.slow
async def test_a_watch_in_the_future_is_reopened_with_a_backoff(proxy):
    revision = (await proxy.direct.put("key", "")).revision + 3
    async with proxy.client.watch("key", start_revision=revision) as watch:
        await asyncio.sleep(40)
        assert proxy.watch_requests.count("create_request") == 5
        for _ in range(3):
            await proxy.direct.put("key", "")
        assert [event.revision for event in await read_for(1, watch)] == [revision]


async def test_a_watch_with_a_full_queue_is_healthy(proxy):
    async with proxy.client.watch("key") as watch:
        for _ in range(2 * QUEUE_BATCHES_MAX):
            await proxy.direct.put("key", "")
            await asyncio.sleep(0.05)
        await asyncio.sleep(10)
        assert proxy.watch_requests == ["create_request"]
        assert len(await read_for(1, watch)) == 2 * QUEUE_BATCHES_MAX


async def test_watches_on_a_congested_link_are_healthy(proxy, virtual):
    async with proxy.client.watch("key") as watch, proxy.client.watch("quiet"):
        await asyncio.sleep(0.5)
        # The proxy runs in the process of the clients.
        virtual.network.bytes_per_s["clients", "clients"] = 100_000
        await proxy.direct.put("key", bytes(1_000_000))
        assert (len(await read_for(8, watch)), len(await read_for(4, watch))) == (0, 1)
    assert proxy.watch_requests.count("create_request") == 2


@pytest.mark.parametrize("discover", ["replacements", "none"])
async def test_a_watch_at_a_members_own_address_is_not_probed(virtual, monkeypatch, discover):
    requests = []
    monkeypatch.setattr(WatchStream, "_send_progress_request", lambda stream: requests.append(stream.key))
    await virtual.start()
    async with virtual.client(discover=discover) as client, client.watch("key"):
        await asyncio.sleep(10)
    assert not requests


async def open_quiet_watches(client, stack):
    for number in range(4):
        await stack.enter_async_context(client.watch(f"quiet{number}"))
        await asyncio.sleep(0.5)


async def test_probes_of_watches_do_not_keep_a_write_at_a_frozen_node(proxy):
    proxy.balanced_paths = [methods.SESSION_STREAM.path, health.CHECK_PATH]
    async with contextlib.AsyncExitStack() as stack:
        await open_quiet_watches(proxy.client, stack)
        await proxy.client.put("key", "before")
        proxy.freeze(noticed_after_s=2.5)
        assert await proxy.client.put("key", "after", timeout=8)


async def test_a_watch_leaves_a_frozen_node_although_a_write_stays_late(proxy):
    proxy.balanced_paths = [methods.SESSION_STREAM.path, methods.WATCH.path]
    async with proxy.client.watch("key") as watch:
        await proxy.client.put("other", "before")
        proxy.freeze()
        late = asyncio.create_task(proxy.client.put("other", "after", timeout=None))
        await proxy.direct.put("key", "after")
        assert [event.value for event in await read_for(16, watch)] == [b"after"]
        assert late.cancel()
