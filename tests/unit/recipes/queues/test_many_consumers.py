"""Consumers that take items at the same time get different ones, in order, and do not wait for each other.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `client.reads` counts its
requests for keys, and each passes through `client.request`. `store.items` shows the keys on the node, and the answers
to the next `store.lose` writes are lost.
"""

import asyncio

import pytest

import raftkv
from raftkv.recipes import PriorityQueue, Queue, QueueEmpty
from raftkv.recipes.coordination import queue_front


async def fill(queue, count):
    for number in range(count):
        await queue.put(str(number))


def claims(store):
    return [item for key, item in store.items.items() if b"/all/claim/" in key]


def in_order_of_claims(jobs):
    return [int(job.item.text) for job in sorted(jobs, key=lambda job: job.fence)]


def take_all(clients, **options):
    """Let each of `clients` claim an item at the same moment, with a queue object of its own."""
    return asyncio.gather(*(Queue(client, "mails", **options).take().acquire() for client in clients))


def before_first_write(client, monkeypatch, action):
    """Await `action()` just before the next write of `client` is sent."""
    request, actions = client.request, [action]

    async def act_and_send(send, *, writes):
        if writes and actions:
            await actions.pop()()
        return await request(send, writes=writes)

    monkeypatch.setattr(client, "request", act_and_send)


async def test_one_consumer_needs_a_look_a_claim_and_a_removal(make):
    await fill(Queue(make(), "mails"), 3)
    client = make()

    async with Queue(client, "mails").take():
        pass

    assert client.reads == 3


@pytest.mark.parametrize("count", [16, pytest.param(300, marks=pytest.mark.slow)])
async def test_the_consumers_of_one_client_share_looks_and_lose_no_race(make, store, count):
    client = make()
    await fill(Queue(client, "mails"), count + 5)
    client.reads = 0

    jobs = await take_all([client] * count)

    assert in_order_of_claims(jobs) == list(range(count))
    assert len(claims(store)) == count
    # Each consumer needs one write, and a few looks serve them all.
    assert client.reads <= count * 1.1 + 1


async def test_the_consumers_of_different_clients_lose_at_most_one_race(make, store):
    await fill(Queue(make(), "mails"), 40)
    clients = [make() for _ in range(16)]

    first_jobs = await take_all(clients)
    assert max(client.reads for client in clients) == 3
    second_jobs = await take_all(clients[1:])

    assert in_order_of_claims(first_jobs + second_jobs) == list(range(31))
    assert len(claims(store)) == 31


@pytest.mark.parametrize("is_shared", [True, False])
async def test_concurrent_gets_remove_the_first_items_with_few_requests(make, is_shared):
    queue = Queue(make(), "mails")
    await fill(queue, 20)
    clients = [make()] * 16 if is_shared else [make() for _ in range(16)]

    items = await asyncio.gather(*(Queue(client, "mails").get() for client in clients))

    assert sorted(int(item.text) for item in items) == list(range(16))
    assert await queue.size() == 4
    assert sum(client.reads for client in set(clients)) <= (17 if is_shared else 3 * 16)


async def test_a_claim_does_not_overtake_a_delayed_claim_of_its_own_client(make, monkeypatch):
    """The first request is held up. The other consumer then takes the first item, and does not pass over it."""
    client = make()
    await fill(Queue(client, "mails"), 3)
    before_first_write(client, monkeypatch, lambda: asyncio.sleep(1))

    delayed, prompt = await take_all([client, client])

    assert (prompt.item.text, delayed.item.text) == ("0", "1")


async def test_a_consumer_is_not_held_up_by_many_stuck_claims_of_its_own_client(make, monkeypatch):
    client = make()
    await fill(Queue(client, "mails"), 30)
    for _ in range(20):
        before_first_write(client, monkeypatch, asyncio.Event().wait)
    stuck = take_all([client] * 20)
    await asyncio.sleep(1)

    job = await Queue(client, "mails").take(timeout=0).acquire()

    assert job.item.text == "0"
    stuck.cancel()
    await asyncio.wait([stuck])
    assert isinstance(stuck.exception(), asyncio.CancelledError)


async def test_an_urgent_item_is_taken_next_although_an_earlier_look_has_found_others(make):
    queue = PriorityQueue(make(), "mails")
    await fill(queue, 5)
    await queue.take().acquire()

    await PriorityQueue(make(), "mails").put("urgent", priority=0)

    assert (await queue.take().acquire()).item.text == "urgent"


@pytest.mark.parametrize("cancelled", [0, 1])
async def test_a_shared_look_goes_on_if_one_of_its_consumers_is_cancelled(make, store, cancelled):
    client = make()
    await fill(Queue(client, "mails"), 2)
    store.cluster.network.delay_s = 0.1
    gets = [asyncio.create_task(Queue(client, "mails").get()) for _ in range(2)]
    await asyncio.sleep(0.05)

    gets.pop(cancelled).cancel()

    assert (await gets[0]).text == "0"
    assert await Queue(client, "mails").size() == 1


