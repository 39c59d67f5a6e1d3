"""A task guards the writes of its function, and no lock's block guards the writes that a recipe makes for itself.

`make()` returns a new client of one real node in virtual time. Deleting a lock's key through another client takes the
lock away, which its holder does not notice for 2 s.
"""

import ast
import asyncio
import contextlib
from pathlib import Path

import pytest

import raftkv
from raftkv import LockLost, Put
from raftkv.recipes import (
    Barrier,
    KeyCache,
    LeaderTask,
    Queue,
    RateLimit,
    Saga,
    ScheduledTask,
    Semaphore,
    ShardedTask,
    Step,
    once,
)

pytestmark = pytest.mark.usefixtures("virtual_time_of_day")

TASKS = {
    "leader": lambda client, work: LeaderTask(client, "job", work),
    "scheduled": lambda client, work: ScheduledTask(client, "job", work, every=1),
    "sharded": lambda client, work: ShardedTask(client, "job", 1, work),
}


@contextlib.asynccontextmanager
async def lost_block(client):
    """Be inside the block of a lock that its client knows to be lost. The block is not cancelled for 200 s."""
    async with client.lock("lost", ttl=600) as lock:
        await client.delete(lock.key)
        yield
        with pytest.raises(LockLost):
            await client.put("k", "v")
        with pytest.raises(LockLost):
            await lock.release()


@pytest.mark.parametrize("kind", TASKS)
async def test_the_function_of_a_task_is_guarded(make, store, kind):
    client = make()
    operator = make()
    outcome = asyncio.Future()

    async def work(*_):
        if not outcome.done():
            await client.put("data", "as the owner")
            await operator.delete("job/", prefix=True)
            outcome.set_result(*await asyncio.gather(client.put("data", "as a former owner"), return_exceptions=True))

    async with TASKS[kind](client, work):
        assert isinstance(await outcome, LockLost)

    assert store.items[b"data"].text == "as the owner"


@pytest.mark.parametrize("kind", TASKS)
async def test_a_stopping_task_can_still_write(make, store, kind):
    client = make()
    has_begun = asyncio.Event()

    async def work(*_):
        try:
            has_begun.set()
            await asyncio.sleep(1000)
        finally:
            await client.put("state", "stopped")

    async with TASKS[kind](client, work):
        await has_begun.wait()

    assert store.items[b"state"].text == "stopped"


@pytest.mark.parametrize("kind", TASKS)
async def test_a_task_that_is_started_in_a_block_begins_with_no_blocks(make, kind):
    client = make()
    written = asyncio.Event()

    async def work(*_):
        await client.put("data", "new")
        written.set()

    async with lost_block(client), TASKS[kind](client, work):
        await written.wait()


async def test_a_run_that_exceeds_its_time_limit_cannot_write_after_its_process_has_resigned(make, store):
    client = make()
    outcome = asyncio.Future()

    async def hang(_):
        if not outcome.done():
            for _ in range(30):
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(1)
            outcome.set_result(*await asyncio.gather(client.put("data", "late"), return_exceptions=True))

    async with ScheduledTask(client, "job", hang, every=1, max_runtime=1):
        assert isinstance(await outcome, LockLost)


async def test_a_step_of_a_saga_begins_with_no_blocks(make, store):
    client = make()

    async def reserve(step):
        await client.put("direct", "yes")
        step.write(Put("buffered", "yes"))

    async with lost_block(client):
        state = await Saga(client, "orders", [Step(reserve)]).run("order-1")

    assert state.status == "completed"
    assert {b"direct", b"buffered"} <= store.items.keys()


async def test_the_recipes_work_inside_a_lost_block(make):
    client = make()
    queue = Queue(client, "mails")

    @once(client, key="id", name="charge")
    async def charge(id):
        return "charged"

    async with lost_block(client):
        await queue.put("ada")
        await queue.put("bob")
        assert (await queue.get()).text == "ada"
        async with queue.take() as job:
            await job.done(Put("sent", "bob"))
        async with Semaphore(client, "database", 2).permit(), client.lock("another"):
            pass
        await Barrier(client, "start").close()
        async with KeyCache(client, "config/") as cache:
            await cache.put("config/color", "green")
        assert await RateLimit(client, "api", rate=10).allow()
        assert await charge("order-1") == "charged"


def test_each_write_of_a_recipe_or_an_adapter_names_its_guards():
    """A write that omitted `guards` would fail inside a block that has lost its lock."""
    package = Path(raftkv.__file__).parent
    calls = [
        (f"{path.name}:{node.lineno}", {keyword.arg for keyword in node.keywords})
        for folder in ("recipes", "integrations")
        for path in (package / folder).rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr in ("put", "put_json", "delete", "txn", "commit", "update")
        and ast.unparse(node.func.value).partition(".with_options")[0].endswith(("client", "sdk"))
    ]

    assert len(calls) > 40
    assert [place for place, keywords in calls if "guards" not in keywords] == []
