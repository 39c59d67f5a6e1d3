"""Work in a thread ends before its caller goes on."""

import asyncio
import threading

import pytest

from raftkv.server.tasks import in_stoppable_thread


async def test_the_caller_waits_for_its_thread_however_often_it_is_cancelled():
    """A snapshot transfer is cancelled by the end of its stream, by the next transfer, and by a shutdown."""
    may_end, was_stopped = threading.Event(), asyncio.Event()
    caller = asyncio.create_task(in_stoppable_thread(was_stopped.set, may_end.wait))
    await asyncio.sleep(0)
    caller.cancel()
    await was_stopped.wait()
    caller.cancel()
    await asyncio.wait((caller,), timeout=0.05)
    was_waiting = not caller.done()
    may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert was_waiting
