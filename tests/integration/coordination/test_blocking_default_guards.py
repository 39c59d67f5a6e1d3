"""The blocks of the blocking client guard their writes, on real nodes of raftkv and of etcd.

`client` and `other` are two blocking clients. `other.delete("x/", prefix=True)` takes the lock "x" away, which its
holder does not notice for 2 s, so only the cluster can reject its writes.
"""

import asyncio
import contextlib
import contextvars
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import AsyncClient, Client, InvalidRequest, Key, LockLost, Put
from raftkv.recipes.blocking import Counter, EventLog, LeaderTask, Queue, Saga, ScheduledTask, ShardedTask, Step

pytestmark = [pytest.mark.integration, pytest.mark.slow]

WRITES = {
    "put": lambda client, **guards: client.put("data", "new", **guards),
    "put_json": lambda client, **guards: client.put_json("data", 1, ttl=60, **guards),
    "delete": lambda client, **guards: client.delete("data", **guards),
    "txn": lambda client, **guards: client.txn(**guards).when(Key("data").version > 0).then(Put("data")).commit(),
    "update": lambda client, **guards: client.with_options(timeout=20).update("data", lambda _: "new", **guards),
    "Counter.add": lambda client, **guards: Counter(client, "data").add(**guards),
    "Counter.set": lambda client, **guards: Counter(client, "data").set(7, **guards),
    "EventLog.append": lambda client, **guards: EventLog(client, "data").append("event", **guards),
}
TASKS = {
    "leader": lambda client, work: LeaderTask(client, "x", work),
    "scheduled": lambda client, work: ScheduledTask(client, "x", work, every=0.2),
    "sharded": lambda client, work: ShardedTask(client, "x", 1, work),
}


@pytest.fixture(params=["raftkv_cluster", pytest.param("etcd", marks=[pytest.mark.system, pytest.mark.full])])
def endpoints(request):
    return request.getfixturevalue(request.param).endpoints


@pytest.fixture
def client(blocking_client):
    blocking_client.put("data", "old")
    return blocking_client


@pytest.fixture
def other(endpoints, raftkv_namespace):
    with Client(endpoints, timeout=30, namespace=raftkv_namespace) as other:
        yield other


def data(client):
    return [item.text for item in client.range("data", prefix=True)]


def give_away(client, lock):
    """Make the lock lost at once, by revoking its lease through the holder's own client."""
    client.revoke_lease(client.with_options(namespace="").get(lock.key).lease)


@pytest.mark.parametrize("write", WRITES)
def test_a_write_in_a_block_fails_after_a_loss_unless_it_waives_its_guards(client, other, write):
    with contextlib.suppress(LockLost), client.lock("x"):
        other.delete("x/", prefix=True)
        with pytest.raises(LockLost):
            WRITES[write](client)
        assert data(other) == ["old"]

        WRITES[write](client, guards=[])

    assert data(other) != ["old"]


def test_a_decorated_function_is_guarded(client, other):
    @client.lock("x")
    def deposit():
        other.delete("x/", prefix=True)
        client.put("data", "new")

    with pytest.raises(LockLost):
        deposit()

    assert data(other) == ["old"]


def test_a_claim_guards_its_block_until_its_item_is_done(client, other):
    queue = Queue(client, "x")
    queue.put("first")
    queue.put("second")

    with queue.take() as job:
        job.done()
        client.put("data", "after done")
    with contextlib.suppress(LockLost), queue.take() as job:
        other.delete(job.key)
        client.put("data", "after the loss")

    assert data(other) == ["after done"]


def test_a_lost_block_guards_a_copy_of_its_context_but_not_the_code_after_it(client):
    with client.lock("x") as lock, ThreadPoolExecutor(1) as pool:
        inside = contextvars.copy_context()
        give_away(client, lock)
        # A thread does not get the caller's context by itself.
        pool.submit(contextvars.Context().run, client.put, "data", "in a thread").result()

    client.put("data", "after the block")
    with pytest.raises(LockLost):
        inside.run(client.put, "data", "late")


def test_a_block_can_release_its_lost_lock_and_acquire_it_again(client, other):
    with contextlib.suppress(LockLost), client.lock("x") as lock:
        give_away(client, lock)
        lock.release()
        client.put("data", "released")
        lock.acquire()
        client.put("data", "held again")
        other.delete("x/", prefix=True)
        client.put("data", "lost again")

    assert data(other) == ["held again"]


def test_a_lost_block_that_ends_in_another_thread_does_not_stay_with_a_pooled_thread(client):
    lock = client.lock("x")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.__enter__).result()
        give_away(client, lock)
        lock.__exit__(None, None, None)

        pool.submit(client.put, "data", "the next request").result()


