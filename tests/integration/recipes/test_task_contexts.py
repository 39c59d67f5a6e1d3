"""Each call of a task's function gets a fresh copy of the user's context variables, and none of raftkv's.

Each test starts a task on real nodes, with `TENANT` set to "shop" and inside a `deadline` block, which sets raftkv's
variable `current_scope`. Every call must see "shop", and no deadline.
"""

import asyncio
import contextvars
import threading

import pytest

from raftkv import LockLost, recipes
from raftkv.client.deadline_scope import current_scope
from raftkv.recipes import blocking

TENANT = contextvars.ContextVar("tenant", default="nobody")
TASKS = {
    "leader": lambda module, client, work: module.LeaderTask(client, "job", work),
    "scheduled": lambda module, client, work: module.ScheduledTask(client, "job", work, every=0.1),
    "sharded": lambda module, client, work: module.ShardedTask(client, "job", 1, work),
}
pytestmark = [
    pytest.mark.integration,
    pytest.mark.parametrize("kind", TASKS),
    pytest.mark.parametrize("is_background", [True, False]),
]


def note(seen, kind, finish):
    """Record the variables, change `TENANT`, and call `finish` from the second call on."""
    seen.append((TENANT.get(), current_scope.get()))
    TENANT.set("an earlier call")
    if len(seen) > 1:
        finish()
    elif kind == "leader":
        raise LockLost("so that it is called again")


async def test_asyncio(raftkv_async_client, kind, is_background):
    seen, finished = [], asyncio.Event()

    async def work(*_):
        note(seen, kind, finished.set)

    task = TASKS[kind](recipes, raftkv_async_client, work)
    TENANT.set("shop")
    with recipes.deadline(600):
        if is_background:
            async with task:
                await finished.wait()
        else:
            running = asyncio.create_task(task.run())
            await finished.wait()
            running.cancel()
            await asyncio.wait([running])
    assert set(seen) == {("shop", None)}


def test_blocking(raftkv_client, kind, is_background):
    seen, finished = [], threading.Event()
    task = TASKS[kind](blocking, raftkv_client, lambda *_: note(seen, kind, lambda: (task.stop(), finished.set())))

    def main():
        TENANT.set("shop")
        with recipes.deadline(600):
            if is_background:
                with task:
                    assert finished.wait(60)
            else:
                task.run()

    contextvars.Context().run(main)
    assert set(seen) == {("shop", None)}
