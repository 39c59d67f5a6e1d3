"""Locks and watches keep working although a client has more of them than its connection allows streams.

The nodes are real, and the time is virtual. A connection allows 20 streams, so that a few dozen waiters exceed the
limit. Watches and waits may use 12 streams of a client's first connection, and then get *further connections*, which
are closed after 10 s without use. Of a client's waiters for one lock, only the first needs a stream.

`proxy` is an HTTP/2 proxy at `ADDRESS` before three nodes. `proxy.client` goes through it, and `proxy.direct` straight
to the leader. The proxy passes watches and waits to a follower, which `proxy.fail_over()` kills. `proxy.restart()`
breaks the client's connections, and `proxy.connections()` lists them. A `firewalled` address refuses new connections.
"""

import asyncio
import contextlib
import logging

import pytest

from raftkv import AsyncClient, LockLost
from raftkv.recipes import Bulkhead, ReadWriteLock, Semaphore
from tests.support.virtual.proxy import ADDRESS
from tests.unit.client.balancing_proxy import Proxy

STREAMS_MAX = 20
WAITERS = 50
RELEASES = 5
TTL_S = 30


def read_or_write(client, number):
    """Return a write lock for every third number, beginning with 0, and a read lock for the others."""
    lock = ReadWriteLock(client, "shared", ttl=TTL_S)
    return lock.read() if number % 3 else lock.write()


# Each function returns the lock of the waiter with the given number. The number 0 excludes all others.
KINDS = {
    "lock": lambda client, _: client.lock("shared", ttl=TTL_S),
    "election": lambda client, _: client.election("shared", ttl=TTL_S).campaign("me"),
    "semaphore": lambda client, _: Semaphore(client, "shared", 1, ttl=TTL_S).permit(),
    "bulkhead": lambda client, _: Bulkhead(client, "shared", 1, service="web", share=1, ttl=TTL_S).permit(),
    "read-write lock": read_or_write,
}


@pytest.fixture
def proxy(virtual):
    proxy = Proxy(virtual)
    virtual.run(proxy.start(streams_max=STREAMS_MAX))
    yield proxy
    virtual.run(proxy.close())


class TcpBalancer:
    """Three nodes that allow few streams, behind an address that passes each new connection on to one of them.

    The first connection of `client` goes to the leader. Further ones go to the nodes in `script`, and then to the
    leader. `direct` is a client that bypasses the balancer.
    """

    async def start(self, virtual):
        self.virtual = virtual
        self.members = await virtual.start(3, max_concurrent_streams=STREAMS_MAX)
        [self.leader] = virtual.leaders()
        self.follower = next(each for each in self.members if each is not self.leader)
        self.script = []
        virtual.network.balancers[ADDRESS] = self.choose
        self.client = AsyncClient(ADDRESS, discover="none")
        self.direct = virtual.client(self.leader)
        await self.client.connect()

    def choose(self):
        return (self.script.pop(0) if self.script else self.leader).config.listen_client

    def connections(self):
        """Return the open connections of the clients, oldest first."""
        return [end for end in self.virtual.network.ends if end.loop.name == "clients"]

    def cut_off(self, member):
        self.virtual.network.drop([member.name], [each.name for each in self.members])


@pytest.fixture
def balancer(virtual):
    balancer = TcpBalancer()
    virtual.run(balancer.start(virtual))
    yield balancer
    virtual.run(balancer.client.close())
    virtual.run(balancer.direct.close())


def logged(caplog, level):
    return [record.getMessage() for record in caplog.records if record.levelno >= level]


async def line_up(locks, served):
    """Start a task for each lock, in order. When a task has got its lock, it appends its number to `served`."""

    async def wait_and_release(number, lock):
        async with lock:
            served.append(number)

    tasks = []
    for number, lock in enumerate(locks):
        tasks.append(asyncio.create_task(wait_and_release(number, lock)))
        await asyncio.sleep(0.1)
    return tasks


async def open_watches(client, stack, count):
    return [await stack.enter_async_context(client.watch(f"key{number}")) for number in range(count)]


