"""Watches and waits recover from a frozen node behind a proxy that balances each call, as nginx does.

Three real nodes run in virtual time. `proxy.client` is connected through the proxy, and `proxy.direct` straight to the
leader. The proxy sends new calls of `proxy.balanced_paths`, by default watches and waits for locks, to `proxy.backend`,
a follower. It sends all other calls to the leader, so the connection as a whole stays healthy. `proxy.freeze()` freezes
that follower, and after `noticed_after_s` sends new calls to the leader instead.

Behind a proxy, the client *probes* a silent watch each second with a progress request. It reopens a watch or a wait
that has not answered for 2 s, and doubles that time with each repetition. `proxy.watch_requests` lists the kinds of all
requests on watch streams, and `proxy.failed_attempts` the failures that the client has reported to its hook.
"""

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
    """Return the items that `iterator` yields within `seconds`."""
    found = []
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            async for each in iterator:
                found.append(each)  # noqa: PERF401 - a comprehension would lose them at the timeout
    return found


@pytest.mark.parametrize("noticed_after_s", [0, 6])
async def test_a_watch_leaves_a_frozen_node_unnoticed(proxy, noticed_after_s):
    """The watch delivers each event once, and its reader sees neither the answers to probes nor a failure."""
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
    """Answered probes advance the watch's revision, so it can resume although its original start is compacted."""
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
    assert [each.changed[0].text for each in states] == ["before", "after"]
    assert [each.text for each in leaders] == ["before", "after"]


@pytest.mark.parametrize("healthy_after_s", [0.5, 2.5, 3.5])
async def test_observe_repeats_a_read_that_has_reached_a_frozen_node(proxy, healthy_after_s):
    """An observer's read hangs at a frozen node. It sends a copy every second, so one gets through in a short gap."""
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
    """The first waiter's node freezes just before the release. That waiter still gets the lock, ahead of the second."""
    async with proxy.direct.lock("held", 600):
        first = asyncio.create_task(proxy.client.lock("held", 600).acquire())
        await asyncio.sleep(1)
        second = asyncio.create_task(proxy.direct.lock("held", 600).acquire())
        await asyncio.sleep(4)
        proxy.freeze()
    await asyncio.sleep(8)
    assert first.result().held
    assert not second.done()
    assert proxy.failed_attempts == []
    second.cancel()


async def test_a_watch_shows_the_answer_to_its_readers_request_after_probes(proxy):
    """The answers to probes are hidden, but the answer to `request_progress` is shown. The watch is never reopened."""
    async with proxy.client.watch("key", progress=True) as watch:
        for _ in range(2):
            written = await proxy.direct.put("other", "")
            assert await read_for(4, watch.batches()) == []
            watch.request_progress()
            assert [batch.revision for batch in await read_for(1, watch.batches())] == [written.revision]
    assert proxy.watch_requests.count("create_request") == 1


@pytest.mark.slow
async def test_a_watch_in_the_future_is_reopened_with_a_backoff(proxy):
    """A node does not answer probes of a watch that starts in the future, so the client reopens it ever more rarely."""
    revision = (await proxy.direct.put("key", "")).revision + 3
    async with proxy.client.watch("key", start_revision=revision) as watch:
        await asyncio.sleep(40)
        # The watch was opened once, and reopened after 2, 4, 8 and 16 s of unanswered probes.
        assert proxy.watch_requests.count("create_request") == 5
        for _ in range(3):
            await proxy.direct.put("key", "")
        assert [event.revision for event in await read_for(1, watch)] == [revision]


async def test_a_watch_with_a_full_queue_is_healthy(proxy):
    """A watch that has stopped reading because its reader is slow is neither probed nor reopened, and loses nothing."""
    async with proxy.client.watch("key") as watch:
        for _ in range(2 * QUEUE_BATCHES_MAX):
            await proxy.direct.put("key", "")
            await asyncio.sleep(0.05)
        await asyncio.sleep(10)
        assert proxy.watch_requests == ["create_request"]
        assert len(await read_for(1, watch)) == 2 * QUEUE_BATCHES_MAX


async def test_watches_on_a_congested_link_are_healthy(proxy, virtual):
    """An event takes 10 s to arrive, and delays all answers behind it. Neither of the two watches is reopened."""
    async with proxy.client.watch("key") as watch, proxy.client.watch("quiet"):
        await asyncio.sleep(0.5)
        # The proxy runs in the process of the clients.
        virtual.network.bytes_per_s["clients", "clients"] = 100_000
        await proxy.direct.put("key", bytes(1_000_000))
        within_8_s = await read_for(8, watch)
        within_12_s = await read_for(4, watch)
        assert len(within_8_s) == 0
        assert len(within_12_s) == 1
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
    """Open four watches without events, half a second apart, so that their probes keep the connection busy."""
    for number in range(4):
        await stack.enter_async_context(client.watch(f"quiet{number}"))
        await asyncio.sleep(0.5)


async def test_probes_of_watches_do_not_keep_a_write_at_a_frozen_node(proxy):
    """A write leaves a frozen node only if the whole connection is silent, so probes pause while a write is late."""
    proxy.balanced_paths = [methods.SESSION_STREAM.path, health.CHECK_PATH]
    async with contextlib.AsyncExitStack() as stack:
        await open_quiet_watches(proxy.client, stack)
        await proxy.client.put("key", "before")
        proxy.freeze(noticed_after_s=2.5)
        # Depending on the seed, the write takes 2.5 to 9.1 s. If the probes went on, it would stay for over a minute.
        assert await proxy.client.put("key", "after", timeout=15)


async def test_a_watch_leaves_a_frozen_node_although_a_write_stays_late(proxy):
    """A write that hangs at the frozen node makes the watch's probes rare, but does not stop them."""
    proxy.balanced_paths = [methods.SESSION_STREAM.path, methods.WATCH.path]
    async with proxy.client.watch("key") as watch:
        await proxy.client.put("other", "before")
        proxy.freeze()
        late = asyncio.create_task(proxy.client.put("other", "after", timeout=None))
        await proxy.direct.put("key", "after")
        assert [event.value for event in await read_for(16, watch)] == [b"after"]
        assert not late.done()
        late.cancel()