async def test_a_consumer_looks_again_if_the_program_cancels_the_task_of_its_look(make, store):
    client = make()
    await fill(Queue(client, "mails"), 1)
    store.cluster.network.delay_s = 0.1
    get = asyncio.create_task(Queue(client, "mails").get())
    await asyncio.sleep(0.05)

    [look] = [task for task in asyncio.all_tasks() if task.get_name() == "raftkv queue look"]
    look.cancel()

    assert (await get).text == "0"


async def test_a_claim_whose_answer_is_lost_takes_no_second_item(make, store, monkeypatch):
    rival, client = Queue(make(), "mails"), make()
    await fill(rival, 5)
    # The consumer loses the first item, and so names several items in its second request, whose answer is lost.
    request = client.request

    async def lose_race_and_answer(send, *, writes):
        if writes and not claims(store):
            await rival.take().acquire()
        elif writes and len(claims(store)) == 1:
            store.lose = 1
        return await request(send, writes=writes)

    monkeypatch.setattr(client, "request", lose_race_and_answer)

    job = await Queue(client, "mails").take().acquire()

    assert (job.item.text, job.deliveries) == ("1", 1)
    assert [claim.create_revision for claim in claims(store)][1:] == [job.fence]
    await job.done()
    assert [info.deliveries for info in await rival.items()] == [1, 0, 0, 0]


async def test_a_crowd_gives_up_an_item_that_has_had_all_its_deliveries(make, store):
    queue = Queue(make(), "mails", max_deliveries=1)
    await fill(queue, 8)
    # The third item is free again after its only delivery, and so are the first two, which count anew.
    jobs = [await queue.take().acquire() for _ in range(3)]
    for job in jobs:
        await store.expire(store.leases[store.items[job.key].lease])
    for info in (await queue.items())[:2]:
        key = b"mails/.queue/all/item/" + info.id
        await store.clients[0].delete(key)
        await store.clients[0].put(key, info.item.data)

    jobs = await take_all([make() for _ in range(5)], max_deliveries=1)

    assert in_order_of_claims(jobs) == [0, 1, 3, 4, 5]
    assert [letter.item.text for letter in await queue.items("dead")] == ["2"]


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("limit", [4, 8, 16])
async def test_consumers_work_under_a_small_limit_on_operations(virtual, limit, is_shared):
    await virtual.start(max_txn_ops=limit)
    clients = [virtual.client()] * 6 if is_shared else [virtual.client() for _ in range(6)]
    queue = Queue(clients[0], "mails")
    await fill(queue, 18)

    jobs = await take_all(clients) + await take_all(clients)
    items = await asyncio.gather(*(Queue(client, "mails").get() for client in clients))
    for job in jobs:
        text = job.item.text
        await job.done(raftkv.Put(f"sent/{text}"), raftkv.Put(f"billed/{text}"))

    assert sorted(int(item.text) for item in items) == list(range(12, 18))
    assert (await clients[0].range("sent/", prefix=True)).count == 12
    assert (await clients[0].range("mails/", prefix=True)).count == 0
    for client in clients:
        await client.close()


async def test_consumers_with_huge_owners_fit_their_claims_into_a_request(make):
    await fill(Queue(make(), "mails"), 20)
    takes = [Queue(make(), "mails").take(owner="x" * 200_000) for _ in range(3)]

    jobs = await asyncio.gather(*(take.acquire() for take in takes))

    assert in_order_of_claims(jobs) == [0, 1, 2]


async def test_surplus_consumers_time_out_on_a_queue_that_is_empty(make):
    client = make()
    await fill(Queue(client, "mails"), 2)

    takes = (Queue(client, "mails").take(timeout=0).acquire() for _ in range(4))
    results = await asyncio.gather(*takes, return_exceptions=True)

    assert [job.item.text for job in results[:2]] == ["0", "1"]
    assert [type(error) for error in results[2:]] == [QueueEmpty, QueueEmpty]


async def test_a_put_wakes_only_the_first_two_of_many_idle_consumers(make):
    """The first takes the item, and the second looks once, because it is now first in line."""
    clients = [make() for _ in range(10)]
    gets = []
    for client in clients:
        gets.append(asyncio.create_task(Queue(client, "mails").get()))
        await asyncio.sleep(0.1)
    for client in clients:
        client.reads = 0

    await Queue(make(), "mails").put("ada")
    await asyncio.sleep(0.5)

    assert gets[0].result().text == "ada"
    assert [client.reads for client in clients] == [2, 1] + [0] * 8
    for get in gets:
        get.cancel()
    await asyncio.wait(gets)


async def test_a_client_forgets_the_queues_that_it_has_not_used_for_longest(make, monkeypatch):
    monkeypatch.setattr(queue_front, "FRONTS_MAX", 2)
    client = make()
    first, second, third = (Queue(client, name)._part for name in "abc")
    fronts = [queue_front.front_of(client, part) for part in (first, second, first, third)]

    assert queue_front.front_of(client, first) is fronts[0]
    assert queue_front.front_of(client, second) is not fronts[1]
