"""A lock object that tasks share never has two holders, even while a block that has lost the lock is still open.

Each test runs with a lock, a leadership and a permit. `make()` returns a new client of one real node, which starts
empty and runs in virtual time. `store.leases` has the leases on the node. `lease.let_run_out()` tells the holder that a
lease is lost, and `store.end_lease` ends the lease on the node.
"""

import asyncio
import contextlib

import pytest

from raftkv import ConfigError, LockLost
from raftkv.recipes import Semaphore

pytestmark = pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda client: client.lock("report"), id="lock"),
        pytest.param(lambda client: client.election("report").campaign("me"), id="leadership"),
        pytest.param(lambda client: Semaphore(client, "report", 1).permit(), id="permit"),
    ],
)


async def lose_and_carry_on(store):
    """Let the only lease expire, and ignore the cancellation with which its lock's block is interrupted."""
    [lease] = store.leases.values()
    lease.let_run_out()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)
    await store.end_lease(lease.id)


async def test_another_task_cannot_acquire_the_object_until_its_lost_block_has_ended(make, store, create):
    lock = create(make())
    may_leave = asyncio.Event()

    async def hold():
        async with lock:
            await lose_and_carry_on(store)
            await may_leave.wait()

    holder = asyncio.create_task(hold())
    await asyncio.sleep(1)

    with pytest.raises(ConfigError, match="'report' is already held or being acquired by this object"):
        await lock.acquire()

    may_leave.set()
    with pytest.raises(LockLost):
        await holder
    await lock.acquire()
    assert lock.held


@pytest.mark.parametrize("run", [lambda call: call, asyncio.create_task], ids=["directly", "in a new task"])
async def test_a_lost_block_can_acquire_its_own_object_again(make, store, create, run):
    lock = create(make())

    async with lock:
        first_token = lock.fence
        await lose_and_carry_on(store)

        await run(lock.acquire())

        assert lock.fence > first_token
    assert store.leases == {}


async def test_a_block_that_an_ended_task_has_entered_excludes_nobody(make, store, create):
    """`asyncio.gather(stack.enter_async_context(lock))` enters the block in such a task."""
    lock = create(make())
    async with contextlib.AsyncExitStack() as stack:
        await asyncio.create_task(stack.enter_async_context(lock))
        await lose_and_carry_on(store)

        await lock.acquire()

        assert lock.held
