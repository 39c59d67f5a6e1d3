"""Closing a client ends its recipes in the documented way, and leaves no lease, task or logged error behind.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.leases` has the
leases that exist on the node. `store.member` is the node, and `store.member.loop.stall(s)` freezes it for s seconds.
The put of "warm" only connects a client, so that its next request is sent at once.
"""

import asyncio

import pytest

from raftkv import Closed, LockLost
from raftkv.recipes import Cache, Jobs, LeaderTask, ReadWriteLock, Saga, ScheduledTask, Semaphore, Step

LOCKS = {
    "lock": lambda client: client.lock("shared"),
    "permit": lambda client: Semaphore(client, "shared", 2).permit(),
    "read lock": lambda client: ReadWriteLock(client, "shared").read(),
    "write lock": lambda client: ReadWriteLock(client, "shared").write(),
}
CALLS_WITH_A_LEASE = {
    "saga": lambda client: Saga(client, "orders", [Step(lambda step: None, name="charge")]).run("order-17"),
    "cache": lambda client: Cache(client, "users", {}.get, store={}.__setitem__).put("42", "Ada"),
}


@pytest.mark.parametrize("kind", LOCKS)
async def test_a_close_during_the_grant_of_a_waiter_s_lease_raises_lock_lost(make, kind):
    client = make()
    await client.put("warm", "up")
    acquiring = asyncio.create_task(LOCKS[kind](client).acquire())
    await asyncio.sleep(0)

    await client.close()

    with pytest.raises(LockLost, match="the client was closed"):
        await acquiring


@pytest.mark.parametrize("turns", range(4))
@pytest.mark.parametrize("kind", LOCKS)
async def test_a_close_frees_a_lock_whose_block_is_just_ending(make, store, caplog, kind, turns):
    """`turns` is the number of iterations of the event loop between the end of the body and the close."""
    client = make()
    may_end = asyncio.Event()

    async def hold():
        async with LOCKS[kind](client):
            await may_end.wait()

    holding = asyncio.create_task(hold())
    await asyncio.sleep(1)
    may_end.set()
    for _ in range(turns):
        await asyncio.sleep(0)

    await client.close()

    await holding
    assert store.leases == {}
    assert caplog.records == []


@pytest.mark.parametrize("kind", CALLS_WITH_A_LEASE)
async def test_a_close_during_the_grant_of_a_recipe_s_own_lease_raises_closed(make, store, kind):
    client = make()
    await client.put("warm", "up")
    # The node is frozen, so the grant of the recipe's lease is still unanswered at the close.
    store.member.loop.stall(0.02)
    calling = asyncio.create_task(CALLS_WITH_A_LEASE[kind](client))
    await asyncio.sleep(0.01)

    await client.close()

    with pytest.raises(Closed):
        await calling


async def test_no_task_is_left_if_a_saga_s_owner_key_cannot_be_deleted_before_the_close(virtual, make, store):
    """The worker pauses between its attempts to delete the key, and the close comes during an attempt."""
    client = make()
    is_running = asyncio.Event()

    async def charge(step):
        is_running.set()
        await asyncio.sleep(1000)

    running = asyncio.create_task(Saga(client, "orders", [Step(charge)]).run("order-17"))
    await is_running.wait()
    await store.member.crash()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running

    await client.close()
    await asyncio.sleep(0.001)

    assert virtual.loop.tasks == [asyncio.current_task()]


async def test_a_background_leader_task_logs_no_error_if_it_campaigns_while_its_client_closes(make, caplog):
    client = make()
    # The client answers reads for as long as it is revoking this lease.
    await client.lease(10).grant()
    closing = asyncio.create_task(client.close())
    await asyncio.sleep(0)

    async with LeaderTask(client, "reports", lambda leadership: asyncio.sleep(1000)):
        await closing
        await asyncio.sleep(1)

    assert caplog.records == []


async def test_saga_work_waits_for_its_steps_if_it_is_cancelled_just_after_the_close(make):
    client = make()
    events = []
    is_running = asyncio.Event()

    async def charge(step):
        is_running.set()
        try:
            await asyncio.sleep(1000)
        finally:
            await asyncio.sleep(1)
            events.append("the step has cleaned up")

    orders = Saga(client, "orders", [Step(charge)])
    await orders.start("order-17")
    working = asyncio.create_task(orders.work())
    await is_running.wait()

    await client.close()
    await asyncio.sleep(0.1)
    working.cancel()
    await asyncio.wait([working])

    assert events == ["the step has cleaned up"]


@pytest.mark.parametrize(("closed_client", "error_count"), [("its own", 0), ("another", 1)])
async def test_a_scheduled_run_that_meets_a_closed_client_fails_only_if_that_is_another_client(
    make, caplog, closed_client, error_count
):
    """`Closed` from the task's own client is an ordinary stop. From another client, it is logged as a failure."""
    client = make()
    used = client if closed_client == "its own" else make()
    is_running = asyncio.Event()

    async def report(run):
        is_running.set()
        while True:
            await used.put("report", "in progress")

    async with ScheduledTask(client, "report", report, cron="@yearly"):
        await asyncio.sleep(1)
        await Jobs(client).run_now("report")
        await is_running.wait()
        # During the grace period, the task still leads, and the next call of its work raises Closed.
        await used.close(grace_s=1)
        await asyncio.sleep(1)

    assert [each.levelname for each in caplog.records].count("ERROR") == error_count