async def assert_each_watch_reports_a_put(watches, writer):
    for number in range(len(watches)):
        await writer.put(f"key{number}", str(number))
    async with asyncio.timeout(30):
        assert [(await anext(watch)).text for watch in watches] == [str(number) for number in range(len(watches))]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "fault",
    [
        "failover",
        pytest.param("none", marks=pytest.mark.full),
        pytest.param("restart of the proxy", marks=pytest.mark.full),
    ],
)
async def test_every_waiter_for_one_lock_gets_it_behind_a_proxy(proxy, caplog, kind, fault):
    """All 50 waiters get the lock after its release, the first one first.

    The client repeats its waits after a silence or a fault, and the first in line must not lose its stream then.
    """
    served = []
    async with KINDS[kind](proxy.direct, 0):
        tasks = await line_up([KINDS[kind](proxy.client, number) for number in range(WAITERS)], served)
        await asyncio.sleep(5)
        if fault == "failover":
            await proxy.fail_over()
        elif fault == "restart of the proxy":
            proxy.restart()
        await asyncio.sleep(15)
        assert served == []
    async with asyncio.timeout(10):
        await asyncio.gather(*tasks)
    assert served[0] == 0
    assert sorted(served) == list(range(WAITERS))
    assert not logged(caplog, logging.ERROR)


@pytest.mark.parametrize("has_data", [False, True], ids=["by the Lock RPC", "by watches"])
async def test_waiters_for_one_lock_need_no_further_connection(proxy, has_data):
    """Waiters far back in line take no stream, because a proxy's limit on streams to a node is shared by all clients.

    Other data below the lock's name makes the client wait with watches instead of the Lock RPC.
    """
    served = []
    if has_data:
        await proxy.direct.put("shared/latest", "data")
    async with proxy.direct.lock("shared", ttl=TTL_S):
        tasks = await line_up([proxy.client.lock("shared", ttl=TTL_S) for _ in range(WAITERS)], served)
        assert len(proxy.connections()) == 1
        # Those who had a stream give up, so the next in line has never sent its call.
        for task in tasks[:STREAMS_MAX]:
            task.cancel()
    async with asyncio.timeout(2):
        await asyncio.wait(tasks)
    assert served == list(range(STREAMS_MAX, WAITERS))


async def test_waiters_for_a_few_locks_keep_getting_them_without_a_further_connection(proxy):
    """Each task lines up again after its turn. It must not take the stream that the first in line needs."""
    await proxy.client.connect()
    proxy.virtual.network.firewalled.add(ADDRESS)

    async def take_turns(name):
        for _ in range(3):
            async with proxy.client.lock(name, ttl=TTL_S):
                await asyncio.sleep(0.01)

    async with asyncio.timeout(5):
        await asyncio.gather(*(take_turns(f"account{number % 4}") for number in range(WAITERS)))


async def test_closing_a_client_ends_the_waiters_that_have_no_stream_yet(proxy):
    async with proxy.direct.lock("shared", ttl=TTL_S):
        tasks = await line_up([proxy.client.lock("shared", ttl=TTL_S) for _ in range(WAITERS)], [])
        await proxy.client.close()
        async with asyncio.timeout(1):
            errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert {type(error) for error in errors} == {LockLost}


@pytest.mark.slow
async def test_every_waiter_gets_the_lock_after_a_failover_between_nodes_that_allow_few_streams(virtual):
    await virtual.start(3, max_concurrent_streams=STREAMS_MAX)
    served = []
    async with virtual.client() as holder, virtual.client() as client:
        async with holder.lock("shared", ttl=TTL_S):
            tasks = await line_up([client.lock("shared", ttl=TTL_S) for _ in range(WAITERS)], served)
            await virtual.leaders()[0].crash()
            await asyncio.sleep(15)
        async with asyncio.timeout(10):
            await asyncio.gather(*tasks)
    assert served == list(range(WAITERS))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["failover", pytest.param("none", marks=pytest.mark.full)])
async def test_waiters_for_different_locks_get_them_in_the_order_of_their_release(proxy, fault):
    """The last waiter's lock is released first, while the waits for the other locks want all streams."""
    served = []
    held = [await proxy.direct.lock(f"user{number}", ttl=TTL_S).acquire() for number in range(WAITERS)]
    tasks = await line_up([proxy.client.lock(f"user{number}", ttl=TTL_S) for number in range(WAITERS)], served)
    if fault == "failover":
        await proxy.fail_over()
    for lock in reversed(held[-RELEASES:]):
        await lock.release()
        await asyncio.sleep(1)
    assert served == list(reversed(range(WAITERS)))[:RELEASES]
    for lock in held[:-RELEASES]:
        await lock.release()
    async with asyncio.timeout(2):
        await asyncio.gather(*tasks)


