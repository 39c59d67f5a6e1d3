"""Rate limits, bulkheads and shared breakers.

The tests run on real raftkv nodes, and again on etcd unless they are marked `only_raftkv`. `client` and `other` are two
asyncio clients that share a fresh, empty namespace. `becomes(ask, value)` polls until `ask` returns the value, and
`start_worker` runs a function in another process. A rate limit is a token bucket in one key, from which a busy process
borrows *batches* of tokens.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv import AsyncClient, BreakerConfig, BreakerState, Client, ConfigError, DeadlineExceeded, Overloaded
from raftkv.local import LocalCluster
from raftkv.local.faults.proxy import Conditions, Proxy
from raftkv.recipes.blocking import limits as blocking
from raftkv.recipes.coordination.bulkhead import Bulkhead
from raftkv.recipes.resilience import bucket_store, limit_state
from raftkv.recipes.resilience.circuit_breaker import CircuitBreaker
from raftkv.recipes.resilience.rate_limit import RateLimit
from raftkv.recipes.resilience.shared_breaker import share_breaker
from tests.integration.recipes.faults import is_closed_after_a_fork, kill
from tests.integration.recipes.guarding.helpers import StartWorker, becomes, only_raftkv, three_nodes
from tests.integration.recipes.guarding.worker import BURST, RATE
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration


def daily(client: AsyncClient, rate: int = 20) -> RateLimit:
    """Return a limit whose bucket holds `rate` tokens, and refills so slowly that a test sees no new token."""
    return RateLimit(client, "api", rate, per=86_400, timeout=30)


async def test_a_small_limit_is_exact(client: AsyncClient, other: AsyncClient) -> None:
    limits = [daily(each) for each in (client, other) * 3]
    # Of 24 calls that cost 2 tokens each, the 20 tokens pay for 10.
    assert sum(await asyncio.gather(*(limit.allow(2) for limit in limits * 4))) == 10
    assert not await daily(client).allow()
    with pytest.raises(DeadlineExceeded, match="'api'"):
        await limits[0].acquire(timeout=0.05)
    assert not await limits[0].allow()
    # A new token comes every 86,400 / 20 = 4320 s.
    assert 4000 < limits[0].retry_after() <= 4321


async def test_racing_clients_share_a_small_limit_exactly(client: AsyncClient) -> None:
    """Twelve clients race for 30 tokens, so that winners carry out the tickets of losers."""
    async with contextlib.AsyncExitStack() as stack:
        limits = [daily(await stack.enter_async_context(copy.copy(client)), 30) for _ in range(12)]
        rounds = [sum(await asyncio.gather(*(limit.allow() for limit in limits))) for _ in range(4)]
    assert rounds == [12, 12, 6, 0]


@only_raftkv
def test_threads_with_an_object_each_are_all_allowed(blocking_client: Client) -> None:
    def request(_: int) -> bool:
        start.wait(60)
        return blocking.RateLimit(blocking_client, "api", 300, per=86_400, timeout=30).allow()

    start = threading.Barrier(300)
    with ThreadPoolExecutor(300) as threads:
        assert all(threads.map(request, range(300)))
    # Objects that shared nothing would need a request each, even without conflicts.
    assert blocking_client.stats().calls < 300
    assert not blocking.RateLimit(blocking_client, "api", 300, per=86_400, timeout=30).allow()


@only_raftkv
async def test_an_object_in_another_event_loop_gets_the_error_of_the_client(client: AsyncClient) -> None:
    """A call in the client's own loop is under way, and cannot finish while this test blocks that loop."""
    waiting = asyncio.create_task(daily(client).allow())
    await client.connect()
    with ThreadPoolExecutor(1) as thread, pytest.raises(ConfigError, match="another event loop"):
        thread.submit(asyncio.run, daily(client).allow()).result()
    assert await waiting


async def test_wrong_numbers_are_refused(client: AsyncClient) -> None:
    assert await daily(client).allow()
    for cost in (0, -1, 21, 1.5, True):
        with pytest.raises(ConfigError, match=r"cost: .* from 1 to 20"):
            await daily(client).allow(cost)
    changed = daily(client, 30)
    with pytest.raises(ConfigError, match="burst of 20"):
        await changed.allow()
    await client.put("api/.rate-limit/bucket", "[]")
    with pytest.raises(ConfigError, match="not a token bucket"):
        await changed.allow()
    await client.delete("api/", prefix=True)
    assert await changed.allow(30)


