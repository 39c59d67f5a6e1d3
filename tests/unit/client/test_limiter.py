"""`CallLimiter` limits the number of concurrent calls, and has one timer for all their deadlines.

`enter` takes a slot, and waits in line if none is free. `leave` frees a slot, whichever call it is given. The time is
virtual, and a test fails if a wait never ends.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from raftkv.client import DeadlineExceeded, Retry
from raftkv.client.calls.limiter import CallLimiter, PendingCall
from raftkv.client.methods import PUT


def call(in_s: float | None = None) -> PendingCall:
    """Return a call whose deadline is in `in_s` seconds, or that has none."""
    loop = asyncio.get_running_loop()
    deadline = None if in_s is None else loop.time() + in_s
    return PendingCall(PUT, b"", deadline, Retry(), loop.create_future())


def new_limiter(calls_max: int, time_is_up: Callable[[PendingCall], None] = lambda _: None) -> CallLimiter:
    """Return a limiter with `calls_max` slots, which calls `time_is_up` for each call whose deadline has passed."""
    return CallLimiter(asyncio.get_running_loop(), calls_max, time_is_up)


async def test_callers_beyond_the_room_get_their_turn_in_order() -> None:
    calls = new_limiter(2)
    begun: list[int] = []
    first = [call(), call()]
    for each in first:
        await calls.enter(each)

    async def enter(number: int) -> None:
        await calls.enter(call())
        begun.append(number)

    tasks = [asyncio.create_task(enter(number)) for number in range(3)]
    await asyncio.sleep(0)
    assert begun == []
    for each in first:
        calls.leave(each)
    await asyncio.gather(*tasks[:2])
    assert begun == [0, 1]
    calls.leave(call())
    await tasks[2]


async def test_a_call_cancelled_in_its_turn_passes_the_turn_on() -> None:
    calls = new_limiter(1)
    only = call()
    await calls.enter(only)
    tasks = [asyncio.create_task(calls.enter(call())) for _ in range(2)]
    await asyncio.sleep(0)
    # The slot goes to the first waiting call, which is cancelled before it runs.
    calls.leave(only)
    tasks[0].cancel()
    await tasks[1]
    with pytest.raises(asyncio.CancelledError):
        await tasks[0]
    calls.leave(call())
    await calls.enter(call())


async def test_a_call_without_room_in_time_exceeds_its_deadline_and_frees_nothing() -> None:
    calls = new_limiter(1)
    only = call()
    await calls.enter(only)
    with pytest.raises(DeadlineExceeded) as caught:
        await calls.enter(call(0.01))
    assert caught.value.code == "CLIENT_BUSY"
    # The only slot is still taken, so the next call times out too.
    with pytest.raises(DeadlineExceeded):
        await calls.enter(call(0.01))
    calls.leave(only)
    await calls.enter(call())


async def test_each_deadline_is_reported_once_and_never_early() -> None:
    """Deadlines are reported in their order, but not for a call that has left or that has no deadline."""
    loop = asyncio.get_running_loop()
    told: list[tuple[PendingCall, float]] = []
    both = asyncio.Event()

    def tell(each: PendingCall) -> None:
        told.append((each, loop.time()))
        if len(told) == 2:
            both.set()

    calls = new_limiter(100, tell)
    late = call(0.06)
    soon = call(0.02)
    left = call(0.03)
    never = call()
    for each in (late, soon, left, never):
        await calls.enter(each)
    calls.leave(left)
    async with asyncio.timeout(10):
        await both.wait()
    await asyncio.sleep(0.02)
    assert [each for each, _ in told] == [soon, late]
    assert all(each.deadline is not None and at >= each.deadline for each, at in told)
