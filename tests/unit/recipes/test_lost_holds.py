"""What happens to an `async with` block, or to the function of a task recipe, whose lock is lost.

The SDK cancels the code at the moment of the loss. If the code still runs one TTL later, the SDK logs an error once.
Most tests lose the lock after 1 s.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` and
`store.leases` show the keys and leases on the node, the latter as the `Lease` objects of their clients.
`lease.let_run_out()` makes the holder regard the lease as lost at once.
"""

import asyncio
import contextlib

import pytest

from raftkv import LockLost
from raftkv.recipes import (
    Cache,
    LeaderTask,
    Queue,
    ReadWriteLock,
    Saga,
    ScheduledTask,
    Semaphore,
    ShardedTask,
    Step,
)

TTL = 3
BLOCKS = {
    "lock": lambda client: client.lock("held", TTL),
    "leadership": lambda client: client.election("held", TTL).campaign("me"),
    "permit": lambda client: Semaphore(client, "held", 1, ttl=TTL).permit(),
    "writer": lambda client: ReadWriteLock(client, "held", ttl=TTL).write(),
    "claim": lambda client: Queue(client, "held").take(ttl=TTL),
}
TASKS = {
    "leader": lambda client, work: LeaderTask(client, "held", work, ttl=TTL),
    "scheduled": lambda client, work: ScheduledTask(client, "held", work, every=1, ttl=TTL),
    "sharded": lambda client, work: ShardedTask(client, "held", 1, work, ttl=TTL),
}


