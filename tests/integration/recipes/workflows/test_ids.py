"""`Ids`: the layout, clocks that step, worker numbers that change hands, threads and forks.

An ID has 41 bits of milliseconds since 2025, 10 bits of a worker number, and 12 bits of a sequence. A process owns its
worker number under a lease. The tests run on three real raftkv nodes, and again on real etcd. `client` and `other` are
two asyncio clients that share a fresh, empty namespace. `expire_owners` revokes the leases under which workers own
their work, without telling the workers. After `lose_answers(client)`, each transaction that writes is executed, but
raises OutcomeUnknown the first time.
"""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from raftkv import AsyncClient, Client, ConfigError, Overloaded
from raftkv.recipes import Ids, blocking
from raftkv.recipes import ids as module
from tests.integration.recipes.faults import expire_owners, is_closed_after_a_fork, lose_answers

pytestmark = pytest.mark.integration
NOW_S = 1_800_000_000
START_OF_2025_S = 1_735_689_600


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The seconds of a clock that stands still unless the test sets it."""
    seconds = [NOW_S]
    monkeypatch.setattr(module, "time_ns", lambda: seconds[0] * 10**9)
    return seconds


async def take(ids: Ids, count: int = 10_000) -> list[int]:
    return [await ids.next() for _ in range(count)]


async def test_ids_rise_whatever_the_clock_does(client: AsyncClient, clock: list[int]) -> None:
    async with Ids(client, ttl=60) as ids:
        made = await take(ids)
        assert made[5] == (NOW_S - START_OF_2025_S) * 1000 << 22 | ids.worker << 12 | 5
        # After 4096 IDs, the sequence is used up, and the IDs move on to the next millisecond.
        assert ids.parts(made[4097]) == (NOW_S + 0.001, ids.worker, 1)
        for seconds in (NOW_S - 3600, 0, NOW_S + 3600):
            clock[0] = seconds
            made += await take(ids)
    assert made == sorted(set(made))
    assert int(ids.parts(made[-1]).time) == NOW_S + 3600
    # 41 bits of milliseconds last for less than 70 years.
    clock[0] += 70 * 366 * 86400
    with pytest.raises(ConfigError, match="41 bits"):
        await ids.next()


async def test_the_next_owner_of_a_number_repeats_no_id_although_its_clock_is_behind(
    client: AsyncClient, other: AsyncClient, clock: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "WORKER_NUMBER_COUNT", 1)
    first, second = Ids(client, ttl=600), Ids(other, ttl=600)
    made = await take(first)
    await expire_owners(other)
    # The first owner does not know yet that it has lost the only number, and keeps making IDs.
    made += await take(second) + await take(first)
    await second.close()
    made += await take(Ids(other))
    assert len(set(made)) == len(made)
    # The first owner has reserved the time of one TTL. Beyond that it needs a number again, and none is free.
    clock[0] += 601
    with pytest.raises(Overloaded, match="are taken"):
        await take(first)


async def test_no_two_have_one_number(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "WORKER_NUMBER_COUNT", 8)
    lose_answers(client)
    makers = [Ids(client) for _ in range(8)]
    assert len(set(await asyncio.gather(*(ids.next() for ids in makers * 3)))) == 24
    assert {ids.worker for ids in makers} == set(range(8))
    # All users of one name must have the same epoch.
    with pytest.raises(ConfigError, match="epoch"):
        await Ids(client, epoch=datetime(2020, 1, 1, tzinfo=UTC)).next()


def test_threads_share_a_number_and_a_forked_child_does_not(blocking_client: Client) -> None:
    with blocking.Ids(blocking_client) as ids:
        with ThreadPoolExecutor(4) as threads:
            lists = list(threads.map(lambda _: [ids.next() for _ in range(30_000)], range(4)))
        assert len(set().union(*lists)) == 120_000
        assert all(each == sorted(each) for each in lists)
        assert abs(ids.parts(ids.next()).time - time.time()) < 30
        # In a forked child, `next` raises Closed.
        assert is_closed_after_a_fork(ids.next)
