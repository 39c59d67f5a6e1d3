"""A client whose program has cancelled all tasks, on a real node in virtual time."""

import asyncio
import contextlib
import sys

import pytest

from raftkv import Closed, LockLost
from raftkv.client.connections.shutdown_timing import CLOSE_WAIT_S, SHUTDOWN_MAX_S
from raftkv.recipes import LeaderTask, Registry, Semaphore

LOCKS = {
    "lock": lambda client: client.lock("held", 3),
    "permit": lambda client: Semaphore(client, "held", 1, ttl=3).permit(),
}


def other_tasks():
    return asyncio.all_tasks() - {asyncio.current_task()}


async def cancel_all():
    for task in (tasks := other_tasks()):
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def leased_keys(store):
    return [key for key, item in store.items.items() if item.lease]


@pytest.mark.parametrize("kind", LOCKS)
async def test_a_block_keeps_its_lock_and_leaves_no_task(make, store, kind):
    client = make()
    async with LOCKS[kind](client) as lock:
        await cancel_all()  # the client's tasks must not wait for this block
        await asyncio.sleep(10)
        await client.put("result", "", guards=[lock])
    assert (leased_keys(store), other_tasks()) == ([], set())


@pytest.mark.parametrize("kind", LOCKS)
async def test_a_deleted_key_is_still_reported(make, kind):
    async def hold():
        async with LOCKS[kind](make()) as lock:
            await asyncio.sleep(2)  # the key is watched by now
            await cancel_all()
            await make().delete(lock.key)
            await asyncio.sleep(1)

    with pytest.raises(LockLost, match="its key was deleted"):
        await hold()


async def test_a_lost_registration_is_still_reported(make, store):
    async with Registry(make()).register("shop", "here", ttl=3) as registration:
        await cancel_all()
        await make().delete(*leased_keys(store))
        await asyncio.sleep(2)
        assert (registration.lost.is_set(), registration.registered.is_set()) == (True, False)


async def test_a_lock_outside_a_block_is_renewed_without_keeping_tasks(make):
    lock = await make().lock("held", 3).acquire()
    await cancel_all()
    await asyncio.sleep(5.6)
    assert (lock.held, other_tasks()) == (True, set())


@pytest.mark.parametrize("pause_s", [0, 0.1])
async def test_a_program_can_cancel_tasks_until_none_is_left(make, pause_s):
    async with asyncio.timeout(5), make().lock("held") as lock:
        while other_tasks():
            await cancel_all()
            await asyncio.sleep(pause_s)
        assert lock.held


async def test_a_program_can_wait_for_all_tasks_before_it_closes_the_client(make):
    async with make() as client:
        async with client.lock("held"):
            await cancel_all()
        _, pending = await asyncio.wait(other_tasks(), timeout=1)
        assert not pending


async def test_a_program_can_wait_for_all_tasks_inside_a_block(make):
    async with make().lock("held", 3) as lock:
        await cancel_all()
        await asyncio.sleep(0.1)
        _, pending = await asyncio.wait(other_tasks(), timeout=5)
        assert (pending, lock.held) == (set(), True)


async def test_a_wait_for_a_lock_outlasts_the_breaks_of_the_tasks(make):
    holder, client = await make().lock("held", 3).acquire(), make()
    await client.connect()
    await cancel_all()
    asyncio.get_running_loop().call_later(8, holder.abandon)
    async with client.lock("held", 3, timeout=10):
        assert not holder.held


async def test_an_unanswered_release_is_reported(make, store, caplog):
    async with make().lock("held"):
        await cancel_all()
        store.member.loop.stall(10)
    assert "so others may have to wait" in caplog.text


async def test_each_kind_of_call_works_and_leaves_no_task(make):
    client = make()

    async def watch():
        async with client.watch("key", start_revision=1) as events:
            return await anext(events)

    await client.put("key", "")
    await cancel_all()
    for call in (watch, client.cluster.status, lambda: client.range("k", prefix=True), lambda: client.put("key", "")):
        assert await call()
        assert not other_tasks()


async def test_a_program_that_goes_on_gets_an_ordinary_client(make):
    client = make()
    await client.connect()
    await cancel_all()
    await asyncio.sleep(SHUTDOWN_MAX_S + 1)
    await client.put("key", "")
    assert other_tasks()


async def test_a_closed_client_stays_closed(make):
    async with make() as client:
        await client.put("key", "")
    await cancel_all()
    with pytest.raises(Closed):
        await client.get("key")
    assert not other_tasks()


@pytest.mark.parametrize("is_closed", [True, False])
async def test_a_silent_cluster_delays_the_end_no_longer_than_a_close(make, virtual, caplog, is_closed):
    client, clock = make(), asyncio.get_running_loop().time

    async def work(leadership):
        try:
            await asyncio.Event().wait()
        finally:
            with contextlib.suppress(Closed):
                await client.put("result", "", timeout=None)

    async def hold():
        async with client if is_closed else contextlib.nullcontext(), client.lock("a"), LeaderTask(client, "b", work):
            await asyncio.Event().wait()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)
    for member in virtual.members:
        member.loop.stall(10)
    began_at = clock()
    await cancel_all()
    assert clock() - began_at == pytest.approx(CLOSE_WAIT_S, abs=0.1)  # in virtual time
    assert holder.cancelled()
    assert not other_tasks()
    [error] = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    assert error.startswith("raftkv client: the release of a/")
    assert ", b/" in error


