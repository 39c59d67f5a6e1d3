"""After a GOAWAY, a connection's watches and waits go on, and the connection closes after the last of them.

The nodes are real, and the time is virtual. `proxy` is an HTTP/2 proxy that allows 20 streams on a connection. The
first connection takes 12 watches, and a further one 19. `proxy.client` goes through the proxy, and `proxy.direct`
straight to the leader. `proxy.watch_requests` has a "create_request" for each opening of a watch.
"""

import asyncio
import contextlib
from collections import Counter

import pytest

from tests.unit.client.balancing_proxy import Proxy
from tests.unit.client.fake_cluster import settled
from tests.unit.client.leasing import FakeEtcd, LeasingCluster

STREAMS_MAX = 20


class RetiringProxy(Proxy):
    """Sends a GOAWAY on a connection at its `requests_max`th call, as nginx does, and at `retire`."""

    requests_max = 1000

    def __init__(self, virtual):
        super().__init__(virtual)
        self.requests = Counter()

    async def forward(self, path, call):
        self.requests[call._connection] += 1
        if self.requests[call._connection] == self.requests_max:
            call._connection.go_away()
        await super().forward(path, call)

    def retire(self, *numbers):
        """Send a GOAWAY on these connections. The client's first connection has the number 0."""
        for number in numbers:
            list(self.requests)[number].go_away()


@pytest.fixture
def proxy(virtual):
    proxy = RetiringProxy(virtual)
    virtual.run(proxy.start(streams_max=STREAMS_MAX))
    yield proxy
    virtual.run(proxy.close())


async def open_watches(client, stack, count):
    return [await stack.enter_async_context(client.watch(f"key{number}")) for number in range(count)]


async def assert_each_watch_reports_a_put(watches, writer):
    for number in range(len(watches)):
        await writer.put(f"key{number}", str(number))
    async with asyncio.timeout(30):
        assert [(await anext(watch)).text for watch in watches] == [str(number) for number in range(len(watches))]


@pytest.mark.parametrize("retired", [[0], [1], [0, 1]], ids=["first", "further", "both"])
async def test_no_watch_is_reopened_after_a_goaway(proxy, retired):
    async with contextlib.AsyncExitStack() as stack:
        watches = await open_watches(proxy.client, stack, 20)
        proxy.retire(*retired)
        await asyncio.sleep(6)
        await assert_each_watch_reports_a_put(watches, proxy.direct)
        assert proxy.watch_requests.count("create_request") == 20


async def test_watches_settle_although_no_connection_lasts_until_it_is_full(proxy):
    proxy.requests_max = 15
    async with contextlib.AsyncExitStack() as stack:
        opening = [stack.enter_async_context(proxy.client.watch(f"key{number}")) for number in range(40)]
        watches = await asyncio.gather(*opening)
        await asyncio.sleep(6)
        await assert_each_watch_reports_a_put(watches, proxy.direct)
        assert proxy.watch_requests.count("create_request") == 40


async def test_a_draining_connection_takes_no_new_watch_and_closes_after_its_last_one(proxy):
    async with contextlib.AsyncExitStack() as stack:
        *_, last = await open_watches(proxy.client, stack, 13)
        first, draining = proxy.connections()
        proxy.retire(1)
        await asyncio.sleep(1)
        async with proxy.client.watch("new"):
            *_, new = proxy.connections()
            assert proxy.connections() == [first, draining, new]
            await last.aclose()
            await asyncio.sleep(2)
            assert proxy.connections() == [first, new]
            assert len([task for task in asyncio.all_tasks() if task.get_name().endswith("overflow")]) == 1


async def test_closing_a_client_closes_its_draining_connections(proxy):
    watches = await open_watches(proxy.client, contextlib.AsyncExitStack(), 20)
    proxy.retire(0, 1)
    await asyncio.sleep(1)
    assert len(proxy.connections()) == 3
    await proxy.client.close()
    await asyncio.sleep(1)
    assert not proxy.connections()
    assert [event for watch in watches async for event in watch] == []


