"""Timeouts work in a task that has caught a cancellation, as a task has while it cleans up.

Before Python 3.11.3, asyncio's own timeout raises `CancelledError` there instead of `TimeoutError`, so raftkv uses
`time_limits`. The fixture `virtual` runs real nodes in this process, in virtual time.
"""

import asyncio
import contextlib
import re

import pytest

from raftkv import LockTimeout
from raftkv.common import time_limits
from tests.support import ROOT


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


@pytest.mark.parametrize("cancellations", [0, 1, 2])
@pytest.mark.parametrize("limit", [time_limits.timeout, time_limits.timeout_at], ids=["timeout", "timeout_at"])
@pytest.mark.parametrize(
    ("seconds", "is_cancelled_inside", "expected"),
    [(0, False, TimeoutError), (0, True, asyncio.CancelledError), (None, True, asyncio.CancelledError)],
)
async def test_only_a_new_cancellation_passes_a_timeout(cancellations, limit, seconds, is_cancelled_inside, expected):
    """A timeout of 0 expires at once, and None never does. A cancellation within the block wins over the timeout."""

    async def work():
        async with limit(seconds):
            if is_cancelled_inside:
                asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            await asyncio.Event().wait()

    assert await outcome_after(cancellations, work) is expected


async def test_an_outer_timeout_passes_an_inner_one():
    """Both timeouts expire together. The inner one must not turn the outer's cancellation into an error of its own."""

    async def work():
        async with time_limits.timeout(0):
            with contextlib.suppress(TimeoutError):
                async with time_limits.timeout(0):
                    await asyncio.Event().wait()

    assert await outcome_after(1, work) is TimeoutError


async def test_the_sdk_raises_its_own_error_during_a_cleanup(virtual):
    """The lock is held, so a second attempt times out. It raises `LockTimeout` even in a task that was cancelled."""
    await virtual.start(1)
    async with virtual.client() as client, client.lock("a"):
        assert await outcome_after(1, lambda: client.lock("a").acquire(timeout=1)) is LockTimeout


def test_no_module_uses_the_timeouts_of_asyncio():
    call = re.compile(rb"asyncio\.timeout(_at)?\(|from asyncio import .*\btimeout")
    assert [path for path in (ROOT / "raftkv").rglob("*.py") if call.search(path.read_bytes())] == []