@pytest.mark.parametrize("turns", range(0, 60, 3))
async def test_a_second_cancellation_at_any_moment_leaves_nothing(make, store, turns):
    async def hold():
        async with make() as client, client.lock("held", 600), Registry(client).register("shop", "here", ttl=600):
            await asyncio.Event().wait()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)
    for task in other_tasks():
        task.cancel()
    await asyncio.sleep(0.02 if turns > 10 else 0)  # until the restart
    for _ in range(turns):
        await asyncio.sleep(0)
    await cancel_all()
    await asyncio.sleep(1)
    assert (holder.cancelled(), leased_keys(store), other_tasks()) == (True, [], set())


async def survive(client):
    """Ignore one cancellation, and at once wait in a new task, as a loop around `wait_for` does on Python 3.11."""

    async def keep_writing():
        while True:
            await client.put("progress", "")
            await asyncio.sleep(0.5)

    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    await asyncio.create_task(keep_writing())


def cancel_in_order(first):
    for task in (first, *(other_tasks() - {first})):
        task.cancel()


@pytest.mark.parametrize("main_ends_after_s", [0, 15, 50])
def test_a_shutdown_closes_the_client_of_a_surviving_task_on_python_311(
    make, store, virtual, caplog, main_ends_after_s
):
    client = make()

    async def main():
        await client.lock("held", 600).acquire()
        survivor = asyncio.create_task(survive(client))
        await asyncio.sleep(1)
        cancel_in_order(survivor)
        await asyncio.sleep(main_ends_after_s)
        return survivor

    survivor = virtual.run(main())
    virtual.run(asyncio.sleep(19))
    assert not survivor.done()
    virtual.run(asyncio.sleep(3))
    errors = [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]
    if sys.version_info >= (3, 12):
        assert (survivor.cancel(), errors) == (True, [])
    else:
        with pytest.raises(Closed, match="still running 20 s later"):
            survivor.result()
        [error] = errors
        assert "wait_for" in error
        assert not leased_keys(store)


@pytest.mark.parametrize("was_cancelled_earlier", [False, True])
async def test_a_shutdown_spares_the_client_of_a_cancelling_task_that_carries_on(make, caplog, was_cancelled_earlier):
    client = make()
    await client.connect()
    survivor = asyncio.create_task(survive(client))
    if was_cancelled_earlier:
        asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)
    cancel_in_order(survivor)
    await asyncio.sleep(25)
    await client.put("key", "")
    assert survivor.cancel()
    assert "ERROR" not in caplog.text


def test_a_shutdown_without_survivors_spares_the_client_for_later_tasks(make, virtual):
    client = make()
    virtual.run(client.connect())
    virtual.run(cancel_all())
    virtual.run(asyncio.sleep(25))
    assert virtual.run(client.put("key", ""))


async def test_a_shutdown_spares_the_client_of_a_task_that_was_only_cancelled_earlier(make):
    client = make()
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)
    await client.put("key", "")
    for task in other_tasks():
        asyncio.get_running_loop().call_soon(task.cancel)
    await asyncio.sleep(25)
    assert await client.put("key", "")


def test_a_shutdown_finds_a_survivor_that_was_started_after_an_earlier_shutdown(make, virtual):
    client = make()

    async def main():
        await client.connect()
        await cancel_all()
        survivor = asyncio.create_task(survive(client))
        await asyncio.sleep(3)
        return survivor

    survivor = virtual.run(main())
    survivor.cancel()
    virtual.run(asyncio.sleep(22))
    assert survivor.cancel() if sys.version_info >= (3, 12) else isinstance(survivor.exception(), Closed)


@pytest.mark.parametrize("is_new", [False, True])
def test_a_shutdown_spares_the_client_of_a_task_that_later_looks_cancelled(make, virtual, is_new):
    client = make()

    async def carry_on():
        await asyncio.sleep(1)
        # A failed TaskGroup has the same effect.
        asyncio.current_task().cancel()
        await survive(client)

    async def reload():
        await client.connect()
        cancelled = other_tasks()
        worker = None if is_new else asyncio.create_task(carry_on())
        for task in cancelled:
            task.cancel()
        worker = worker or asyncio.create_task(carry_on())
        await asyncio.sleep(2)
        return worker

    worker = virtual.run(reload())
    virtual.run(asyncio.sleep(25))
    assert worker.cancel()


async def test_a_shutdown_spares_a_cancelling_task_that_looks_cancelled_as_the_last_survivor_ends(make):
    client = make()

    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(1)

    await client.connect()
    worker = asyncio.create_task(work())
    await asyncio.sleep(1)
    await cancel_all()
    # A failed TaskGroup has the same effect.
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)
    await asyncio.sleep(25)
    assert worker.cancelled()
    assert await client.put("key", "")
