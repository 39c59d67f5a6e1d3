"""Many processes or objects share one rate limit, and none of them is denied a call that the limit has room for.

`virtual` is a cluster of real nodes in virtual time. Each client stands for one process, and `processes` gives it a
link on which a round trip takes up to 20 ms. The bucket is in the key `BUCKET`, and a process that loses the
race for that key leaves a *ticket*, which the next winner carries out.
"""

import asyncio
import contextlib
import gc
import json
import pickle
import random
import time
from itertools import chain
from typing import NamedTuple

import pytest

from raftkv import Closed, ConfigError
from raftkv.recipes import RateLimit
from raftkv.recipes.resilience.limit_state import LimitState
from raftkv.recipes.resilience.token_bucket import Ticket

BUCKET = "api/.rate-limit/bucket"
TICKETS = "api/.rate-limit/tickets/"


class Call(NamedTuple):
    began: float
    ended: float
    is_allowed: bool


@contextlib.asynccontextmanager
async def processes(virtual, count, **node_settings):
    """Start a node, and yield `count` connected clients."""
    await virtual.start(**node_settings)
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(virtual.client()) for _ in range(count)]
        for client in clients:
            await client.put("ready", "")
        virtual.network.delay_s, virtual.network.has_spikes = 0.01, False
        yield clients


def requests(clients):
    return sum(client.stats().calls for client in clients)


async def timed(limit):
    began = time.monotonic()
    is_allowed = await limit.allow()
    return Call(began, time.monotonic(), is_allowed)


async def traffic(limits, calls_per_s, seconds, seed=0):
    """Call the limits at random times, whether or not earlier calls have ended. Return the calls of each limit."""
    chance, end = random.Random(seed), time.monotonic() + seconds
    calls = [[] for _ in limits]
    while time.monotonic() < end:
        index = chance.randrange(len(limits))
        calls[index].append(asyncio.create_task(timed(limits[index])))
        await asyncio.sleep(chance.expovariate(calls_per_s))
    return [await asyncio.gather(*each) for each in calls]


def assert_within_limit(calls, rate, burst):
    """Assert that no stretch of time contains more allowed calls than the burst plus the refill."""
    allowed = sorted((call for call in calls if call.is_allowed), key=lambda call: call.ended)
    for start in (call.began for call in allowed):
        ends = [call.ended for call in allowed if call.began >= start]
        assert all(count <= burst + rate * (end - start) + 1e-3 for count, end in enumerate(ends, 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "requests_per_call_max"),
    [(10_000, 2), pytest.param(600, 3, marks=pytest.mark.full), pytest.param(333, 3, marks=pytest.mark.full)],
)
async def test_48_processes_below_the_limit_see_no_denial(virtual, rate, requests_per_call_max):
    """The processes use 3%, 50% or 90% of the limit. One key takes only about 100 compare-and-swaps a second here."""
    async with processes(virtual, 48) as clients:
        before = requests(clients)
        calls = list(chain(*await traffic([RateLimit(client, "api", rate) for client in clients], 300, 3)))

        assert all(call.is_allowed for call in calls)
        assert requests(clients) - before <= requests_per_call_max * len(calls)


@pytest.mark.parametrize("max_txn_ops", [128, 8])
@pytest.mark.slow
async def test_processes_that_call_at_once_get_exactly_the_tokens_of_the_bucket(virtual, max_txn_ops):
    async with processes(virtual, 24, max_txn_ops=max_txn_ops) as clients:
        limits = [RateLimit(client, "api", 30, per=86_400) for client in clients]

        assert sum(await asyncio.gather(*(limit.allow() for limit in limits))) == 24
        assert sum(await asyncio.gather(*(limit.allow() for limit in limits))) == 6
        # Every ticket was paid or withdrawn, so none can take a later token.
        assert not (await clients[0].range(TICKETS, prefix=True)).items


@pytest.mark.slow
async def test_no_process_needs_more_than_four_attempts(virtual):
    async with processes(virtual, 40) as clients:
        before = [client.stats().calls for client in clients]

        assert all(await asyncio.gather(*(RateLimit(client, "api", 1000).allow() for client in clients)))

        # One further request has granted the lease.
        assert max(client.stats().calls - calls for client, calls in zip(clients, before, strict=True)) <= 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 5))])
async def test_an_exhausted_limit_delivers_its_rate_to_all_processes_and_no_more(virtual, seed):
    """Eight processes ask for 500 tokens a second, of which the limit has 100."""
    async with processes(virtual, 8) as clients:
        by_process = await traffic([RateLimit(client, "api", 100, burst=50) for client in clients], 500, 5, seed)

    assert_within_limit(chain(*by_process), rate=100, burst=50)
    shares = [sum(call.is_allowed for call in calls) for calls in by_process]
    assert sum(shares) >= 0.95 * (50 + 5 * 100)
    assert min(shares) >= sum(shares) / 8 / 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 10))])