async def test_most_decisions_need_no_call_and_the_rest_of_a_batch_goes_back(client: AsyncClient) -> None:
    async def batches() -> object:
        return (await client.range("api/", prefix=True)).items[0].json()["batches"]

    limit = RateLimit(client, "api", 100_000, timeout=30)
    assert all([await limit.allow() for _ in range(20_000)])
    assert client.stats().calls < 2_000
    await becomes(batches, {})


@only_raftkv
async def test_slow_exchanges_do_not_keep_batches_small(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each write of the bucket takes 0.5 s on a fake clock. The batches still grow, so few requests are needed."""
    now, commit = 0.0, client.commit

    async def slow_commit(*args: Any, **kwargs: Any) -> object:
        nonlocal now
        now += 0.5
        return await commit(*args, **kwargs)

    monkeypatch.setattr(client, "commit", slow_commit)
    for module in (bucket_store, limit_state):
        monkeypatch.setattr(module, "clock", SimpleNamespace(now=lambda: now, RATE_ERROR=0))
    limit = RateLimit(client, "api", 100_000, timeout=30)
    assert all([await limit.allow() for _ in range(1000)])
    assert client.stats().calls < 10


@only_raftkv
def test_a_forked_child_does_not_spend_the_batch(blocking_client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (bucket_store, limit_state):
        monkeypatch.setattr(module, "clock", SimpleNamespace(now=lambda: 0.0, RATE_ERROR=0))
    limit = blocking.RateLimit(blocking_client, "api", 100_000, timeout=30)
    assert all(limit.allow() for _ in range(3))
    # The parent has a batch, which the stopped clock keeps valid. In a forked child, the call raises Closed instead.
    assert is_closed_after_a_fork(limit.allow)


async def test_a_wrong_clock_refills_once_and_stops_nothing(
    client: AsyncClient, other: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`right` and `quick` are created before the wall clock jumps 11 days ahead, and so keep the correct time."""
    right, quick = daily(client), RateLimit(client, "quick", 20)
    monkeypatch.setattr(bucket_store, "time", SimpleNamespace(time=lambda: time.time() + 1e6))
    # The two limits share the 20 tokens and one more, although their clocks differ by 11 days.
    assert sum([await limit.allow() for limit in (right, daily(other)) * 30]) == 21
    # A bucket that was emptied with the wrong clock still refills for a process with the right one.
    await RateLimit(other, "quick", 20).acquire(20)
    await quick.acquire(2, timeout=30)


@pytest.mark.parametrize("fail_open", [False, True])
@only_raftkv
async def test_without_the_cluster(other: AsyncClient, fail_open: bool) -> None:
    """While the proxy is cut, every call gets the answer `fail_open`. The bucket itself would give the opposite one."""
    assert await daily(other).allow(20 if fail_open else 1)
    async with (
        Proxy.in_front_of(other.endpoints[:1]) as (way,),
        AsyncClient(way.address, namespace=other.namespace) as client,
    ):
        way.link.set(Conditions(is_cut=True))
        limit = RateLimit(client, "api", 20, per=86_400, timeout=0.3, fail_open=fail_open)
        assert {await limit.allow() for _ in range(2000)} == {fail_open}
        way.link.set(Conditions())
        await becomes(limit.allow, not fail_open)


@three_nodes
@pytest.mark.slow
@pytest.mark.full
async def test_the_rate_holds_while_workers_and_nodes_are_killed(
    raftkv_or_etcd: LocalCluster, start_worker: StartWorker, tmp_path: Path
) -> None:
    """Three processes spend tokens as fast as they can, and log when each allowed call began and ended."""

    def spent() -> list[tuple[float, ...]]:
        lines = [line for path in tmp_path.glob("*.spent") for line in path.read_text().split("\n")[:-1]]
        return sorted((tuple(map(float, line.split())) for line in lines), key=lambda call: call[1])

    workers = await asyncio.gather(*(start_worker("spend") for _ in range(3)))
    for target in ("leader", "follower"):
        name = await kill(raftkv_or_etcd, target)
        workers.pop().kill()
        enough = len(spent()) + 2 * BURST
        await eventually(lambda: len(spent()) > enough)  # noqa: B023 - it is called at once
        await asyncio.to_thread(raftkv_or_etcd.restart, name)
    calls = spent()
    # In every stretch of time, at most the burst plus the rate times its length was spent.
    for start, _ in calls:
        ends = [end for began, end in calls if began >= start]
        assert all(count <= math.ceil(BURST + RATE * (end - start)) for count, end in enumerate(ends, 1))


async def test_the_backlog_of_one_service_does_not_hold_up_another(client: AsyncClient, other: AsyncClient) -> None:
    """Of three permits, "reports" may hold two. Six reports hold two and queue four, and "web" gets the third."""

    async def count(prefix: str) -> int:
        return (await client.range(prefix, prefix=True)).count

    async def report() -> None:
        async with reports.permit():
            await done.wait()

    reports = Bulkhead(client, "db", 3, service="reports", share=2, max_waiting=4)
    web = Bulkhead(other, "db", 3, service="web", share=3)
    done = asyncio.Event()
    async with asyncio.TaskGroup() as group:
        for _ in range(6):
            group.create_task(report())
        await becomes(lambda: count("db/.bulkhead/reports/place/"), 6)
        await becomes(lambda: count("db/.semaphore/place/"), 2)
        with pytest.raises(Overloaded, match="max_waiting is 4"):
            await reports.permit().acquire()
        async with web.permit(timeout=30) as permit:
            await other.put("k", "v", guards=[permit.guard()])
            assert [holder.text for holder in await web.holders()] == ["reports", "reports", "web"]
            with pytest.raises(DeadlineExceeded):
                await web.permit(timeout=0.3).acquire()
        done.set()
    with pytest.raises(ConfigError, match=r"^share"):
        await Bulkhead(other, "db", 3, service="web", share=2).permit().acquire()
    # Only the stored limits are left: the total, and the shares of the two services.
    await becomes(lambda: count("db/"), 3)


async def test_a_breaker_opens_everywhere_without_an_echo(client: AsyncClient, other: AsyncClient) -> None:
    async with share_breaker(other, CircuitBreaker("pay")) as theirs:
        async with share_breaker(client, CircuitBreaker("pay")) as ours:
            await asyncio.to_thread(ours.trip)
            await eventually(lambda: theirs.state is BreakerState.OPEN)
        async with share_breaker(client, CircuitBreaker("pay")) as latecomer:
            await eventually(lambda: latecomer.state is BreakerState.OPEN)
        # The breaker's key was written once, so the breakers that followed it did not write it again.
        assert [item.version for item in await client.range("pay/", prefix=True)] == [1]
        await client.delete("pay/", prefix=True)
        await eventually(lambda: theirs.state is BreakerState.HALF_OPEN)


@three_nodes
@pytest.mark.slow
async def test_killed_workers_leave_no_permit_taken_and_no_breaker_open(
    client: AsyncClient, raftkv_or_etcd: LocalCluster, start_worker: StartWorker
) -> None:
    """One worker holds the only permit of "web", and another has opened the shared breaker. Both have short leases.

    After they are killed, the waiter gets the permit, and the breaker allows trials long before its own `reset_s`.
    """
    states: list[BreakerState] = []
    async with share_breaker(client, CircuitBreaker("pay", BreakerConfig(reset_s=3600))) as breaker:
        breaker.on_change(states.append)
        name = await kill(raftkv_or_etcd, "follower")
        workers = await asyncio.gather(start_worker("hold_permit"), start_worker("open_breaker"))
        waiter = asyncio.create_task(Bulkhead(client, "db", 2, service="web", share=1).permit(timeout=60).acquire())
        await eventually(lambda: states)
        await asyncio.to_thread(raftkv_or_etcd.restart, name)
        for worker in workers:
            worker.kill()
        await kill(raftkv_or_etcd, "leader")
        await (await waiter).release()
        await eventually(lambda: states == [BreakerState.OPEN, BreakerState.HALF_OPEN])
