"""Timeouts work in a task that has caught a cancellation, as a task has while it cleans up.

The fixture `virtual` runs real nodes in this process, in virtual time.
"""

import asyncio
import contextlib

from raftkv import LockTimeout


async def outcome_after(cancellations, work):
    """Run `work` in a task that has caught this many cancellations. Return the type of its result or error."""

    async def run():
        for _ in range(cancellations):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
        return await work()

    task = asyncio.create_task(run())
    [outcome] = await asyncio.gather(task, return_exceptions=True)
    return type(outcome)


async def test_the_sdk_raises_its_own_error_during_a_cleanup(virtual):
    """The lock is held, so a second attempt times out. It raises `LockTimeout` even in a task that was cancelled."""
    await virtual.start(1)
    async with virtual.client() as client, client.lock("a"):
        assert await outcome_after(1, lambda: client.lock("a").acquire(timeout=1)) is LockTimeout
