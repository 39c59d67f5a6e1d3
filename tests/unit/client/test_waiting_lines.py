"""`WaitingLines` lets the first waiter for each lock open a call, and gives the spare streams to the next ones.

A waiter's place in its lock's queue is its fencing token, lowest first. The fake connection has streams for three
calls, but the first waiter of a lock may call even beyond that. `calling` is the set of the waiters whose turn has
come.
"""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.client.coordination.waiting_lines import WaitingLines

SPARE_STREAMS = 3


class Waiters:
    """Waiters that stay in line until they are told to leave. Each one is known by its fencing token."""

    def __init__(self):
        self.lines = WaitingLines(SimpleNamespace(overflow=SimpleNamespace(spare_streams=lambda: SPARE_STREAMS)))
        self.tasks = {}
        self.calling = set()

    async def join(self, name, *fences):
        for fence in fences:
            self.tasks[fence] = asyncio.create_task(self.wait(name, fence))
        await asyncio.sleep(1)

    async def leave(self, *fences):
        leaving = [self.tasks.pop(fence) for fence in fences]
        for task in leaving:
            task.cancel()
        await asyncio.wait(leaving)
        self.calling -= set(fences)

    async def wait(self, name, fence):
        async with self.lines.turn(name, fence):
            self.calling.add(fence)
            await asyncio.Event().wait()


@pytest.fixture
def waiters(virtual):
    waiters = Waiters()
    yield waiters
    virtual.run(waiters.leave(*waiters.tasks))


async def test_a_freed_stream_goes_to_the_next_in_line_and_not_to_a_newcomer(waiters):
    await waiters.join(b"a", 1, 2, 3, 4, 5)
    assert waiters.calling == {1, 2, 3}
    await waiters.leave(1)
    await waiters.join(b"a", 6)
    assert waiters.calling == {2, 3, 4}


async def test_the_first_waiter_for_each_lock_calls_although_no_stream_is_spare(waiters):
    await waiters.join(b"a", 1, 2, 3)
    await waiters.join(b"b", 4, 5, 6)
    assert waiters.calling == {1, 2, 3, 4}
    await waiters.leave(4, 5)
    assert waiters.calling == {1, 2, 3, 6}


async def test_the_first_in_the_queue_calls_although_it_learns_of_its_place_last(waiters):
    """Waiters 3, 4 and 5 take the three streams. Waiter 1 joins later, and calls because it is now the first."""
    await waiters.join(b"a", 3, 4, 5, 6, 1, 2)
    assert waiters.calling == {1, 3, 4, 5}
    await waiters.leave(1)
    assert waiters.calling == {2, 3, 4, 5}
