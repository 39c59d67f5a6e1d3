"""Recipes go on, or say why not: with failing work, full quotas, wrong clocks, lost rights, lost data, and at exit.

`raftkv_async_client` and `raftkv_client` are clients of three real nodes, in a fresh namespace.
"""

import asyncio
import contextlib
import itertools
import shutil
import subprocess
import sys
import threading
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from raftkv import (
    AsyncClient,
    Client,
    Compacted,
    ConditionFailed,
    LockTimeout,
    PermissionDenied,
    QuotaExceeded,
    Retry,
    Unavailable,
)
from raftkv.recipes import (
    Cache,
    EventLog,
    LeaderTask,
    NeedsPerson,
    PriorityQueue,
    Queue,
    RateLimit,
    Saga,
    ScheduledTask,
    Step,
    blocking,
    follow,
    once,
)
from raftkv.recipes.coordination import leader_task
from raftkv.recipes.resilience import bucket_store
from tests.support.nodes import Nodes
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration


@pytest.fixture
def client(raftkv_async_client):
    """Return a client that raises QuotaExceeded at once, instead of waiting for space."""
    return raftkv_async_client.with_options(timeout=30, retry=Retry(wait_for_quota=False))


@contextlib.asynccontextmanager
async def running(*coroutines):
    tasks = list(map(asyncio.create_task, coroutines))
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def fail(queue):
    """Take an item and fail at it. Return its text and the number of its deliveries."""
    with contextlib.suppress(ZeroDivisionError):
        async with queue.take(timeout=30) as job:
            taken = job.item.text, job.deliveries
            raise ZeroDivisionError
    return taken


@pytest.mark.parametrize("kind", [Queue, PriorityQueue])
async def test_a_failing_item_waits_and_then_becomes_a_dead_letter(client, kind):
    await kind(client, "q").put("later", delay=3600)
    queue = kind(client, "q", retry_delay=1, max_deliveries=2)
    id = await queue.put("bad")
    began = time.monotonic()
    assert [await fail(queue), await fail(queue)] == [("bad", 1), ("bad", 2)]
    assert time.monotonic() - began >= 1
    with pytest.raises(LockTimeout):
        await queue.take(timeout=0).acquire()
    # The delayed item is still in the queue, and the failing one is a dead letter.
    assert await queue.size() == 1
    assert await queue.dead_letters.size() == 1
    async with queue.dead_letters.take(timeout=30) as job:
        assert job.item.id == id
        assert job.value == b"bad"
        assert job.deliveries == 1


async def test_later_items_pass_one_that_waits_or_has_killed_its_consumers(client):
    queue = Queue(client, "q", retry_delay=3600, max_deliveries=2)
    for value in ("fails", "kills", "good"):
        await queue.put(value)
    assert await fail(queue) == ("fails", 1)
    for deliveries in (1, 2):
        job = await queue.take(timeout=30).acquire()
        assert job.value == b"kills"
        assert job.deliveries == deliveries
        await client.revoke_lease((await client.get(job.key)).lease)
    assert (await queue.take(timeout=30).acquire()).value == b"good"
    assert (await queue.dead_letters.get()).text == "kills"


@pytest.mark.parametrize("limit", [{"max_keys": 6}, {"max_bytes": 2000}])
async def test_consumers_drain_a_queue_that_producers_keep_full(client, limit):
    await client.quotas.set("q/", **limit)
    queue, done = Queue(client, "q"), []

    async def produce():
        for number in range(30):
            while True:
                with contextlib.suppress(QuotaExceeded):
                    await queue.put(f"{number:<100}")
                    break
                is_full.set()

    async def consume():
        await is_full.wait()
        job = await queue.take().acquire()
        # The consumer's first claim ends as if its process had died.
        await client.revoke_lease((await client.get(job.key)).lease)
        while True:
            async with queue.take() as job:
                done.append(int(job.value))

    async def is_drained():
        assert not any(task.done() for task in consumers)
        return len(done) == 30

    is_full = asyncio.Event()
    async with running(produce()), running(consume(), consume(), consume()) as consumers:
        await eventually(is_drained)
    assert sorted(done) == list(range(30))
    await client.quotas.delete("q/")


