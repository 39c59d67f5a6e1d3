"""`once`: repetitions, concurrent callers, late results, lost answers and cancellations."""

from __future__ import annotations

import asyncio
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftkv import AsyncClient, Client, ConditionFailed, ConfigError, InvalidRequest, Key, LockLost, LockTimeout, Put
from raftkv.client.calls.context import ClientContext
from raftkv.recipes import blocking, current_attempt, once
from tests.integration.workflows.faults import expire_owners, lose_answers, running

pytestmark = pytest.mark.integration


class Work:
    """A function that counts its runs and writes a key. With `held`, its first run waits for `go`."""

    def __init__(self, *, held: bool = False) -> None:
        self.runs = 0
        self.held = held
        self.entered, self.go = asyncio.Event(), asyncio.Event()

    async def do(self, id: object, cents: int = 0) -> int:
        self.runs = run = self.runs + 1
        current_attempt().write(Put(f"effect/{id}", str(run)))
        self.entered.set()
        if self.held and run == 1:
            await self.go.wait()
        return run


async def effects(client: AsyncClient) -> list[tuple[str, int]]:
    return [(item.text, item.version) for item in await client.range("effect/", prefix=True)]


async def test_concurrent_callers_wait_for_the_first(client: AsyncClient, other: AsyncClient) -> None:
    work = Work(held=True)
    callers = [once(each, key="id")(work.do) for each in (client, other)]
    answers = asyncio.gather(*(call("a") for call in callers * 10))
    await work.entered.wait()
    with pytest.raises(LockTimeout):
        await once(other, key="id", timeout=0.1)(work.do)("a")
    work.go.set()
    assert await answers == [1] * 20
    assert [await callers[1](id="a"), await callers[1]("a/b ü")] == [1, 2]
    assert await effects(client) == [("1", 1), ("2", 1)]


async def test_the_late_result_of_a_worker_that_was_taken_for_dead_is_refused(
    client: AsyncClient, other: AsyncClient
) -> None:
    work = Work(held=True)
    call = once(client, key="id")(work.do)
    late = asyncio.create_task(call("a"))
    await work.entered.wait()
    await expire_owners(other)
    assert await once(other, key="id")(work.do)("a") == 2
    work.go.set()
    with pytest.raises(LockLost):
        await late
    assert await effects(client) == [("2", 1)]
    assert [await call("a"), await call("b")] == [2, 3]


async def test_a_late_result_is_refused_while_the_next_worker_still_runs(
    client: AsyncClient, other: AsyncClient
) -> None:
    first, second = Work(held=True), Work(held=True)
    late = asyncio.create_task(once(client, key="id")(first.do)("a"))
    await first.entered.wait()
    await expire_owners(other)
    async with running(once(other, key="id")(second.do)("a")):
        await second.entered.wait()
        first.go.set()
        with pytest.raises(LockLost):
            await late
    assert await effects(client) == []


async def test_it_costs_one_round_trip_more_than_the_functions_write(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = once(client, key="id", ttl=60)(Work().do)
    await call("gets the leases")
    calls, real = [], ClientContext.call
    monkeypatch.setattr(ClientContext, "call", lambda *args, **kwargs: calls.append(args) or real(*args, **kwargs))
    await call("a")
    assert len(calls) == 2
    await call("a")
    assert len(calls) == 3


async def test_lost_answers_repeat_nothing(client: AsyncClient) -> None:
    lose_answers(client)
    assert await once(client, key="id")(Work().do)("a") == 1
    assert await effects(client) == [("1", 1)]


@pytest.mark.parametrize("transaction", [1, 2])
async def test_a_cancelled_caller_neither_blocks_the_id_nor_loses_finished_work(
    client: AsyncClient, other: AsyncClient, transaction: int
) -> None:
    work, commit, sent = Work(), client.commit, []

    async def cancelling(*args: Any, **options: Any) -> object:
        sent.append(args)
        if len(sent) == transaction:
            if transaction == 1:
                await commit(*args, **options)
            task.cancel()
            await asyncio.sleep(0.01)
        return await commit(*args, **options)

    async with running(once(client, key="id")((busy := Work(held=True)).do)("keeps the lease in use")):
        await busy.entered.wait()
        client.commit = cancelling
        task = asyncio.create_task(once(client, key="id")(work.do)("a"))
        await asyncio.wait([task])
        assert task.cancelled()
        assert await once(other, key="id", timeout=30)(work.do)("a") == 1


async def test_an_error_or_a_failed_condition_frees_the_id_and_writes_nothing(client: AsyncClient) -> None:
    @once(client, key=lambda divisor: 7)
    async def divide(divisor: int) -> float:
        current_attempt().hold(await client.lock("l").acquire())
        current_attempt().write(Put("effect/", str(divisor)))
        current_attempt().require(Key("absent").version == int(divisor == 1))
        return 1 / divisor

    with pytest.raises(ZeroDivisionError):
        await divide(0)
    with pytest.raises(ConditionFailed, match="requires"):
        await divide(1)
    assert await divide(2) == 0.5
    assert await effects(client) == [("2", 1)]


@pytest.mark.parametrize("answer", [{1}, "x" * 2_000_000], ids=["set", "large"])
async def test_an_answer_that_cannot_be_stored_does_not_repeat_the_work(client: AsyncClient, answer: object) -> None:
    answers = [answer]

    @once(client, key="id")
    async def work(id: str) -> object:
        return answers.pop()

    for _ in range(2):
        with pytest.raises(InvalidRequest, match="is done, but"):
            await work("a")


async def test_answers_expire_and_ids_are_checked(client: AsyncClient) -> None:
    call = once(client, key="id", name="n", keep=1000, fingerprint="cents")(Work().do)
    await call("a", 5)
    with pytest.raises(ConditionFailed, match="another request"):
        await call("a", 6)
    for bad in (None, "", "x" * 1025):
        with pytest.raises(ConfigError, match="key: an id"):
            await call(bad)
    lease = (await client.get("n/.once/answers/a")).lease
    assert 1000 <= (await client.lease_info(lease)).remaining_s <= 1101
    await client.revoke_lease(lease)
    assert [await call("a", 6), await call("a", 6)] == [2, 2]


def test_threads(threaded: Client) -> None:
    runs = []

    @blocking.once(threaded, key="id", codec=pickle)
    def work(id: int, caller: int) -> set[int]:
        assert threading.get_ident() == caller
        runs.append(id)
        current_attempt().hold(threaded.lock("l").acquire())
        return {id}

    with pytest.raises(AssertionError):
        work(0, 0)
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda id: work(id, threading.get_ident()), [0, 1] * 8)) == [{0}, {1}] * 8
    assert sorted(runs) == [0, 1]


def test_work_that_nothing_awaits_does_not_use_up_its_id(threaded: Client) -> None:
    decorate = blocking.once(threaded, key="id", name="n")
    with pytest.raises(TypeError, match="returned a coroutine"):
        decorate(lambda id: asyncio.sleep(0))("a")
    assert decorate(lambda id: 1)("a") == 1