def errors(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


def lose_soon(store):
    """Let the leases that exist now run out in a second."""
    for lease in store.leases.values():
        asyncio.get_running_loop().call_later(1, lease.let_run_out)


async def ignore_cancellations(seconds):
    """Run for this long, and return the seconds after which cancellations have arrived."""
    clock = asyncio.get_running_loop().time
    began_at = clock()
    times = []
    while (left_s := began_at + seconds - clock()) > 0.001:
        try:
            await asyncio.sleep(left_s)
        except asyncio.CancelledError:
            times.append(round(clock() - began_at))
    return times


async def handle_a_cancellation():
    """Cancel the current task and swallow the cancellation, which leaves `Task.cancelling()` at 1."""
    asyncio.current_task().cancel()
    assert await ignore_cancellations(1) == [0]


@pytest.mark.parametrize("kind", BLOCKS)
async def test_a_lost_block_that_runs_on_is_reported_once(make, store, caplog, kind):
    # The kind "claim" needs an item to claim.
    await Queue(make(), "held").put("item")
    with pytest.raises(LockLost):  # noqa: PT012
        async with BLOCKS[kind](make()):
            lose_soon(store)
            times = await ignore_cancellations(25)
    assert times == [1]
    # After the block, no cancellation arrives, and the SDK has withdrawn all its requests for one.
    assert await ignore_cancellations(15) == []
    assert asyncio.current_task().cancelling() == 0
    [error] = errors(caplog)
    assert "'held' goes on without its lock" in error


@pytest.mark.usefixtures("virtual_time_of_day")
@pytest.mark.parametrize("kind", TASKS)
@pytest.mark.parametrize("is_lost", [True, False])
async def test_a_lost_function_that_runs_on_is_reported_but_a_stopped_one_is_not(make, store, caplog, kind, is_lost):
    """After 1 s, the lock is lost or the task's block ends. The function ignores all cancellations for 25 s."""
    started = asyncio.Event()
    times = []

    async def work(*_):
        if not started.is_set():
            started.set()
            times.extend(await ignore_cancellations(25))

    async with TASKS[kind](make(), work):
        await started.wait()
        if is_lost:
            lose_soon(store)
        await asyncio.sleep(26 if is_lost else 1)
    assert times == [1]
    reports = [each for each in errors(caplog) if "without its lock" in each]
    assert len(reports) == (1 if is_lost else 0)


async def test_a_lost_block_stops_if_the_loss_meets_the_result_of_wait_for(make, store):
    """The awaited future completes at the moment of the loss, which must not swallow the cancellation."""
    step = asyncio.Future()
    has_finished = False
    with pytest.raises(LockLost):  # noqa: PT012
        async with make().lock("held", TTL) as lock:
            lock.when_lost(lambda: step.done() or step.set_result(None))
            lose_soon(store)
            await asyncio.wait_for(step, 60)
            await asyncio.sleep(11)
            has_finished = True
    assert not has_finished


async def test_a_lost_block_with_a_short_cleanup_is_left_alone(make, store, caplog):
    """The block ends 9.9 s after the loss, just before the error is due."""
    with pytest.raises(LockLost):  # noqa: PT012
        async with make().lock("held", 10):
            lose_soon(store)
            times = await ignore_cancellations(10.9)
    assert times == [1]
    later_cancellations = await ignore_cancellations(15)
    assert later_cancellations == []
    assert errors(caplog) == []


@pytest.mark.parametrize("has_own_task", [False, True])
@pytest.mark.parametrize("order", [("outer", "inner"), ("inner", "outer")])
async def test_nested_lost_blocks_are_each_cancelled_once(make, store, order, has_own_task):
    """Two nested locks are lost after 1 s and 2 s, in `order`. Each loss cancels the body once.

    With `has_own_task`, the inner block runs in a task that the outer block awaits.
    """
    client = make()
    times = []

    async def inner():
        async with client.lock("inner", TTL) as lock:
            leases = {"outer": store.items[outer.key].lease, "inner": store.items[lock.key].lease}
            for delay_s, name in enumerate(order, 1):
                asyncio.get_running_loop().call_later(delay_s, store.leases[leases[name]].let_run_out)
            times.extend(await ignore_cancellations(35))

    with pytest.raises(LockLost):
        async with client.lock("outer", TTL) as outer:
            await (asyncio.create_task(inner()) if has_own_task else inner())
    assert times == [1, 2]


async def test_a_lost_block_from_a_helper_task_is_reported(make, store, caplog):
    """`gather` enters the block in a task that ends at once, so the SDK can cancel nothing, and can only log."""
    stack = contextlib.AsyncExitStack()
    await asyncio.gather(stack.enter_async_context(make().lock("held", TTL)))
    lose_soon(store)
    assert await ignore_cancellations(15) == []
    with pytest.raises(LockLost):
        await stack.aclose()
    [error] = errors(caplog)
    assert "The task that entered the block has ended" in error


async def test_a_lost_block_of_an_adopted_lock_is_reported_after_the_real_ttl(make, store, caplog):
    """The lock has a TTL of 6 s and is lost after 1 s, so the error is logged between second 6 and second 8."""
    handover = (await make().lock("held", 6).acquire()).hand_over()
    counts = []
    with contextlib.suppress(LockLost):
        async with make().adopt_lock(handover):
            lose_soon(store)
            for seconds in (6, 2):
                await ignore_cancellations(seconds)
                counts.append(len(errors(caplog)))
    assert counts == [0, 1]


@pytest.mark.parametrize("reaction", ["acquire", "resign"])
async def test_a_lost_block_that_has_dealt_with_the_loss_is_left_alone(make, store, caplog, reaction):
    """A block that acquires its lock again, or resigns, gets no further cancellation, no error and no LockLost."""
    async with BLOCKS["leadership"](make()) as leadership:
        lose_soon(store)
        assert await ignore_cancellations(2) == [1]
        await getattr(leadership, reaction)()
        assert await ignore_cancellations(15) == []
    assert asyncio.current_task().cancelling() == 0
    assert errors(caplog) == []


@pytest.mark.parametrize("kind", BLOCKS)
@pytest.mark.parametrize("is_also_cancelled", [False, True])
async def test_a_loss_raises_lock_lost_after_an_earlier_cancellation(make, store, kind, is_also_cancelled):
    """A cancellation that the task swallowed before the block does not hide the loss, but one during the block wins."""
    await Queue(make(), "held").put("item")
    await handle_a_cancellation()
    with pytest.raises(asyncio.CancelledError if is_also_cancelled else LockLost):  # noqa: PT012
        async with BLOCKS[kind](make()) as lock:
            if is_also_cancelled:
                lock.when_lost(asyncio.current_task().cancel)
            lose_soon(store)
            await asyncio.sleep(5)
    # The SDK has withdrawn its own cancellation, so only those of the test remain.
    assert asyncio.current_task().cancelling() == 1 + is_also_cancelled


async def test_a_leader_task_campaigns_again_after_an_earlier_cancellation(make, store):
    """The task does not mistake the loss for a stop, so its work returns from the second leadership."""

    async def work(_):
        if task.times_led == 1:
            lose_soon(store)
            await asyncio.sleep(5)
        return task.times_led

    await handle_a_cancellation()
    task = TASKS["leader"](make(), work)
    assert await task.run() == 2


async def test_a_leader_task_stops_although_its_cleanup_raises_lock_lost(make):
    """The cancelled work makes a write that is rejected. The task must end instead of campaigning again."""
    client = make()

    async def work(leadership):
        try:
            await asyncio.Event().wait()
        finally:
            await make().delete(leadership.key)
            await client.put("result", "", guards=[leadership])

    running = asyncio.create_task(LeaderTask(client, "held", work).run())
    await asyncio.sleep(1)
    running.cancel()
    await asyncio.sleep(5)
    assert running.cancelled()


@pytest.mark.usefixtures("virtual_time_of_day")
@pytest.mark.parametrize("kind", [*TASKS, "saga", "cache", "client"])
async def test_a_lost_block_lets_the_cleanups_of_recipes_finish(make, store, kind):
    """A recipe runs inside a block whose lock is lost after 3 s, and the recipe's cleanup takes 25 s.

    For "cache" and "client", the cleanup stores a buffered write when the cache or its client is closed.
    """
    client = make()
    finished = []

    async def clean_up(*_):
        await asyncio.sleep(25)
        finished.append(kind)

    async def work(*_):
        try:
            await asyncio.Event().wait()
        finally:
            await clean_up()

    async def body(stack):
        if kind in TASKS:
            await stack.enter_async_context(TASKS[kind](client, work))
        elif kind == "saga":
            saga = Saga(client, "saga", [Step(work)])
            await saga.start(1)
            await saga.work()
        else:
            cache = Cache(client, "cache", work, store=clean_up, write_behind=60)
            await stack.enter_async_context(cache if kind == "cache" else client)
            await cache.put("key", "value")
        await asyncio.Event().wait()

    with pytest.raises(LockLost):  # noqa: PT012
        async with make().lock("outer"), contextlib.AsyncExitStack() as stack:
            [lease] = store.leases.values()
            asyncio.get_running_loop().call_later(3, lease.let_run_out)
            await body(stack)
    assert finished == [kind]


async def test_a_lost_block_is_not_reported_before_its_ttl(make, store, caplog):
    """The block runs on for 11 s after the loss, and the TTL is 60 s."""
    with contextlib.suppress(LockLost):
        async with make().lock("held", 60):
            lose_soon(store)
            await ignore_cancellations(12)
    assert errors(caplog) == []


async def test_a_cache_reports_the_writes_of_a_cancelled_close(make, caplog):
    """Storing the buffered write takes 5 s, but `close` is cancelled after 1 s."""
    cache = Cache(make(), "cache", print, store=lambda *_: asyncio.sleep(5), write_behind=60)
    await cache.put("key", "value")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(cache.close(), 1)
    assert errors(caplog) == [
        "raftkv cache 'cache/.cache/': 1 buffered writes may be lost, because `close` was cancelled"
    ]