async def test_the_limit_holds_while_answers_are_lost_and_tasks_are_cancelled(make, store, seed):
    """The load alternates between a third of the limit and five times the limit, so that batches are out in a spike."""

    async def disturb():
        while True:
            await asyncio.sleep(chance.uniform(0, 0.4))
            store.lose = chance.randrange(2)
            for task in asyncio.all_tasks():
                if task.get_name() == "raftkv rate limit 'api'" and chance.random() < 0.1:
                    task.cancel()

    chance, calls = random.Random(seed), []
    store.cluster.network.delay_s = 0.01
    limits = [RateLimit(make(), "api", 100) for _ in range(12)]
    disturbing = asyncio.create_task(disturb())
    for calls_per_s, seconds in [(33, 2), (500, 1)] * 2:
        calls += chain(*await traffic(limits, calls_per_s, seconds, chance.random()))
    disturbing.cancel()

    assert_within_limit(calls, rate=100, burst=100)
    # The bound is not met merely by denying calls.
    assert sum(call.is_allowed for call in calls) > 300


async def test_an_idle_process_hoards_nothing_of_a_small_limit(virtual):
    async with processes(virtual, 4) as clients:
        limits = [RateLimit(client, "api", 5, per=60) for client in clients]
        assert all(await asyncio.gather(*(limit.allow() for limit in limits)))
        assert await limits[3].allow()
        assert not any(await asyncio.gather(*(limit.allow() for limit in limits)))

        # A token comes every 12 s, and whichever process asks gets it.
        for limit in limits:
            await asyncio.sleep(12)
            assert await limit.allow()


async def test_tokens_that_another_process_has_prefetched_cause_no_denial(virtual):
    """The first process spends 2 of 1000 tokens and prefetches more. The refill is too slow to replace them."""
    async with processes(virtual, 2) as clients:
        first, second = (RateLimit(client, "api", 20, burst=1000) for client in clients)
        assert await first.allow()
        assert await first.allow()
        assert any(size for size, _ in (await clients[0].get(BUCKET)).json()["batches"].values())

        assert all(await asyncio.gather(*(second.allow() for _ in range(998))))


async def test_objects_for_single_requests_share_their_requests(virtual):
    async def request():
        return await RateLimit(client.with_options(timeout=5), "api", 10_000).allow()

    async with processes(virtual, 1) as [client]:
        before = requests([client])
        assert all(await asyncio.gather(*(request() for _ in range(300))))
        # No object is left between these requests, and yet they use the same batch.
        for _ in range(300):
            assert await request()

        assert requests([client]) - before < 10


async def test_objects_with_another_namespace_or_setting_share_nothing(virtual):
    async with processes(virtual, 1) as [client]:
        limit = RateLimit(client, "api", 1, per=3600)
        assert await limit.allow()
        assert not await limit.allow()

        assert await RateLimit(client.with_options(namespace="tenant/"), "api", 1, per=3600).allow()
        with pytest.raises(ConfigError, match="burst of 1"):
            await RateLimit(client, "api", 1, per=3600, burst=2).allow()
        await asyncio.sleep(2)
        virtual.network.cut("n1", "clients", 10)
        assert not await limit.allow()
        assert await RateLimit(client, "api", 1, per=3600, fail_open=True).allow()
        virtual.network.heal()


@pytest.mark.slow
async def test_idle_states_do_not_pile_up(virtual):
    def states():
        return sum(isinstance(each, LimitState) and each._client is client for each in gc.get_objects())

    async with processes(virtual, 1) as [client]:
        kept = RateLimit(client, "api", 10)
        assert all(await asyncio.gather(*(RateLimit(client, f"users/{user}", 10).allow() for user in range(100))))
        assert await kept.allow()
        RateLimit(client, "never-used", 10)
        assert states() == 101

        await asyncio.sleep(6)
        assert states() == 1


async def test_callers_of_acquire_keep_their_order_across_objects(virtual):
    async def wait(number, cost):
        await RateLimit(client, "api", 5).acquire(cost)
        served.append(number)

    served = []
    async with processes(virtual, 1) as [client]:
        await asyncio.gather(*(wait(number, cost) for number, cost in enumerate([5, 4, 1, 5, 1, 1, 3, 1])))
    assert served == list(range(8))


@pytest.mark.parametrize("fail_open", [False, True])
async def test_a_denial_from_contention_comes_in_time_and_is_logged_once(make, store, caplog, fail_open):
    """Before each attempt, another writer that carries out no tickets changes the bucket."""
    client, other = make(), make()
    assert await RateLimit(other, "api", 100).allow()
    send = client.request

    async def lose(request, *, writes):
        await asyncio.sleep(0.05)
        await other.put(BUCKET, "", ignore_value=True, ignore_lease=True)
        return await send(request, writes=writes)

    client.request = lose
    [calls] = await traffic([RateLimit(client, "api", 100, timeout=1, fail_open=fail_open)], 10, 3)

    assert not any(call.is_allowed for call in calls)
    assert max(call.ended - call.began for call in calls) < 1.1
    [record] = caplog.records
    assert "rate limit 'api': denies calls" in record.message
    assert "contention" in record.message