@pytest.mark.slow
async def test_waiters_get_a_lock_while_they_hold_more_other_locks_than_there_are_streams(proxy):
    """Each holder watches its key after 2 s. Those watches must not keep the waits for the inner lock from running."""

    @contextlib.asynccontextmanager
    async def order_and_ledger(number):
        async with proxy.client.lock(f"order{number}", ttl=TTL_S), proxy.client.lock("ledger", ttl=TTL_S):
            yield

    served = []
    async with proxy.direct.lock("ledger", ttl=TTL_S):
        tasks = await line_up([order_and_ledger(number) for number in range(WAITERS)], served)
        await asyncio.sleep(5)
    async with asyncio.timeout(10):
        await asyncio.gather(*tasks)
    assert served == list(range(WAITERS))


async def test_a_waiter_gets_its_lock_if_watches_arrive_just_before_its_silent_call_is_repeated(proxy):
    async with contextlib.AsyncExitStack() as stack:
        async with proxy.direct.lock("shared", ttl=TTL_S):
            [waiter] = await line_up([proxy.client.lock("shared", ttl=TTL_S)], [])
            # The client sends its health check after 2 s of silence, and repeats the wait 1 s later.
            await asyncio.sleep(2.5)
            await asyncio.gather(*(stack.enter_async_context(proxy.client.watch(f"key{n}")) for n in range(WAITERS)))
            await asyncio.sleep(3)
        await asyncio.wait_for(waiter, 1)


@pytest.mark.slow
async def test_a_lock_and_many_watches_survive_a_restart_of_the_proxy(proxy):
    """After the restart, the watches are reopened before a renewal is due. They must leave a stream for it."""
    async with proxy.client.lock("held", ttl=6) as lock, contextlib.AsyncExitStack() as stack:
        watches = await open_watches(proxy.client, stack, WAITERS)
        proxy.restart()
        await asyncio.sleep(10)
        assert lock.held
        await assert_each_watch_reports_a_put(watches, proxy.direct)


async def test_further_connections_are_opened_only_when_needed_and_are_closed_when_idle(proxy):
    """The first connection has room for 12 watches, because it keeps 8 of its 20 streams for other calls."""
    async with contextlib.AsyncExitStack() as lasting:
        await open_watches(proxy.client, lasting, 12)
        assert len(proxy.connections()) == 1
        # With 20 streams on each further connection, 21 more watches need two of them.
        async with contextlib.AsyncExitStack() as passing:
            for number in range(21):
                await passing.enter_async_context(proxy.client.watch(f"other{number}"))
            assert len(proxy.connections()) == 3
        await asyncio.sleep(11)
        assert len(proxy.connections()) == 1


@pytest.mark.parametrize("fault", ["reset", "silence"])
async def test_watches_resume_when_only_their_further_connection_fails(proxy, fault):
    """The second connection is reset, or silently loses all packets. All watches still report their events."""
    async with contextlib.AsyncExitStack() as stack:
        watches = await open_watches(proxy.client, stack, STREAMS_MAX)
        _, further = proxy.connections()
        if fault == "reset":
            further.sever()
        else:
            further.is_lost_for_good = further.other.is_lost_for_good = True
        await assert_each_watch_reports_a_put(watches, proxy.direct)


@pytest.mark.slow
async def test_watches_that_need_dozens_of_connections_all_open_within_their_timeout(balancer):
    async with contextlib.AsyncExitStack() as stack:
        opening = [stack.enter_async_context(balancer.client.watch(f"key{n}")) for n in range(25 * STREAMS_MAX)]
        watches = await asyncio.gather(*opening)
        await balancer.direct.put(f"key{len(watches) - 1}", "last")
        assert (await anext(watches[-1])).text == "last"


@pytest.mark.parametrize("fault", ["cut off", "frozen"])
async def test_a_waiter_leaves_a_further_connection_whose_node_fails(balancer, caplog, fault):
    """The waiter and some watches move away from the failed follower behind their further connection.

    The first connection is full of watches, and its node stays healthy. No warning may blame that node.
    """
    balancer.script = [balancer.follower]
    async with contextlib.AsyncExitStack() as stack:
        watches = await open_watches(balancer.client, stack, STREAMS_MAX)
        async with balancer.direct.lock("shared", ttl=TTL_S):
            [waiter] = await line_up([balancer.client.lock("shared", ttl=TTL_S)], [])
            if fault == "frozen":
                balancer.follower.loop.stall(100)
            else:
                balancer.cut_off(balancer.follower)
        async with asyncio.timeout(8):
            await waiter
            await assert_each_watch_reports_a_put(watches, balancer.direct)
    assert not logged(caplog, logging.WARNING)


