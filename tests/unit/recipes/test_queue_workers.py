"""A consumer that waits for an item carries on through pauses and outages, and past dead consumers.

Waiting consumers form a *line*, in which each has a key under a lease. `get` removes an item, and `take` claims one
under a lease. When its timeout ends, a consumer makes one *last look* for a free item, wherever it is in the line.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` and
`store.leases` show the keys and leases on the node, the latter as the `Lease` objects of their clients.
`store.expire(lease)` tells the holder that the lease is lost, and ends the lease on the node. `store.member` is the
node, and `network.cut` holds back its answers for some seconds. `virtual.loop.stall` pauses all clients. Every request
for keys passes through a client's method `request`, which some tests replace.
"""

import asyncio

import pytest

from raftkv import Closed, DeadlineExceeded, LockLost, LockTimeout, Unavailable
from raftkv.recipes import Queue

LINE = b"mails/.queue/line/"


def now():
    return asyncio.get_running_loop().time()


def places_in_line(store):
    return [item for key, item in store.items.items() if key.startswith(LINE)]


async def waiting(call):
    """Start a call in a task, and return the task once the call has taken its place in line."""
    task = asyncio.create_task(call)
    await asyncio.sleep(0.5)
    assert not task.done()
    return task


@pytest.mark.parametrize("timeout", [None, 60])
async def test_waiting_takes_get_their_items_after_a_pause_beyond_the_ttl(virtual, make, timeout):
    queue = Queue(make(), "mails")
    first = await waiting(queue.take(ttl=3, timeout=timeout).acquire())
    second = await waiting(queue.take(ttl=3, timeout=timeout).acquire())

    virtual.loop.stall(20)
    await asyncio.sleep(25)
    await queue.put("ada")
    await queue.put("bob")

    claims = await asyncio.gather(first, second)
    assert {claim.item.text for claim in claims} == {"ada", "bob"}
    assert [claim.held for claim in claims] == [True, True]


async def test_a_new_lease_does_not_restart_the_timeout(make, store):
    began_at = now()
    taking = await waiting(Queue(make(), "mails").take(timeout=20).acquire())
    await asyncio.sleep(10)

    for lease in store.leases.values():
        await store.expire(lease)

    with pytest.raises(LockTimeout, match="was empty: no item became available within 20 s"):
        await taking
    assert now() - began_at == pytest.approx(20, abs=0.1)


async def test_a_take_that_was_paused_beyond_its_timeout_still_takes_a_free_item(virtual, make):
    queue = Queue(make(), "mails")
    await queue.put("ada", delay=5)
    taking = await waiting(queue.take(ttl=3, timeout=4).acquire())

    virtual.loop.stall(20)

    assert (await taking).item.text == "ada"


async def test_a_waiting_take_raises_unavailable_if_it_gets_no_new_lease(make, store):
    taking = await waiting(Queue(make(), "mails").take(ttl=3).acquire())

    await store.member.crash()

    with pytest.raises(Unavailable, match="no endpoint could be reached") as raised:
        await taking
    assert not isinstance(raised.value, LockTimeout)


@pytest.mark.parametrize("timeout", [9, 9.5, 10, 10.5, 11])
async def test_a_take_whose_lease_and_timeout_end_in_an_outage_raises_lock_timeout(make, store, timeout):
    began_at = now()
    taking = await waiting(Queue(make(), "mails").take(ttl=10, timeout=timeout).acquire())

    store.cluster.network.cut(store.member.name, "clients", 100)

    with pytest.raises(LockTimeout, match=f"within {timeout} s, and the cluster is not responding"):
        await taking
    # The last look may take one more second.
    assert now() - began_at < timeout + 1.1


async def test_a_get_that_times_out_in_an_outage_gives_up_its_lost_place(make, store):
    getting = await waiting(Queue(make(), "mails").get(timeout=12))
    await store.member.stop()
    with pytest.raises(DeadlineExceeded):
        await getting

    # The restart gives every lease its full TTL again.
    store.member.start()
    await asyncio.sleep(5)

    assert (await make().range(LINE, prefix=True)).count == 0


async def test_the_last_look_makes_only_one_attempt_if_the_line_moves(make, monkeypatch):
    """A consumer loses the race for an item in its last look, and then gives up, although items are left.

    Consumers that kept competing for the first item after their timeouts would slow down a busy queue.
    """
    client = make()
    other_queue = Queue(make(), "mails")
    first_in_line = await client.lock(LINE.rstrip(b"/")).acquire()
    getting = await waiting(Queue(client, "mails").get(timeout=1))
    for number in range(5):
        await other_queue.put(str(number))

    async def lose_each_race(send, *, writes):
        if writes:
            await other_queue.get(timeout=0)
            asyncio.get_running_loop().call_later(0.01, first_in_line.abandon)
        return await send()

    monkeypatch.setattr(client, "request", lose_each_race)

    with pytest.raises(DeadlineExceeded):
        await getting
    # The rival takes one of the five items at each attempt, so there was only one attempt.
    assert await other_queue.size() == 4