async def test_a_queue_above_its_quota_is_drained_and_leaves_no_key(client):
    """Each item fails once, is cancelled once, and is then done, although the quota allows no further key."""
    queue = Queue(client, "q")
    for number in range(5):
        await queue.put(str(number))
    await client.quotas.set("q/", max_keys=1, max_bytes=1)
    for number in range(5):
        await fail(queue)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as cancellation, queue.take(timeout=30):
                cancellation.reschedule(0)
                await asyncio.Event().wait()
        async with queue.take(timeout=30) as job:
            assert job.item.text == str(number)
    assert not await client.range("q/", prefix=True)
    await client.quotas.delete("q/")


async def test_a_short_owner_leaves_room_for_a_long_one(client):
    """Producers fill the quota before each claim. The space that is reserved for a claim still fits a long owner."""
    await client.quotas.set("q/", max_bytes=2000)
    queue = Queue(client, "q")
    for owner in ("a", "b" * 200):
        with contextlib.suppress(QuotaExceeded):
            while await queue.put(""):
                pass
        async with queue.take(owner=owner, timeout=30):
            pass
    await client.quotas.delete("q/")


async def test_sagas_that_have_filled_their_quota_are_run_and_can_be_deleted(client):
    await client.quotas.set("s/", max_keys=10)
    saga, started = Saga(client, "s", [Step(lambda step: None, name="one")]), []
    with contextlib.suppress(QuotaExceeded):
        while await saga.start(len(started)):
            started.append(len(started))
    assert await saga.delete_finished() == 0
    async with running(saga.work()):
        assert {(await saga.wait(id, timeout=60)).status for id in started} == {"completed"}
    assert await saga.delete_finished(older_than=3600) == 0
    # The quota of 10 keys has room for four sagas of two keys each, besides the key that is reserved for a worker.
    assert await saga.delete_finished() == len(started) == 4
    assert not await client.range("s/.saga/states/", prefix=True)
    await client.quotas.delete("s/")


async def test_sagas_that_wait_between_attempts_leave_room_for_others(client):
    """Three sagas fail, and wait an hour for their next attempt. A worker with one slot still completes a fourth."""
    attempts, inside = Counter(), []

    async def act(step):
        attempts[step.saga_id] += 1
        inside.append(step)
        await client.get("k")
        assert inside == [step]
        inside.clear()
        assert step.data == "good"

    saga = Saga(client, "s", [Step(act, pause=3600)])
    for id in range(3):
        await saga.start(id)
    async with running(saga.work(concurrency=1)):
        await eventually(lambda: len(attempts) == 3)
        await saga.start("last", "good")
        assert (await saga.wait("last", timeout=60)).status == "completed"
    assert set(attempts.values()) == {1}


async def test_a_saga_that_an_operator_finishes_expires_like_the_others(client):
    def ask(step):
        raise NeedsPerson

    await Saga(client, "s", [Step(ask)], keep=1000).run(1)
    await Saga(client, "s").resolve(1, "done")
    # The saga keeps the `keep` with which it was started, plus at most 10%.
    assert 1000 <= (await client.lease_info((await client.get("s/.saga/states/1")).lease)).granted_s <= 1101