@pytest.mark.parametrize("fault", ["reset", "silence", "frozen node"])
async def test_watches_and_waits_leave_draining_connections_that_fail(proxy, fault):
    async with contextlib.AsyncExitStack() as stack:
        watches = await open_watches(proxy.client, stack, 15)
        async with proxy.direct.lock("shared", ttl=60):
            waiter = asyncio.create_task(proxy.client.lock("shared", ttl=60).acquire())
            await asyncio.sleep(0.5)
            draining = proxy.connections()
            proxy.retire(0, 1)
            await asyncio.sleep(0.5)
            if fault == "frozen node":
                proxy.freeze()
            for each in draining:
                if fault == "reset":
                    each.sever()
                elif fault == "silence":
                    each.is_lost_for_good = each.other.is_lost_for_good = True
        async with asyncio.timeout(8):
            await (await waiter).release()
            await assert_each_watch_reports_a_put(watches, proxy.direct)


async def test_a_lease_and_a_write_survive_a_draining_connection_that_goes_silent(proxy):
    """The streams for the writes and for the renewals were both opened on that connection."""
    async with proxy.client.lock("held", ttl=6) as lock:
        await asyncio.sleep(3)
        [draining] = proxy.connections()
        proxy.retire(0)
        await asyncio.sleep(0.5)
        draining.is_lost_for_good = draining.other.is_lost_for_good = True
        await asyncio.sleep(10)
        assert lock.held
        await proxy.client.put("key", "value", timeout=1)


async def test_watches_go_on_at_a_proxy_that_has_stopped_listening(proxy):
    """The client has no other address, so the draining connections are its only way to the cluster."""
    async with contextlib.AsyncExitStack() as stack:
        watches = await open_watches(proxy.client, stack, 20)
        proxy.virtual.network.firewalled.add(proxy.client.endpoints[0])
        proxy.retire(0, 1)
        await asyncio.sleep(6)
        await assert_each_watch_reports_a_put(watches, proxy.direct)


@pytest.mark.parametrize("fault", ["stops", "freezes after a GOAWAY"])
async def test_watches_leave_a_node_at_its_own_address(virtual, fault):
    """No watch is probed at such an address. The client finds that the node takes no new connection."""
    members = await virtual.start(3, max_concurrent_streams=STREAMS_MAX)
    [leader] = virtual.leaders()
    follower = next(each for each in members if each is not leader)
    async with virtual.client(leader, follower, discover="none") as client, contextlib.AsyncExitStack() as stack:
        await client.put("warm", "up")
        await asyncio.sleep(1)
        watches = await open_watches(client, stack, 20)
        assert {watch.endpoint for watch in watches} == {follower.config.listen_client}
        if fault == "stops":
            await follower.stop()
        else:
            for end in list(virtual.network.ends):
                if (end.loop.name, end.other.loop.name) == (follower.name, "clients"):
                    end.get_protocol().go_away()
            follower.loop.stall(100)
        async with asyncio.timeout(4):
            await assert_each_watch_reports_a_put(watches, client)


@pytest.mark.parametrize("is_stopping", [False, True], ids=["keeps listening", "is stopping"])
async def test_a_watch_on_etcd_moves_after_a_goaway_only_if_the_node_is_stopping(virtual, make_client, is_stopping):
    """A stopping etcd waits for its streams. But a watch that always moved could use up two proxies in turn."""
    cluster = LeasingCluster()
    cluster.nodes = [FakeEtcd(cluster, member_id) for member_id in (1, 2)]
    for node in cluster.nodes:
        await node.start()
    client = make_client(*cluster.nodes)
    await settled(client)
    async with client.watch("key") as watch:
        serving = cluster.node_of(watch.endpoint)
        if is_stopping:
            virtual.network.firewalled.add(serving.endpoint)
        for connection in list(serving._server._connections):
            connection.go_away()
        await asyncio.sleep(0.2)
        assert serving.watches == (0 if is_stopping else 1)
        assert sum(node.count("Watch") for node in cluster.nodes) == (2 if is_stopping else 1)
    await client.close()
    for node in cluster.nodes:
        await node.stop()
