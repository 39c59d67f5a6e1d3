"""Locks and recipes as programs use them day after day: twice in a row, under one name, by many callers, by mistake.

`client` (asyncio) and `raftkv_client` (blocking) are clients of three real nodes, each in a fresh namespace. The holder
of a lock and its waiters, the *contenders*, have keys with leases under `<name>/`, where other keys may be too.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import os
import socket
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import AsyncClient, Client, ConfigError, DeadlineExceeded, LockLost, LockTimeout, Unavailable, recipes
from raftkv.recipes import blocking
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration


def add_one(old) -> str:
    return str(int(old.text) + 1 if old else 1)


async def test_data_and_recipes_below_its_name_do_not_hold_a_lock(client: AsyncClient) -> None:
    await recipes.Counter(client, "report").add()
    await recipes.Queue(client, "report").put("item")
    async with recipes.Semaphore(client, "report", 1).permit():
        for timeout in (0, 10, 0):
            async with client.lock("report", timeout=timeout) as lock:
                await client.put("report/7", "done", guards=[lock.guard()])
                assert (await lock.holder()).create_revision == lock.fence
                with pytest.raises(LockTimeout, match=f"held by '{socket.gethostname()}:{os.getpid()}'"):
                    await client.lock("report", timeout=0).acquire()
                await until_contenders(client, "report", 1)
    assert await client.lock("report").holder() is None


async def until_contenders(client: AsyncClient, name: str, count: int) -> None:
    """Wait until the lock has `count` contenders. Keys with "/." belong to other recipes."""

    async def are_there() -> bool:
        items = await client.range(f"{name}/", prefix=True)
        return sum(bool(item.lease) and b"/." not in item.key for item in items) == count

    await eventually(are_there)


async def test_data_between_the_contenders_neither_stops_the_queue_nor_lets_two_in(client: AsyncClient) -> None:
    inside, fences = [], []

    async def work(number: int) -> None:
        for run in range(3):
            await client.put(f"job/before/{number}/{run}", "")
            async with client.lock("job", timeout=60) as lock:
                inside.append(number)
                await client.put(f"job/{number}{run}", "", guards=[lock.guard()])
                assert inside == [number]
                fences.append(lock.fence)
                inside.clear()

    await asyncio.gather(*map(work, range(6)))
    assert fences == sorted(set(fences))
    # Each of the six workers has held the lock three times.
    assert len(fences) == 18


async def test_a_holder_whose_key_has_lost_its_lease_still_holds(client: AsyncClient, other: AsyncClient) -> None:
    async with client.lock("job") as lock:
        await other.with_options(namespace="").put(lock.key, "without the lease")
        with pytest.raises(LockTimeout):
            await client.lock("job", timeout=0).acquire()
    async with client.lock("job", timeout=30):
        pass


async def test_data_below_its_name_does_not_lead_an_election(client: AsyncClient) -> None:
    await client.put("scheduler/tick", "1")
    election = client.election("scheduler")
    assert await election.leader() is None
    async with election.campaign("me", timeout=10):
        assert (await election.leader()).text == "me"


@pytest.fixture
async def other(raftkv_cluster) -> AsyncIterator[AsyncClient]:
    """Yield a second client, without a namespace, because the key of a lock includes its namespace."""
    async with AsyncClient(raftkv_cluster.endpoints, timeout=20) as other:
        await other.connect()
        yield other


async def test_each_token_is_adopted_once(client: AsyncClient, other: AsyncClient) -> None:
    """A lock is handed over three times. Each time, four adopters try every token so far, and exactly one succeeds."""
    holder, tokens = await client.lock("video", ttl=30).acquire(), []
    fence = holder.fence
    for _ in range(3):
        await other.put(holder.key, "progress", ignore_lease=True)
        tokens.append(holder.hand_over())
        outcomes = await asyncio.gather(
            *(each.adopt_lock(token).acquire() for each in (client, other) * 2 for token in tokens),
            return_exceptions=True,
        )
        (holder,) = [each for each in outcomes if not isinstance(each, LockLost)]
        assert all("another process has adopted it" in str(each) for each in outcomes if each is not holder)
        await client.put("state", "", guards=[holder.guard()])
        assert holder.fence == fence
    await holder.release()


async def test_a_body_that_blocks_its_loop_is_not_told_of_a_revocation(client: AsyncClient) -> None:
    """The lease expires while the loop is blocked. The error must name the missed renewals as the cause."""
    lock = await client.lock("job", ttl=2).acquire()
    time.sleep(3.5)  # noqa: ASYNC251 - that is the mistake
    await lock.lost.wait()
    with pytest.raises(LockLost, match="no renewal was confirmed within 2 s"):
        lock.check()


@pytest.mark.parametrize("kind", ["semaphore", "read", "write", "queue"])
async def test_a_timeout_of_0_takes_only_what_is_free(client: AsyncClient, kind: str) -> None:
    await recipes.Queue(client, "x").put("item")
    make = {
        "semaphore": recipes.Semaphore(client, "x", 1).permit,
        "read": recipes.ReadWriteLock(client, "x").read,
        "write": recipes.ReadWriteLock(client, "x").write,
        "queue": recipes.Queue(client, "x").take,
    }
    async with make[kind](timeout=0):
        with pytest.raises(LockTimeout):
            await make["write" if kind == "read" else kind](timeout=0).acquire()


async def test_consumers_that_do_not_wait_get_all_free_items(client: AsyncClient) -> None:
    queue = recipes.Queue(client, "jobs")
    for number in range(5):
        await queue.put(str(number))
    claims = await asyncio.gather(*(queue.take(timeout=0).acquire() for _ in range(5)))
    assert sorted(int(claim.value) for claim in claims) == list(range(5))


async def test_hundreds_of_callers_count_hits(raftkv_cluster, raftkv_namespace: str) -> None:
    clients = [AsyncClient(raftkv_cluster.endpoints, namespace=raftkv_namespace, timeout=30) for _ in range(6)]
    try:
        items = await asyncio.gather(*(each.update("hits", add_one) for each in clients * 50))
    finally:
        await asyncio.gather(*(each.close() for each in clients))
    assert sorted(int(item.text) for item in items) == list(range(1, 301))


async def test_calls_that_wait_for_each_other_report_a_cluster_that_is_down() -> None:
    async def work(id: str) -> None: ...

    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        async with AsyncClient(f"127.0.0.1:{unused.getsockname()[1]}", timeout=1) as client:
            async with asyncio.timeout(60):
                errors = await asyncio.gather(
                    *(client.update("k", add_one) for _ in range(200)), return_exceptions=True
                )
            assert all(isinstance(error, Unavailable) for error in errors)
            with pytest.raises(DeadlineExceeded, match="the cluster did not answer") as caught:
                await recipes.once(client, key="id", timeout=0.1)(work)("a")
            assert not isinstance(caught.value, LockTimeout)


def with_a_client(module) -> list[str]:
    """Return the names of the module's recipes that users construct with a client."""
    names = [name for name in module.__all__ if callable(getattr(module, name)) and not name.startswith("Blocking")]
    names = [name for name in names if name not in ("Claim", "Permit", "ReadLock", "WriteLock", "Registration")]
    return [name for name in names if "client" in parameters_of(getattr(module, name))]