async def test_consumers_that_time_out_together_behind_a_dead_one_all_get_items(make):
    client = make()
    # A dead consumer leaves a key in the line, under a lease that nobody renews.
    dead_consumer = await client.grant_lease(10)
    await client.put(LINE + b"%x" % dead_consumer.id, "", lease=dead_consumer.id)
    consumers = asyncio.gather(*(Queue(make(), "mails").get(timeout=2) for _ in range(5)))
    await asyncio.sleep(1)

    for number in range(5):
        await Queue(client, "mails").put(str(number))

    assert sorted(item.text for item in await consumers) == ["0", "1", "2", "3", "4"]


@pytest.mark.parametrize("place", [0, 1])
async def test_a_release_ends_the_wait_at_any_place_in_line(make, store, place):
    queue = Queue(make(), "mails")
    claims = [queue.take(), queue.take()]
    tasks = [await waiting(claim.acquire()) for claim in claims]

    await claims[place].release()
    await asyncio.sleep(0.5)

    with pytest.raises(LockLost, match="the wait for queue 'mails' has ended"):
        tasks[place].result()
    assert len(places_in_line(store)) == 1
    await queue.put("ada")
    assert (await tasks[1 - place]).item.text == "ada"


async def test_a_take_times_out_if_its_lease_ends_during_its_last_look(make, store):
    """With a timeout of 0, the first look is the last. A longer wait gets there after a pause beyond its timeout."""
    taking = asyncio.create_task(Queue(make(), "mails").take(timeout=0).acquire())
    while not (granted := [each for each in store.leases.values() if each.id]):  # noqa: ASYNC110 - in virtual time
        await asyncio.sleep(0)

    await store.expire(granted[0])

    with pytest.raises(DeadlineExceeded, match="because its lease is lost") as raised:
        await taking
    # A program that drains the queue until LockTimeout must not take this for an empty queue.
    assert not isinstance(raised.value, LockTimeout)


async def test_a_close_ends_the_wait_at_any_place_in_line(make, store):
    client = make()
    tasks = [await waiting(Queue(client, "mails").take().acquire()) for _ in range(2)]

    await client.close()

    errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert [type(error) for error in errors] == [LockLost, LockLost]
    assert store.leases == {}


async def test_a_close_ends_the_wait_for_a_new_lease(make, store):
    client = make()
    taking = await waiting(Queue(client, "mails").take(ttl=3).acquire())
    await store.member.crash()
    # By now the lease of 3 s is lost, and the consumer is asking for a new one.
    await asyncio.sleep(7)

    await client.close()

    with pytest.raises(Closed):
        await taking


@pytest.mark.parametrize(
    ("call", "ttl_s"),
    [
        (lambda queue: queue.take(ttl=3).acquire(), 3),
        (lambda queue: queue.take(ttl=60).acquire(), 10),
        (lambda queue: queue.get(), 10),
    ],
)
async def test_a_place_in_line_lasts_for_the_claims_ttl_but_at_most_ten_seconds(make, store, call, ttl_s):
    consumer = await waiting(call(Queue(make(), "mails")))

    [place] = places_in_line(store)

    assert store.leases[place.lease].ttl_s == ttl_s
    consumer.cancel()
    await asyncio.wait([consumer])


@pytest.mark.parametrize("method", ["take", "get"])
async def test_a_consumer_behind_a_dead_one_takes_a_free_item_instead_of_timing_out(make, method):
    client = make()
    queue = Queue(client, "mails")
    # This is the place of a dead consumer of any release: a key under a lease that nobody renews.
    lease = await client.grant_lease(10)
    await client.put(LINE + b"%x" % lease.id, "", lease=lease.id)
    consumer = await waiting(queue.take(timeout=3).acquire() if method == "take" else queue.get(timeout=3))

    await queue.put("ada")

    assert (await consumer).value == b"ada"


@pytest.mark.parametrize(("timeout", "took_s"), [(0.1, 1), (1, 1), (3, 3), (0, 5), (60, 5)])
async def test_get_keeps_to_its_timeout_in_an_outage(make, store, timeout, took_s):
    """The first look gets at least a second. The client's timeout of 5 s applies too, and alone with `timeout=0`."""
    queue = Queue(make(), "mails")
    await queue.put("ada")
    store.cluster.network.cut(store.member.name, "clients", 100)
    began_at = now()

    with pytest.raises(DeadlineExceeded) as raised:
        await queue.get(timeout=timeout)

    assert raised.value.code != "QUEUE_EMPTY"
    assert now() - began_at == pytest.approx(took_s, abs=0.1)


async def test_get_takes_one_more_second_if_the_outage_begins_during_its_wait(make, store):
    began_at = now()
    getting = await waiting(Queue(make(), "mails").get(timeout=1))

    store.cluster.network.cut(store.member.name, "clients", 100)

    with pytest.raises(DeadlineExceeded, match="the cluster is not responding"):
        await getting
    assert now() - began_at == pytest.approx(2, abs=0.1)


async def test_get_awaits_a_removal_that_outlasts_its_timeout(make, monkeypatch):
    client = make()
    queue = Queue(client, "mails")
    await queue.put("ada")

    async def delay_answers_to_writes(send, *, writes):
        result = await send()
        await asyncio.sleep(4 if writes else 0)
        return result

    monkeypatch.setattr(client, "request", delay_answers_to_writes)

    assert (await queue.get(timeout=1)).text == "ada"