async def test_a_clock_that_is_ahead_neither_stops_the_refill_nor_repeats_it(client, monkeypatch):
    """Processes whose clocks differ by up to an hour share a limit of 10 tokens a second with a burst of 20."""
    timeouts = itertools.count(30)

    async def spend(ahead_s):
        """Ask as a new process would."""
        # With a timeout of its own, the object shares no clock with the earlier ones.
        with monkeypatch.context() as patch:
            patch.setattr(bucket_store, "time", SimpleNamespace(time=lambda: time.time() + ahead_s))
            limit = RateLimit(client, "api", 10, burst=20, timeout=next(timeouts))
        return await limit.allow(10)

    began = time.monotonic()
    allowed = [await spend(ahead_s) for _ in range(10) for ahead_s in (3600, 0, 1800)]
    assert 10 * sum(allowed) <= 20 + 10 * (time.monotonic() - began)
    await eventually(lambda: spend(0))
    bucket = await client.get("api/.rate-limit/bucket")
    # The bucket's lease is the usual 600 s plus 10%, and is not extended by the wrong clocks.
    assert (await client.lease_info(bucket.lease)).granted_s <= 661


async def test_tasks_run_in_the_background_and_outlive_an_error(client, monkeypatch, caplog):
    monkeypatch.setattr(leader_task, "BACKOFF", leader_task.BACKOFF._replace(max_s=0.01))
    calls, runs = asyncio.Queue(), asyncio.Queue()

    async def work(leadership):
        calls.put_nowait(leadership.fence)
        # This fails in the first call, which is the error that the task must outlive.
        assert task.times_led > 1
        await asyncio.Event().wait()

    async with asyncio.timeout(60):
        async with (
            LeaderTask(client, "l", work) as task,
            ScheduledTask(client, "s", runs.put, cron="* * * * * *", timezone="Asia/Tokyo"),
        ):
            assert await calls.get() < await calls.get()
            assert (await runs.get()).time.microsecond == 0
        assert not task.leading
        await client.lock("l").acquire()
    assert "the work has failed" in caplog.text


def test_blocking_tasks_run_in_the_background(raftkv_client):
    ran = threading.Semaphore(0)
    with blocking.ScheduledTask(raftkv_client, "s", lambda run: ran.release(), every=0.05):
        assert ran.acquire(timeout=60)
    assert "raftkv-leader-task" not in [thread.name for thread in threading.enumerate()]


WRITE_BEHIND = """
import asyncio, sys, raftkv
from raftkv import recipes
from raftkv.recipes import blocking

endpoint, namespace, how = sys.argv[1:]
client = raftkv.Client(endpoint, namespace=namespace, timeout=30)
blocking.KeyCache(client, "", write_behind=3600).put("key", how)
blocking.Cache(client, "c", print, store=client.put, write_behind=3600).put("source", how)
if how == "close":
    client.close()

async def main():
    client = raftkv.AsyncClient(endpoint, namespace=namespace, timeout=30)
    await recipes.KeyCache(client, "", write_behind=3600).put("async", how)
    if how == "close":
        await client.close()

asyncio.run(main())
"""


@pytest.mark.parametrize("how", ["close", "exit"])
def test_buffered_writes_are_stored_at_the_end_or_their_loss_is_told(raftkv_client, raftkv_namespace, how):
    """A blocking client stores its buffered writes even at the exit. An unclosed asyncio client logs their loss."""
    command = [sys.executable, "-c", WRITE_BEHIND, raftkv_client.endpoints[0], raftkv_namespace, how]
    errors = subprocess.run(command, check=True, capture_output=True, text=True).stderr
    stored = [item and item.text for item in raftkv_client.get_many(["key", "source", "async"], timeout=30)]
    assert stored == [how, how, how if how == "close" else None]
    assert errors.count("1 buffered writes are lost") == (how == "exit")


async def test_a_subscriber_gets_what_is_appended_while_it_catches_up(client):
    log = EventLog(client, "l")
    for _ in range(20):
        await log.append(1, 2, 3)
    async with contextlib.aclosing(log.subscribe()) as events, asyncio.timeout(60):
        await anext(events)
        await log.append(4)
        # The subscriber has read the first of 60 events, and gets the other 59 and the new one.
        assert [(await anext(events)).version for _ in range(60)] == list(range(2, 62))