@pytest.mark.parametrize(("bad_dials", "errors"), [(1, 0), (4, 1)])
async def test_a_further_connection_to_a_node_that_is_cut_off_is_dialed_again(balancer, caplog, bad_dials, errors):
    """The client redials until it reaches a healthy node. One bad dial is not logged, and four are logged once."""
    balancer.cut_off(balancer.follower)
    await asyncio.sleep(3)
    balancer.script = [balancer.follower] * bad_dials
    async with contextlib.AsyncExitStack() as stack:
        watches = await open_watches(balancer.client, stack, STREAMS_MAX)
        await assert_each_watch_reports_a_put(watches, balancer.direct)
    reasons = [message.rpartition(": ")[2] for message in logged(caplog, logging.WARNING)]
    assert reasons == ["its health check has failed"] * errors


async def test_watches_open_in_time_if_a_dial_hangs_at_a_frozen_node(balancer, caplog):
    balancer.follower.loop.stall(100)
    balancer.script = [balancer.follower]
    async with contextlib.AsyncExitStack() as stack, asyncio.timeout(2):
        await open_watches(balancer.client, stack, STREAMS_MAX)
    assert not logged(caplog, logging.WARNING)


async def test_a_pause_of_the_process_during_a_dial_logs_no_error(balancer, caplog):
    """The thirteenth watch needs a further connection, and the client's process freezes for 4 s while dialing it."""

    def pause_once_and_choose():
        balancers[ADDRESS] = balancer.choose
        asyncio.get_running_loop().stall(4)
        return balancer.choose()

    balancers = balancer.virtual.network.balancers
    balancers[ADDRESS] = pause_once_and_choose
    async with contextlib.AsyncExitStack() as stack:
        await open_watches(balancer.client, stack, 12)
        async with balancer.client.watch("last", timeout=30):
            assert not logged(caplog, logging.ERROR)


async def test_a_further_connection_stays_open_while_no_node_has_a_leader(balancer):
    """The connection's health checks fail, but the client keeps it, because a new connection would be no better."""
    async with contextlib.AsyncExitStack() as stack:
        await open_watches(balancer.client, stack, 12)
        async with balancer.direct.lock("shared", ttl=TTL_S):
            [waiter] = await line_up([balancer.client.lock("shared", ttl=TTL_S)], [])
            further = balancer.connections()[-1]
            for member in balancer.members:
                balancer.cut_off(member)
            await asyncio.sleep(6)
            assert further in balancer.connections()
            balancer.virtual.network.dropped.clear()
            await asyncio.sleep(10)
        await asyncio.wait_for(waiter, 5)


async def test_closing_a_client_closes_its_further_connections(proxy):
    await open_watches(proxy.client, contextlib.AsyncExitStack(), STREAMS_MAX)
    assert len(proxy.connections()) == 2
    await proxy.client.close()
    assert not [task for task in asyncio.all_tasks() if task.get_name() == f"channel {ADDRESS}"]
    await asyncio.sleep(1)
    assert not proxy.connections()


@pytest.mark.slow
async def test_a_client_says_once_why_waiters_stall_if_the_proxy_refuses_further_connections(proxy, caplog):
    """The last waiter has no stream, so it misses its lock's release until the proxy accepts connections again."""
    await proxy.client.connect()
    proxy.virtual.network.firewalled.add(ADDRESS)
    served = []
    held = [await proxy.direct.lock(f"user{number}", ttl=TTL_S).acquire() for number in range(STREAMS_MAX)]
    await line_up([proxy.client.lock(f"user{number}", ttl=TTL_S) for number in range(STREAMS_MAX)], served)
    await held[-1].release()
    await asyncio.sleep(25)
    [error] = logged(caplog, logging.ERROR)
    assert "another connection could not be opened in 3 attempts: Connection refused" in error
    assert served == []
    proxy.virtual.network.firewalled.clear()
    await asyncio.sleep(3)
    assert served == [STREAMS_MAX - 1]
    for lock in held[:-1]:
        await lock.release()
    await asyncio.sleep(1)
    assert len(served) == STREAMS_MAX