async def test_a_winner_pays_only_current_tickets_of_its_own_limit(make, store):
    """Four tickets ask for 2 tokens each. One has expired, one has another limit, and one is no ticket at all."""
    client = make()
    limit = RateLimit(client, "api", 10, per=10_000)
    current = Ticket("current", 0.001, 10, time.time() + 60, 2, 0, 1.0, "", 0)
    await client.put(TICKETS + "a", current.encode())
    await client.put(TICKETS + "b", current._replace(id="expired", expires=time.time() - 1).encode())
    await client.put(TICKETS + "c", current._replace(id="other", burst=5).encode())
    await client.put(TICKETS + "d", "[2]")

    # The first call creates the bucket and sees the tickets, and the second one carries them out.
    assert await limit.allow()
    assert await limit.allow()

    bucket = json.loads(store.items[BUCKET.encode()].value)
    assert int(bucket["tokens"]) == 6
    assert list(bucket["batches"]) == ["current"]
    assert [item.key[-1:] for item in await client.range(TICKETS, prefix=True)] == [b"c", b"d"]


async def test_a_quota_without_room_for_tickets_stops_no_process(virtual):
    async with processes(virtual, 6) as clients:
        await clients[0].quotas.set("api/", max_keys=1)
        assert all(await asyncio.gather(*(RateLimit(client, "api", 6, per=3600).allow() for client in clients)))


@pytest.mark.slow
async def test_a_tight_quota_causes_no_denial(virtual):
    """The quota has room for the bucket and about four tickets."""

    async def call(limit):
        for _ in range(5):
            assert await limit.allow()
            await asyncio.sleep(1)

    async with processes(virtual, 30) as clients:
        await clients[0].quotas.set("api/", max_bytes=700)
        await asyncio.gather(*(call(RateLimit(client, "api", 1000)) for client in clients))


@pytest.mark.full
async def test_few_calls_run_out_of_time_if_64_processes_race_without_tickets(virtual):
    async def denials(limit):
        return [await limit.allow() for _ in range(5)].count(False)

    async with processes(virtual, 64, max_txn_ops=1) as clients:
        virtual.network.delay_s = 0.02
        counts = await asyncio.gather(*(denials(RateLimit(client, "api", 320, per=86_400)) for client in clients))

    assert sum(counts) <= 14


async def test_receipts_give_way_when_they_fill_the_quota(virtual):
    """The later calls borrow a batch, for which the bucket must grow."""
    async with processes(virtual, 1) as [client]:
        limit = RateLimit(client, "api", 1000)
        assert await limit.allow()
        bucket = (await client.get(BUCKET)).json()
        bucket["batches"] = {f"receipt-{number}": [0, time.time() + 5] for number in range(20)}
        await client.put(BUCKET, json.dumps(bucket, separators=(",", ":")))
        await client.quotas.set("api/", max_bytes=len(BUCKET) + len((await client.get(BUCKET)).value))

        assert all(await asyncio.gather(*(limit.allow() for _ in range(500))))


@pytest.mark.parametrize("max_txn_ops", [1, 2, 3, 4])
async def test_a_cluster_with_tiny_transactions_gives_out_exactly_the_tokens(virtual, max_txn_ops):
    async with processes(virtual, 6, max_txn_ops=max_txn_ops) as clients:
        limits = [RateLimit(client, "api", 8, per=86_400) for client in clients]

        assert sum(await asyncio.gather(*(limit.allow() for limit in limits))) == 6
        assert sum(await asyncio.gather(*(limit.allow() for limit in limits))) == 2
        assert not (await clients[0].range(TICKETS, prefix=True)).items


@pytest.mark.slow
async def test_an_idle_limit_leaves_no_tickets_and_sends_no_requests(virtual):
    """All processes return their batches at about the same time, so most of them lose the race."""
    async with processes(virtual, 12) as clients:
        limits = [RateLimit(client, "api", 10_000) for client in clients]
        for _ in range(3):
            assert all(await asyncio.gather(*(limit.allow() for limit in limits)))
        await asyncio.sleep(4)

        assert not (await clients[0].range(TICKETS, prefix=True)).items
        before = requests(clients)
        await asyncio.sleep(4)
        assert requests(clients) == before


async def test_a_cancelled_call_leaves_the_others_their_answers(virtual):
    async with processes(virtual, 1) as [client]:
        calls = [asyncio.create_task(RateLimit(client, "api", 3, per=3600).allow()) for _ in range(3)]
        await asyncio.sleep(0.001)
        calls[0].cancel()
        assert await asyncio.gather(*calls[1:]) == [True, True]

    with pytest.raises(Closed):
        await RateLimit(client, "other", 3).allow()


async def test_a_copy_of_a_client_has_none_of_its_limits(make, virtual):
    async with virtual.client() as client:
        assert await RateLimit(client, "api", 1, per=3600).allow()
        async with pickle.loads(pickle.dumps(client)) as copy:
            assert (
                RateLimit(copy, "api", 1, per=3600).retry_after()
                < 1
                < RateLimit(client, "api", 1, per=3600).retry_after()
            )