async def test_a_subscriber_is_told_when_its_log_is_removed(client):
    log = EventLog(client, "l")
    await log.append("a")
    await log.append("b")
    events = log.subscribe()
    assert [(await anext(events)).data for _ in "ab"] == ["a", "b"]
    await client.delete("l/", prefix=True)
    await EventLog(client, "l").append("x", "y", "z")
    with pytest.raises(ConditionFailed, match="removed or restored"):
        await anext(events)


async def test_nobody_keeps_what_a_wiped_cluster_has_lost(tmp_path):
    """The only node restarts with an empty disk. A follower, a subscriber, a watch and a cache all notice that."""
    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1")
        async with AsyncClient(nodes.endpoints, timeout=60) as client:
            source = {"k": "old"}
            cache, log = Cache(client, "c", source.get, ttl=3600), EventLog(client, "l")
            # These writes raise the revision above any that the new cluster reaches at first.
            for _ in range(20):
                await client.put("config/colour", "old")
            await log.append("a")
            states, events, watch = follow(client, "config/"), log.subscribe(), client.watch("k")
            async with cache, watch, asyncio.timeout(100):
                assert await cache.get("k") == "old"
                assert (await anext(events)).data == "a"
                await anext(states)
                await client.put("config/colour", "older")
                await log.append("b")
                await anext(states), await anext(events)
                nodes.kill("n1")
                shutil.rmtree(tmp_path / "n1")
                nodes.start("n1")
                assert (await anext(states)).deleted == (b"config/colour",)
                with pytest.raises(ConditionFailed, match="removed or restored"):
                    await anext(events)
                with pytest.raises(Compacted, match="wiped or restored"):
                    await anext(watch)
                for value in ("new", "newer"):
                    source["k"] = value
                    await Cache(client, "c", source.get).invalidate("k")
                    while await cache.get("k") != value:  # noqa: ASYNC110 - there is no event
                        await asyncio.sleep(0.02)
            await states.aclose()


async def test_a_user_works_on_after_losing_one_prefix_and_reads_on_without_a_quorum(raftkv_cluster_factory):
    cluster = raftkv_cluster_factory(3, arguments=["--auth-token-ttl=2", "--bcrypt-cost=4", "--request-timeout-s=60"])
    with Client(cluster.endpoints, user="root", password="r", timeout=30) as root:
        root.auth.add_user("root", "r")
        root.auth.grant_role("root", "root")
        root.auth.add_role("app")
        for prefix in ("app/", "old/"):
            root.auth.grant_permission("app", "readwrite", prefix, prefix=True)
        root.auth.add_user("web", "w")
        root.auth.grant_role("web", "app")
        root.auth.enable()
        async with AsyncClient(cluster.endpoints, user="web", password="w", timeout=30) as client:
            runs, started = [], asyncio.Event()

            @once(client, key="id", name="old/mail", ttl=3)
            async def mail(id):
                if id == "long":
                    started.set()
                    await asyncio.Event().wait()

            @once(client, key="id", name="app/pay", ttl=3)
            async def pay(id):
                runs.append(id)
                # The call lasts longer than its lease would without renewals.
                await asyncio.sleep(3.5)

            await mail("short")
            # The user loses a prefix in which a call is running. The lease that it shares with `pay` must stay alive.
            async with running(mail("long")):
                await started.wait()
                root.auth.revoke_permission("app", "old/", prefix=True)
                await pay(1), await pay(1)
            assert runs == [1]
            with pytest.raises(PermissionDenied, match=r"old/mail/\.once/owners/new"):
                await mail("new")

            # With its cached login, the client reads from the last node. A wrong password gets no such read.
            await client.put("app/price", "3")
            cluster.kill("followers")
            # The request timeout of a node is longer, so the call must not wait for it.
            assert (await client.get("app/price", max_staleness=600, timeout=20)).text == "3"
    async with AsyncClient(cluster.endpoints, user="web", password="wrong", timeout=1.5) as client:
        with pytest.raises(Unavailable):
            await client.get("app/price", max_staleness=600)
