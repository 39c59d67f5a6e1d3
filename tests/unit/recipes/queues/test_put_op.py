"""`Queue.put_op` adds items as part of another transaction.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` shows the
keys on the node.
"""

import asyncio
import contextlib

import pytest

import raftkv
from raftkv.recipes import PriorityQueue, Queue, current_attempt, once


async def texts(queue):
    return [each.item.text for each in await queue.items()]


async def test_one_transaction_adds_many_items_in_order_after_those_of_other_clients(make):
    client = make()
    queue = Queue(client, "mails")
    await client.put("seen", "an old revision")
    await Queue(make(), "mails").put("first")
    await Queue(make(), "mails").put("second")

    ops = [await Queue(client, "mails").put_op(str(number)) for number in range(50)]
    assert await queue.size() == 2
    await client.txn().then(*ops, await Queue(client, "other").put_op("")).commit()
    await queue.put("last")

    assert await texts(queue) == ["first", "second", *map(str, range(50)), "last"]


async def test_an_item_goes_to_its_queue_whichever_namespace_commits_it(make, store):
    async with raftkv.AsyncClient(store.member.config.listen_client, namespace="shop/") as shop:
        queues = Queue(shop, "mails"), Queue(shop.with_options(namespace="bank/"), "mails")

        await make().txn().then(await queues[0].put_op("order"), await queues[1].put_op("payment")).commit()

        assert [await texts(queue) for queue in queues] == [["order"], ["payment"]]
        assert {b"shop/mails/.queue/spare", b"bank/mails/.queue/spare"} <= store.items.keys()


async def test_only_the_chosen_branch_adds_its_items(make):
    client = make()
    queue = PriorityQueue(client, "mails")
    txn = client.txn().when(raftkv.Key("missing").version > 0).then(await queue.put_op("no"), await queue.put_op("no"))

    await txn.otherwise(await queue.put_op("late", priority=9), await queue.put_op("soon", priority=1)).commit()

    assert await texts(queue) == ["soon", "late"]


@pytest.mark.parametrize("has_next", [False, True])
async def test_done_adds_items_to_its_own_queue_and_wakes_a_consumer(make, has_next):
    queue = Queue(make(), "mails")
    await queue.put("parent")
    if has_next:
        await queue.put("sibling", delay=1000)

    async with queue.take() as job:
        getting = asyncio.create_task(queue.get(timeout=5))
        await asyncio.sleep(1)
        await job.done(await queue.put_op("first"), await queue.put_op("second"))

    assert (await asyncio.wait_for(getting, 1)).text == "first"
    assert (await queue.get()).text == "second"


async def test_a_function_of_once_that_fails_at_first_adds_its_items_once(make):
    client = make()
    queue = Queue(client, "mails")
    outcomes = [ConnectionError(), None]

    @once(client, key="id", name="order")
    async def order(id):
        current_attempt().write(await queue.put_op("invoice"))
        current_attempt().write(await queue.put_op("receipt"))
        if error := outcomes.pop(0):
            raise error

    with pytest.raises(ConnectionError):
        await order("17")
    await order("17")
    await order("17")

    assert await texts(queue) == ["invoice", "receipt"]


async def test_a_bounded_queue_keeps_room_for_a_claim(make):
    client = make()
    await client.quotas.set("mails/", max_keys=5)
    queue = Queue(client, "mails")
    with contextlib.suppress(raftkv.QuotaExceeded):
        while True:
            await client.txn().then(await queue.put_op("old"), await queue.put_op("old")).commit()

    for _ in range(4):
        async with queue.take(timeout=0) as job:
            await job.done(await queue.put_op("new"))

    assert await texts(queue) == ["new"] * 4


async def test_done_says_what_to_write_instead_of_a_wrong_operation(make):
    queue = Queue(make(), "mails")
    id = await queue.put("ada")
    async with queue.take() as job:
        with pytest.raises(TypeError, match="not bytes; to add an item, pass the result of `put_op`"):
            await job.done(id)
        with contextlib.closing(queue.put_op("")) as unawaited, pytest.raises(TypeError, match="not coroutine"):
            await job.done(unawaited)
