"""A client keeps working after its program has cancelled all tasks, which is called a *shutdown* here.

`asyncio.run` does that at its end, and so also cancels the client's background tasks. The client restarts its tasks
only while a call, a renewal or an open block needs them, because the program may be waiting for all tasks to end. For
an open block, the tasks take a short break every 3 s. After `SHUTDOWN_MAX_S`, the client works as usual again.

A task that catches its cancellation *survives* the shutdown, and the client stays open for it.
A task *looks cancelled* if it has swallowed a cancellation, so that `Task.cancelling()` is not 0.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` has the
node's keys, and `store.member.loop.stall(s)` freezes the node for s seconds. `virtual.run` runs a coroutine as a main
task, and leaves the other tasks alive afterwards.
"""

import asyncio
import contextlib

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
        # This call would hang if the client's tasks waited for the end of this block.
        await cancel_all()
        await asyncio.sleep(10)
        await client.put("result", "", guards=[lock])
    assert leased_keys(store) == []
    assert other_tasks() == set()


@pytest.mark.parametrize("kind", LOCKS)
async def test_a_deleted_key_is_still_reported(make, kind):
    async def hold():
        async with LOCKS[kind](make()) as lock:
            # After this time, the client watches the lock's key.
            await asyncio.sleep(2)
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
        assert registration.lost.is_set() is True
        assert registration.registered.is_set() is False


async def test_a_lock_outside_a_block_is_renewed_without_keeping_tasks(make):
    lock = await make().lock("held", 3).acquire()
    await cancel_all()
    # The lock of 3 s must have been renewed by now, and this moment lies between two renewals.
    await asyncio.sleep(5.6)
    assert lock.held is True
    assert other_tasks() == set()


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
        assert pending == set()
        assert lock.held is True


async def test_a_wait_for_a_lock_outlasts_the_breaks_of_the_tasks(make):
    """The holder releases the lock after 8 s, so the wait spans several TTLs and several breaks."""
    holder = await make().lock("held", 3).acquire()
    client = make()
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
    # The client's background tasks stay alive between calls again.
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
    """The node is frozen while two locks must be released and a cleanup writes without a timeout.

    The client gives up after `CLOSE_WAIT_S` of virtual time, and names both locks in one error.
    """
    client = make()
    clock = asyncio.get_running_loop().time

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
    """The program cancels all tasks again after `turns` iterations of the event loop. All is still released."""

    async def hold():
        async with make() as client, client.lock("held", 600), Registry(client).register("shop", "here", ttl=600):
            await asyncio.Event().wait()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)
    for task in other_tasks():
        task.cancel()
    # The later cases first wait until the client restarts its tasks.
    await asyncio.sleep(0.02 if turns > 10 else 0)
    for _ in range(turns):
        await asyncio.sleep(0)
    await cancel_all()
    await asyncio.sleep(1)
    assert holder.cancelled() is True
    assert leased_keys(store) == []
    assert other_tasks() == set()


async def survive(client):
    """Ignore one cancellation, and at once wait in a new task."""

    async def keep_writing():
        while True:
            await client.put("progress", "")
            await asyncio.sleep(0.5)

    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.Event().wait()
    await asyncio.create_task(keep_writing())


def cancel_in_order(first):
    """Cancel `first`, and then all other tasks except the current one."""
    for task in (first, *(other_tasks() - {first})):
        task.cancel()


@pytest.mark.parametrize("main_ends_after_s", [0, 15, 50])
def test_a_shutdown_spares_the_client_of_a_surviving_task(make, virtual, caplog, main_ends_after_s):
    """The survivor keeps writing after the main task has ended, so a closed client would end it."""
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
    assert not survivor.done()
    assert errors == []
    survivor.cancel()


@pytest.mark.parametrize("was_cancelled_earlier", [False, True])
async def test_a_shutdown_spares_the_client_of_a_cancelling_task_that_carries_on(make, caplog, was_cancelled_earlier):
    """The task that has cancelled the others still runs, so the client stays open although there is a survivor."""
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
    assert not survivor.done()
    survivor.cancel()
    assert "ERROR" not in caplog.text


def test_a_shutdown_without_survivors_spares_the_client_for_later_tasks(make, virtual):
    client = make()
    virtual.run(client.connect())
    virtual.run(cancel_all())
    virtual.run(asyncio.sleep(25))
    assert virtual.run(client.put("key", ""))


async def test_a_shutdown_spares_the_client_of_a_task_that_was_only_cancelled_earlier(make):
    """The task has used the client since its own cancellation, so the later shutdown does not make it a survivor."""
    client = make()
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)
    await client.put("key", "")
    # Callbacks do the cancelling, so that this task is not spared for having cancelled the others.
    for task in other_tasks():
        asyncio.get_running_loop().call_soon(task.cancel)
    await asyncio.sleep(25)
    assert await client.put("key", "")


def test_a_shutdown_spares_a_survivor_that_was_started_after_an_earlier_shutdown(make, virtual):
    """The main task cancels all tasks and starts a new one. That one survives the cancellation at the program's end."""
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
    assert not survivor.done()
    survivor.cancel()


@pytest.mark.parametrize("is_new", [False, True])
def test_a_shutdown_spares_the_client_of_a_task_that_later_looks_cancelled(make, virtual, is_new):
    """A worker that the shutdown did not cancel later swallows a cancellation of its own. It is no survivor.

    With `is_new`, the worker starts just after the shutdown, and otherwise just before it.
    """
    client = make()

    async def carry_on():
        await asyncio.sleep(1)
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
    # The worker keeps writing, so a closed client would have ended it.
    assert not worker.done()
    worker.cancel()


async def test_a_shutdown_spares_a_cancelling_task_that_looks_cancelled_as_the_last_survivor_ends(make):
    """The task that has cancelled the others swallows a cancellation just as they end. Its client stays open."""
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
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)
    await asyncio.sleep(25)
    assert worker.cancelled()
    assert await client.put("key", "")
