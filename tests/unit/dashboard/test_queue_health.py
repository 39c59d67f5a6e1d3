"""Which queues the dashboard marks as needing attention. The node is real, and runs in virtual time."""

import asyncio

from raftkv.dashboard import queue_health
from raftkv.recipes.for_cli import FoundQueue

MAILS = FoundQueue(b"mails", "queue", idle_workers=0)


async def test_only_one_claim_that_lasts_for_a_minute_is_stuck(virtual, monkeypatch):
    monkeypatch.setattr(queue_health, "dashboard_time", asyncio.get_running_loop().time)
    await virtual.start()
    async with virtual.client() as client:
        health, queue = queue_health.QueueHealth(client), MAILS.open(client)
        for _ in range(3):
            await queue.put("mail")
        seen = []

        for seconds in (40, 40, 70):
            async with queue.take():
                await health.troubles("mails", MAILS, await queue.counts())
                await asyncio.sleep(seconds)
                seen.append(await health.troubles("mails", MAILS, await queue.counts()))

    assert seen == [[], [], ["stuck"]]


async def test_a_failing_item_is_noticed_behind_many_delayed_ones_but_its_orphaned_record_is_not(virtual):
    await virtual.start()
    async with virtual.client() as client:
        health, queue = queue_health.QueueHealth(client), MAILS.open(client)
        for _ in range(queue_health.ITEMS_CHECKED):
            await queue.put("later", delay=3600)
        id = await queue.put("bad")
        await (await queue.take().acquire()).release()
        assert await health.troubles("mails", MAILS, await queue.counts()) == ["failing"]

        await client.delete(b"mails/.queue/all/item/" + id)
        assert await health.troubles("mails", MAILS, await queue.counts()) == []