def test_a_lost_block_whose_lock_is_dropped_stops_counting(client):
    def enter_and_drop():
        lock = client.lock("x").__enter__()
        give_away(client, lock)
        del lock
        gc.collect()
        client.put("data", "new")

    contextvars.copy_context().run(enter_and_drop)


@pytest.mark.parametrize("depth", [1, 12])
def test_nested_blocks_all_count_and_leave_a_full_transaction_valid(client, other, depth):
    with contextlib.suppress(LockLost), contextlib.ExitStack() as stack:
        for name in ["x", *(f"inner{n}" for n in range(1, depth))]:
            stack.enter_context(client.lock(name))
        full = client.txn().when(Key("data").version > 0).then(*(Put(f"k{n}") for n in range(128)))
        assert full.commit()
        client.put("large", b"." * (1536 * 1024 - 200))

        other.delete("x/", prefix=True)
        client.put("data", "new")

    assert len(other.range("k", prefix=True)) == 128
    assert data(other) == ["old"]


def test_a_holder_neither_clears_nor_detaches_its_own_key(client):
    root = client.with_options(namespace="")
    with client.lock("x") as lock:
        key = lock.key
        with pytest.raises(InvalidRequest, match="Rename the lock or the data"):
            client.delete("x/", prefix=True)
        root.put(key, "step 2")
        lock.check()

    assert root.get(key) is None


@pytest.mark.parametrize("kind", TASKS)
def test_the_function_of_a_task_is_guarded_by_its_own_lock_alone(client, other, kind):
    errors = []
    has_ended = threading.Event()

    def work(*_):
        if not has_ended.is_set():
            try:
                client.put("data", "as the owner")
                other.delete("x/", prefix=True)
                client.put("data", "as a former owner")
            except LockLost as error:
                errors.append(error)
            has_ended.set()

    with contextlib.suppress(LockLost), client.lock("outer") as outer:
        give_away(client, outer)
        with TASKS[kind](client, work):
            assert has_ended.wait(30)

    assert len(errors) == 1
    assert data(other) == ["as the owner"]


def test_a_stopped_leader_task_can_still_write(client):
    def work(leadership):
        task.stop()
        assert leadership.lost.wait(30)
        client.put("data", "stopped")

    task = LeaderTask(client, "x", work)
    task.run()

    assert data(client) == ["stopped"]


def test_leader_task_run_campaigns_again_if_its_work_returns_after_a_loss(client, other):
    def work(_):
        if task.times_led == 1:
            other.delete("x/", prefix=True)
        with contextlib.suppress(LockLost):
            client.put("data", f"term {task.times_led}")

    task = LeaderTask(client, "x", work, pause_s=0.01)
    task.run()

    assert data(client) == ["term 2"]


@pytest.mark.parametrize(("waits_for_the_loss", "times_led"), [(False, 1), (True, 2)])
def test_work_that_removes_its_own_leadership_is_repeated_unless_that_was_its_last_step(
    client, waits_for_the_loss, times_led
):
    def work(leadership):
        if task.times_led == 1:
            give_away(client, leadership)
            assert not waits_for_the_loss or leadership.lost.wait(30)

    task = LeaderTask(client, "x", work, pause_s=0.01)
    task.run()

    assert task.times_led == times_led


def test_the_tasks_of_a_block_make_their_last_writes_after_all_tasks_were_cancelled(client, endpoints):
    """A signal handler cancels all tasks. `main` does not await its workers, so only its release waits for them."""

    async def work(async_client, key):
        try:
            await asyncio.sleep(60)
        finally:
            await async_client.put(key, "stopped")

    async def main():
        async_client = AsyncClient(endpoints, namespace=client.namespace)
        async with async_client.lock("x"):
            workers = [asyncio.create_task(work(async_client, f"state/{n}")) for n in range(3)]
            await asyncio.sleep(0)
            # The order makes the workers begin their writes before the block ends.
            for task in (*workers, *(asyncio.all_tasks() - set(workers))):
                task.cancel()
            await asyncio.sleep(60)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())

    assert len(client.range("state/", prefix=True)) == 3
    assert client.lock("x").holder() is None


def test_a_step_of_a_saga_begins_with_no_blocks(client):
    def reserve(_):
        client.put("data", "reserved")

    with contextlib.suppress(LockLost), client.lock("x") as lock:
        give_away(client, lock)
        Saga(client, "orders", [Step(reserve)]).run("order-1")
        client.put("data", "after the saga")

    assert data(client) == ["reserved"]
