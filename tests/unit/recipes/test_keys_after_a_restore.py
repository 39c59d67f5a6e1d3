"""A restore brings back keys whose lease a live process still renews. That process deletes those that it has given up.

One real node runs in virtual time. `back_up` copies its state, and `restore` restarts it at once from that copy, so all
leases survive. The recipes' TTL is 10 s.
"""

import asyncio
from datetime import UTC, datetime

import pytest

from raftkv.recipes import JobGroup, JobPlan, Saga, Step, once
from tests.support.virtual.restoring import back_up, restore
from tests.support.waiting import eventually


@pytest.mark.parametrize("namespace", ["", "shop/"])
async def test_a_request_is_free_again_while_a_longer_one_keeps_its_ownership(virtual, namespace):
    """Both requests share a lease, and are running at the backup. Only "short" finishes before the restore."""
    await virtual.start()
    async with virtual.client(namespace=namespace) as client:
        calls = []
        may_end = {"short": asyncio.Event(), "long": asyncio.Event()}

        @once(client, key="id", name="pay", ttl=10)
        async def pay(id):
            calls.append(id)
            await may_end[id].wait()
            return id

        short, long = asyncio.create_task(pay("short")), asyncio.create_task(pay("long"))
        await eventually(lambda: len(calls) == 2)
        backup = back_up(virtual)
        may_end["short"].set()
        await short
        # The second round shows that the process keeps looking after its first deletion.
        for _ in range(2):
            await restore(virtual, backup)
            async with asyncio.timeout(11):
                assert await pay("short") == "short"

        # The retry of "long" must wait, because its first call still owns the request.
        retry = asyncio.create_task(pay("long"))
        await asyncio.sleep(30)
        assert not retry.done()
        may_end["long"].set()
        assert await asyncio.gather(long, retry) == ["long", "long"]
        assert sorted(calls) == ["long", "short", "short", "short"]


async def test_a_saga_that_was_running_at_the_backup_is_resumed(virtual):
    await virtual.start()
    async with virtual.client() as client:
        began, may_end = asyncio.Event(), asyncio.Event()

        async def ship(step):
            began.set()
            await may_end.wait()

        saga = Saga(client, "orders", [Step(ship)], ttl=10)
        await saga.start("order")
        worker = asyncio.create_task(saga.work())
        await began.wait()
        backup = back_up(virtual)
        may_end.set()
        await saga.wait("order")

        began.clear()
        await restore(virtual, backup)
        async with asyncio.timeout(15):
            await began.wait()
        assert not (await saga.wait("order")).open
        worker.cancel()
        await asyncio.wait([worker])


async def test_a_job_whose_run_has_ended_does_not_stay_reserved(virtual):
    """A leader resigns during two runs, which reserves their jobs. One run ends between the backup and the restore."""
    await virtual.start()
    async with virtual.client() as client, JobGroup(client, "g") as old:
        await asyncio.sleep(1)
        old.publish({"ended": JobPlan("daily"), "running": JobPlan("daily")})
        ended = old.begin("ended", datetime.now(UTC))
        old.begin("running", datetime.now(UTC))
        async with JobGroup(client, "g") as new:
            await old.resign("it is paused")
            await eventually(lambda: new.reserved("ended"))
            backup = back_up(virtual)
            old.end(ended)
            await eventually(lambda: not new.reserved("ended"))

            await restore(virtual, backup)
            await asyncio.sleep(15)
            assert new.reserved("ended") == 0
            assert new.reserved("running") == 1