def parameters_of(recipe) -> dict:
    try:
        return dict(inspect.signature(recipe).parameters)
    except ValueError:  # an exception class
        return {}


@pytest.mark.parametrize(
    ("module", "name"), [(module, name) for module in (recipes, blocking) for name in with_a_client(module)]
)
async def test_every_recipe_refuses_the_other_kind_of_client(module, name: str) -> None:
    recipe, wrong = getattr(module, name), (Client if module is recipes else AsyncClient)("127.0.0.1:1")
    usual = {"client": wrong, "name": "x", "key": "x", "prefix": "x", "work": print, "load": print}
    arguments = {
        each.name: usual.get(each.name, 1)
        for each in parameters_of(recipe).values()
        if each.default is each.empty and each.kind is not each.VAR_KEYWORD
    }

    async def use() -> None:
        made = recipe(**arguments)
        # These two check their client only when they are used.
        if name == "follow":
            await anext(made)
        elif name == "share_breaker":
            await made.__aenter__() if module is recipes else made.__enter__()

    with pytest.raises(ConfigError, match="takes an AsyncClient"):
        await use()


def test_work_that_a_call_would_not_run_is_refused(raftkv_client: Client) -> None:
    async def coroutine(id) -> None: ...

    def generator(id):
        yield

    async def async_generator(id):
        yield

    for work in (coroutine, generator, async_generator):
        for make in (
            lambda work: blocking.LeaderTask(raftkv_client, "x", work),
            lambda work: blocking.ScheduledTask(raftkv_client, "x", work, every=1),
            lambda work: blocking.once(raftkv_client, key="id")(work),
            lambda work: blocking.Saga(raftkv_client, "x", [recipes.Step(print, work)]),
            lambda work: blocking.Cache(raftkv_client, "x", work),
        ):
            with pytest.raises(ConfigError):
                make(work)
    with pytest.raises(TypeError, match="returned a coroutine"):
        blocking.LeaderTask(raftkv_client, "x", lambda leadership: coroutine(leadership)).run()


