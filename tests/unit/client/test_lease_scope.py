"""A lock is acquired in its caller's own task, which must not notice that, and leaves no garbage behind.

If the lease is lost during `acquire`, `LeaseScope` interrupts the wait as `asyncio.timeout` would: it cancels the task,
withdraws that cancellation, and raises LockLost. `lock.abandon()` causes such a loss, and releases the lock in the
background. `Task.cancelling()` counts the cancellations that were not withdrawn.

The nodes are real, and the time is virtual.
"""

import asyncio
import contextlib
import gc
import weakref

import pytest

from raftkv import LockLost
from raftkv.client.coordination.lease_scope import LeaseScope


async def survive_a_cancellation():
    """Cancel the current task and carry on, as cleanup code does. The task's count of cancellations stays at 1."""
    asyncio.current_task().cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1)


async def obstruct(stage, virtual, client):
    """Make the next `acquire` of "x" hang: while joining the queue of a dead node, or waiting behind a holder."""
    await client.lock("x", ttl=600).acquire()
    if stage == "joining":
        await virtual.members[0].crash()


async def test_a_block_leaves_nothing_to_the_garbage_collector(virtual):
    """A released lock is in no reference cycle, so it is freed although the garbage collector is off."""
    await virtual.start()
    async with virtual.client() as client:
        gc.disable()
        try:
            async with client.lock("x") as lock:
                references = [weakref.ref(lock), weakref.ref(lock.lost)]
            del lock
            await asyncio.sleep(5)
            assert [each() for each in references] == [None, None]
        finally:
            gc.enable()


@pytest.mark.parametrize("stage", ["joining", "waiting"])
@pytest.mark.parametrize("timeout", [None, 60])
@pytest.mark.parametrize("earlier_cancellations", [0, 1])
async def test_a_lost_lease_raises_lock_lost_and_leaves_no_cancellation(virtual, stage, timeout, earlier_cancellations):
    await virtual.start()
    async with virtual.client() as client:
        await obstruct(stage, virtual, client)

        async def acquire():
            if earlier_cancellations:
                await survive_a_cancellation()
            lock = client.lock("x", timeout=timeout)
            asyncio.get_running_loop().call_later(1, lock.abandon)
            with pytest.raises(LockLost):
                await lock.acquire()
            await asyncio.sleep(1)
            return asyncio.current_task().cancelling()

        assert await asyncio.create_task(acquire()) == earlier_cancellations


@pytest.mark.parametrize("stage", ["joining", "waiting"])
@pytest.mark.parametrize("order", [1, -1], ids=["lost first", "cancelled first"])
async def test_a_cancellation_takes_precedence_over_the_loss(virtual, stage, order):
    """If the loss and a cancellation come in the same iteration, in either order, the task ends as cancelled."""
    await virtual.start()
    async with virtual.client() as client:
        await obstruct(stage, virtual, client)
        lock = client.lock("x")
        task = asyncio.create_task(lock.acquire())
        await asyncio.sleep(1)
        for end in (lock.abandon, task.cancel)[::order]:
            end()
        await asyncio.wait([task])
        assert task.cancelled()
        assert task.cancelling() == 1


async def test_a_task_that_was_cancelled_earlier_keeps_waiting_when_its_node_freezes(virtual):
    """Each node freezes in turn, so the client cancels and resends the call. The task must go on waiting."""
    await virtual.start(3)
    async with virtual.client() as client:
        holder = await client.lock("x", ttl=600).acquire()

        async def clean_up():
            await survive_a_cancellation()
            async with client.lock("x", ttl=600) as lock:
                return lock.fence

        task = asyncio.create_task(clean_up())
        fence = holder.fence
        for member in virtual.members:
            await asyncio.sleep(1)
            member.loop.stall(20)
            await asyncio.sleep(25)
        assert not task.done()
        await holder.release()
        assert await task > fence


async def test_a_lock_is_free_right_after_its_release_in_the_background(virtual):
    """The next `acquire` succeeds without waiting, although `abandon` has only queued the release."""
    await virtual.start()
    async with virtual.client() as client:
        (await client.lock("x").acquire()).abandon()
        async with client.lock("x", timeout=0) as lock:
            assert lock.held


@pytest.mark.parametrize("awaits", [False, True])
async def test_a_loss_that_the_task_finds_itself_interrupts_only_the_block(virtual, awaits):
    """A task that loses its lease inside the scope gets LockLost only if it awaits there, and no later cancellation."""
    await virtual.start()
    async with virtual.client() as client:
        acquisition = (await client.lock("x").acquire())._current_acquisition()
        with pytest.raises(LockLost) if awaits else contextlib.nullcontext(), LeaseScope(acquisition):
            acquisition.lease.abandon()
            if awaits:
                await asyncio.sleep(1)
        await asyncio.sleep(1)
        assert not asyncio.current_task().cancelling()
        # A scope cannot be entered with a lost lease.
        with pytest.raises(LockLost), LeaseScope(acquisition):
            pytest.fail("the lease is lost already")


async def test_a_cancellation_just_after_the_loss_keeps_its_message(virtual):
    """A task that is cancelled a few iterations after the loss gets that cancellation's message, or else LockLost.

    anyio recognizes its own cancellation by the message.
    """
    await virtual.start()
    async with virtual.client() as client, client.lock("x", ttl=600):
        outcomes = set()
        for steps in range(1, 8):
            lock = client.lock("x", timeout=60)
            task = asyncio.create_task(lock.acquire())
            await asyncio.sleep(1)
            lock.abandon()
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel("why")
            with pytest.raises((asyncio.CancelledError, LockLost)) as raised:
                await task
            outcomes.add("lost" if raised.type is LockLost else str(raised.value))
        assert outcomes == {"lost", "why"}
