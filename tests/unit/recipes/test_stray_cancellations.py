"""The recipes keep working if the user's code only seems to be cancelled, or if the program cancels their tasks.

`virtual.start()` starts one real node in virtual time, and `virtual.client()` returns a client of it.
"""

import asyncio
import contextlib

import pytest

from raftkv.recipes import Cache, RateLimit, Saga, Step, TimeIsUp


async def await_something_cancelled():
    """Raise CancelledError in a task that nobody has cancelled, as a database driver does when its pool is reset."""
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


async def handle_a_cancellation():
    """Cancel the current task and catch that, after which the task looks cancelled."""
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("looks_cancelled", [False, True])
async def test_write_behind_retries_a_write_that_awaited_something_cancelled(virtual, caplog, looks_cancelled):
    await virtual.start()
    database = {}
    attempts = []

    async def load(key):
        return database.get(key)

    async def store(key, value):
        attempts.append(key)
        if len(attempts) == 1:
            if looks_cancelled:
                await handle_a_cancellation()
            await await_something_cancelled()
        database[key] = value

    async with virtual.client() as client, Cache(client, "users", load, store=store, write_behind=0.1) as cache:
        await cache.put("ada", "admin")
        await asyncio.sleep(10)
        assert database == {"ada": "admin"}
    assert "buffered writes are still pending" in caplog.text


async def test_cache_reports_the_timeout_of_a_loader_that_has_handled_a_cancellation(virtual):
    await virtual.start()

    async def load(key):
        await handle_a_cancellation()
        await asyncio.sleep(3600)

    async with virtual.client() as client, Cache(client, "users", load, load_timeout=2) as cache:
        with pytest.raises(TimeIsUp):
            await cache.get("ada")


async def test_saga_run_retries_a_step_that_awaited_something_cancelled_in_a_task_that_looks_cancelled(virtual):
    await virtual.start()
    attempts = []

    async def charge(step):
        attempts.append(step)
        if len(attempts) == 1:
            await await_something_cancelled()

    async with virtual.client() as client:
        await handle_a_cancellation()
        state = await Saga(client, "orders", [Step(charge)]).run("order-17")
    assert state.status == "completed"
    assert len(attempts) == 2


@pytest.mark.parametrize("turns", [1, 2, 3])
async def test_rate_limit_decides_a_waiting_call_although_its_own_task_was_cancelled(virtual, turns):
    """The limit's task is cancelled before its first step, or while it waits for the cluster."""
    await virtual.start()
    async with virtual.client() as client:
        limit = RateLimit(client, "api", rate=100)
        waiting = asyncio.create_task(limit.allow())
        for _ in range(turns):
            await asyncio.sleep(0)
        [task] = [each for each in asyncio.all_tasks() if each.get_name() == "raftkv rate limit 'api'"]
        task.cancel()
        async with asyncio.timeout(60):
            assert await waiting
            assert await limit.allow()