async def test_a_leader_task_goes_on_after_an_outage_and_a_stray_cancellation(client: AsyncClient) -> None:
    errors = [DeadlineExceeded("no answer", code="DEADLINE_EXCEEDED"), asyncio.CancelledError()]

    async def work(leadership) -> str:
        if errors:
            raise errors.pop()
        return "done"

    task = recipes.LeaderTask(client, "job", work)
    assert await task.run() == "done"
    assert task.times_led == 3


@pytest.mark.parametrize("options", [{}, {"every": 0.05}])
async def test_a_task_can_be_cancelled_although_its_cleanup_fails(client: AsyncClient, options: dict) -> None:
    started = asyncio.Event()

    async def work(_) -> None:
        try:
            started.set()
            await asyncio.sleep(60)
        finally:
            raise DeadlineExceeded("no answer", code="DEADLINE_EXCEEDED")

    recipe = recipes.ScheduledTask if options else recipes.LeaderTask
    task = asyncio.create_task(recipe(client, "job", work, **options).run())
    await started.wait()
    task.cancel()
    await asyncio.wait([task], timeout=30)
    # The task has ended with the error of the cleanup, instead of taking it for an outage and campaigning again.
    assert isinstance(task.exception(), DeadlineExceeded)


def test_a_blocking_leader_task_goes_on_after_an_outage(raftkv_client: Client) -> None:
    """The work first raises the error of an outage, and runs again. Its second error is no outage, and is raised."""
    errors = [LockTimeout("not an outage", code="LOCK_TIMEOUT"), DeadlineExceeded("no answer", code="NO_ANSWER")]

    def work(leadership) -> None:
        raise errors.pop()

    with pytest.raises(LockTimeout):
        blocking.LeaderTask(raftkv_client, "job", work, pause_s=0.01).run()


async def test_a_stray_cancellation_costs_a_schedule_one_run(client: AsyncClient) -> None:
    """Work that raises CancelledError by itself has failed. Even `at_least_once` does not repeat that time."""
    runs = asyncio.Queue()

    async def work(run) -> None:
        runs.put_nowait(run.time)
        raise asyncio.CancelledError

    task = asyncio.create_task(recipes.ScheduledTask(client, "job", work, every=0.05, at_least_once=True).run())
    async with asyncio.timeout(30):
        assert await runs.get() < await runs.get()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


def test_functions_of_one_factory_warn_that_they_share_their_answers(raftkv_client: Client) -> None:
    """Functions with one qualified name share their answers. That causes a warning if they capture other objects."""
    channels = {name: io.StringIO(name) for name in ("mail", "text")}

    def handler(channel_name: str, **options):
        channel = channels[channel_name]

        @blocking.once(raftkv_client, key="event", **options)
        def send(event: str) -> list[str]:
            return [channel.getvalue(), recipes.current_attempt().id, recipes.current_attempt().scoped_id]

        return send

    handler("mail"), handler("mail")
    with pytest.warns(RuntimeWarning, match="share their answers") as caught:
        handler("text")
    assert caught[0].filename == __file__
    # With names of their own, the functions have separate answers and scoped IDs for the same ID.
    mail, text = (handler(channel, name=channel)("e1") for channel in ("mail", "text"))
    assert mail[1] == "e1"
    assert text[1] == "e1"
    assert text[0] == "text"
    assert mail[2] != text[2]


def test_loads_that_need_other_loads_do_not_use_up_the_threads(raftkv_client: Client, monkeypatch) -> None:
    """All four threads of the cache run the loads of orders, each of which needs the load of a customer."""
    monkeypatch.setattr(blocking.cache, "THREADS_MAX", 4)
    all_threads_busy = threading.Barrier(4, timeout=30)

    def load(key: str) -> str:
        if key.startswith("customer"):
            return key
        all_threads_busy.wait()
        return cache.get(key.replace("order", "customer"))

    with blocking.Cache(raftkv_client, "shop", load, load_timeout=30) as cache, ThreadPoolExecutor(8) as threads:
        assert list(threads.map(cache.get, [f"order/{n}" for n in range(8)])) == [f"customer/{n}" for n in range(8)]
