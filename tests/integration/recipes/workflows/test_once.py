"""`once`: repetitions, concurrent callers, late results, lost answers and cancellations.

A call first *claims* its ID in one transaction, under its worker's lease. It then runs the function, and stores the
answer together with the buffered writes in a second transaction. With `wait_until_stored=False`, it returns an *early
answer* before that. Transactions go through `client.commit`, which some tests wrap.

The tests run on three real raftkv nodes, and again on real etcd. `client` and `other` are two asyncio clients that
share a fresh, empty namespace. `expire_owners` revokes the leases under which workers own their work, without telling
the workers. After `lose_answers(client)`, each transaction that writes is executed, but raises OutcomeUnknown the first
time. `running(coroutine)` runs the coroutine during a block, and cancels it at the end.
"""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftkv import AsyncClient, Client, ConditionFailed, ConfigError, InvalidRequest, Key, LockLost, LockTimeout, Put
from raftkv.client.calls.context import ClientContext
from raftkv.recipes import blocking, current_attempt, once
from raftkv.recipes.support.shared_leases import _worker_leases
from tests.integration.recipes.faults import expire_owners, lose_answers, running
from tests.support.etcd_user import as_root

pytestmark = pytest.mark.integration


class Work:
    """A function that returns the number of its run, and writes that number to `effect/<id>`.

    With `held`, its first run waits for `go`.
    """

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
    """Return the run that has written each ID's key, and how often that key was written."""
    return [(item.text, item.version) for item in await client.range("effect/", prefix=True)]


async def test_concurrent_callers_wait_for_the_first(client: AsyncClient, other: AsyncClient) -> None:
    work = Work(held=True)
    callers = [once(each, key="id")(work.do) for each in (client, other)]
    answers = asyncio.gather(*(call("a") for call in callers * 10))
    await work.entered.wait()
    with pytest.raises(LockTimeout):
        await once(other, key="id", timeout=2)(work.do)("a")
    work.go.set()
    assert await answers == [1] * 20
    assert [await callers[1](id="a"), await callers[1]("a/b ü")] == [1, 2]
    assert await effects(client) == [("1", 1), ("2", 1)]


async def test_only_so_many_answers_share_a_lease(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.coordination.expiry.KEYS_MAX", 4)
    call = once(client, key="id")(Work().do)
    await asyncio.gather(*(call(id) for id in range(12)))
    keys_by_lease = Counter(item.lease for item in await client.range("", prefix=True) if item.lease)
    assert keys_by_lease.total() == 12
    assert max(keys_by_lease.values()) == 4


async def test_only_so_many_running_calls_share_a_lease(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.coordination.expiry.KEYS_MAX", 4)
    # The twelve calls and the test meet twice, so that the test sees all twelve claims.
    all_running = asyncio.Barrier(13)

    @once(client, key="id")
    async def call(id: int) -> int:
        await all_running.wait()
        await all_running.wait()
        return id

    answers = asyncio.gather(*map(call, range(12)))
    await all_running.wait()
    keys_by_lease = Counter(item.lease for item in await client.range("", prefix=True))
    await all_running.wait()
    assert await answers == list(range(12))
    assert list(keys_by_lease.values()) == [4, 4, 4]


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
    # The first call makes the claim and the store. A repeated call gets the answer from its attempt to claim.
    assert len(calls) == 2
    await call("a")
    assert len(calls) == 3


def hold_back_stores(client: AsyncClient) -> tuple[asyncio.Event, list[object]]:
    """Delay all transactions after the claim until the event is set. The list collects the completed transactions."""
    gate, completed, commit = asyncio.Event(), [], client.commit

    async def gated_commit(*args: Any, **options: Any) -> object:
        if completed:
            await gate.wait()
        completed.append(await commit(*args, **options))
        return completed[-1]

    client.commit = gated_commit
    return gate, completed


async def echo(id: str, answer: str) -> str:
    return answer


async def test_an_early_answer_costs_one_round_trip_and_close_stores_it(
    client: AsyncClient, other: AsyncClient
) -> None:
    clone = client.with_options(timeout=40)
    call = once(clone, key="id", ttl=60, wait_until_stored=False)(echo)
    await once(client, key="id", ttl=60)(echo)("gets the leases", "")
    gate, _ = hold_back_stores(clone)
    calls_before = client.stats().calls
    assert await call("a", "first") == "first"
    assert client.stats().calls - calls_before == 1
    closing = asyncio.create_task(client.close())
    with pytest.raises(LockTimeout):
        await once(other, key="id", timeout=2)(echo)("a", "second")
    gate.set()
    await closing
    assert await once(other, key="id", fingerprint=False)(echo)("a", "second") == "first"


@pytest.mark.parametrize("reason", ["default", "write", "require", "overdue renewal"])
async def test_when_the_caller_waits_for_the_store(client: AsyncClient, reason: str) -> None:
    """A call returns only after both transactions by default, and whenever an early answer would be unsafe.

    An early answer is unsafe if the function has buffered a write or a condition, or if half of the lease's TTL has
    passed without a renewal.
    """

    @once(client, key="id", ttl=600, **({} if reason == "default" else {"wait_until_stored": False}))
    async def work(id: str) -> None:
        if reason == "write":
            current_attempt().write(Put("k"))
        elif reason == "require":
            current_attempt().require(Key("k").version == 0)
        elif reason == "overdue renewal":
            for lease in _worker_leases[client.root].values():
                lease.lease._confirmed -= 301

    gate, completed = hold_back_stores(client)
    gate.set()
    await work("a")
    assert len(completed) == 2


async def test_an_early_answer_is_lost_with_its_lease(
    client: AsyncClient, other: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    gate, _ = hold_back_stores(client)
    assert await once(client, key="id", ttl=60, wait_until_stored=False)(echo)("a", "first") == "first"
    await expire_owners(other)
    assert await once(other, key="id")(echo)("a", "second") == "second"
    gate.set()
    await client.close()
    assert "'a' may run again" in caplog.text
    assert await once(other, key="id", fingerprint=False)(echo)("a", "third") == "second"


async def test_closing_a_blocking_client_stores_early_answers(blocking_client: Client, other: AsyncClient) -> None:
    assert (
        blocking.once(blocking_client, key="id", name="n", wait_until_stored=False)(lambda id: "first")("a") == "first"
    )
    blocking_client.close()
    assert await once(other, key="id", name="n")(echo)("a", "second") == "first"


async def test_a_call_does_not_wait_for_itself(client: AsyncClient, blocking_client: Client) -> None:
    @once(client, key="id")
    async def nest(id: str, *inner_ids: str) -> str:
        return await asyncio.create_task(nest(*inner_ids)) if inner_ids else id

    @blocking.once(blocking_client, key="id")
    def recurse(id: str) -> None:
        recurse(id)

    with pytest.raises(ConfigError, match="called itself"):
        await nest("a", "b", "a")
    assert await nest("a", "b", "c") == "c"
    with pytest.raises(ConfigError, match="called itself"):
        recurse("a")


async def test_clones_share_their_leases(client: AsyncClient) -> None:
    async def leases() -> set[int]:
        async with as_root(client) as root:
            return set(await root.leases())

    leases_before = await leases()
    for number in range(5):
        await once(client.with_options(timeout=40).with_options(), key="id", ttl=60)(Work().do)(number)
    # One lease is the worker's, and the other makes the answers expire.
    assert len(await leases() - leases_before) == 2


async def test_lost_answers_repeat_nothing(client: AsyncClient) -> None:
    lose_answers(client)
    assert await once(client, key="id")(Work().do)("a") == 1
    assert await effects(client) == [("1", 1)]


@pytest.mark.parametrize("transaction", [1, 2])
async def test_a_cancelled_caller_neither_blocks_the_id_nor_loses_finished_work(
    client: AsyncClient, other: AsyncClient, transaction: int
) -> None:
    """The caller is cancelled after its claim (1), or just before it stores its answer (2).

    In both cases, the next caller gets the answer of the first run, so the function has run exactly once.
    """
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
        # The required condition is false only for the divisor 1. Each call must also have released the lock.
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

    # A second run would find the list empty, and raise IndexError instead.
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
    # An answer is kept for `keep` seconds, plus at most 10%.
    assert 1000 <= (await client.lease_info(lease)).remaining_s <= 1101
    await client.revoke_lease(lease, force=True)
    assert [await call("a", 6), await call("a", 6)] == [2, 2]


def test_threads(blocking_client: Client) -> None:
    """The blocking `once` runs the function in the caller's thread, and once for each ID."""
    runs = []

    @blocking.once(blocking_client, key="id", fingerprint=False, codec=pickle)
    def work(id: int, caller: int) -> set[int]:
        assert threading.get_ident() == caller
        runs.append(id)
        current_attempt().hold(blocking_client.lock("l").acquire())
        return {id}

    # A call that fails frees its ID.
    with pytest.raises(AssertionError):
        work(0, 0)
    with ThreadPoolExecutor(8) as threads:
        assert list(threads.map(lambda id: work(id, threading.get_ident()), [0, 1] * 8)) == [{0}, {1}] * 8
    assert sorted(runs) == [0, 1]


def test_a_blocking_call_with_other_arguments_or_captured_values_is_refused(blocking_client: Client) -> None:
    runs = 0

    def pay(id: str, user: str, cents: int) -> int:
        @blocking.once(blocking_client, key="id")
        def charge(id: str, cents: int) -> int:
            nonlocal runs
            runs += 1
            return len(user) + cents

        return charge(id, cents)

    assert pay("a", "ada", 900) == pay("a", "ada", 900)
    with pytest.raises(ConditionFailed, match="differs in cents"):
        pay("a", "ada", 500)
    with pytest.raises(ConditionFailed, match="captured another value of user"):
        pay("a", "bob", 900)
    assert runs == 1


def test_work_that_nothing_awaits_does_not_use_up_its_id(blocking_client: Client) -> None:
    decorate = blocking.once(blocking_client, key="id", name="n")
    with pytest.raises(TypeError, match="returned a coroutine"):
        decorate(lambda id: asyncio.sleep(0))("a")
    assert decorate(lambda id: 1)("a") == 1
