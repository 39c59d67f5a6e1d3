"""When a recipe's wait times out, its error mentions an outage if there is one, and only then.

`virtual` is a cluster of real nodes in virtual time. `virtual.network.cut` holds back a node's answers for some
seconds, and `virtual.loop.stall` pauses the clients' process.
"""

import asyncio

import pytest

from raftkv import DeadlineExceeded, LockTimeout
from raftkv.recipes import Barrier, Counter, DoubleBarrier, Queue, RateLimit, ReadWriteLock, Saga, Semaphore, once

OUTAGE = "the cluster is not responding"


async def wait_for_permit(client, timeout):
    await Semaphore(client, "database", 1, ttl=100).permit().acquire()
    await Semaphore(client, "database", 1, ttl=100).permit().acquire(timeout=timeout)


async def wait_for_writer(client, timeout):
    await ReadWriteLock(client, "table", ttl=100).write().acquire()
    await ReadWriteLock(client, "table", ttl=100).read().acquire(timeout=timeout)


async def wait_for_barrier(client, timeout):
    await Barrier(client, "gate").close()
    await Barrier(client, "gate").wait(timeout=timeout)


async def wait_for_other_call(client, timeout):
    @once(client, key=lambda: "order-17", timeout=timeout, ttl=100)
    async def charge():
        await asyncio.sleep(1000)

    first_call = asyncio.create_task(charge())
    await asyncio.sleep(0.1)
    try:
        await charge()
    finally:
        first_call.cancel()


# Each wait finds that it must wait, and is listed with the class and the code of its timeout.
WAITS = {
    "permit": (wait_for_permit, LockTimeout, "LOCK_TIMEOUT"),
    "read lock": (wait_for_writer, LockTimeout, "LOCK_TIMEOUT"),
    "double barrier": (lambda c, t: DoubleBarrier(c, "round", 2, 100).acquire(timeout=t), LockTimeout, "LOCK_TIMEOUT"),
    "take": (lambda c, t: Queue(c, "mails").take(ttl=100).acquire(timeout=t), LockTimeout, "LOCK_TIMEOUT"),
    "once": (wait_for_other_call, LockTimeout, "LOCK_TIMEOUT"),
    "get": (lambda c, t: Queue(c, "mails").get(timeout=t), DeadlineExceeded, "QUEUE_EMPTY"),
    "barrier": (wait_for_barrier, DeadlineExceeded, "BARRIER_CLOSED"),
    "saga": (lambda c, t: Saga(c, "orders").wait("order-17", timeout=t), DeadlineExceeded, "DEADLINE_EXCEEDED"),
}
# Each of these waits would end with its first answer.
SHORT_WAITS = {
    "open barrier": lambda client: Barrier(client, "gate").wait(timeout=1),
    "saga": lambda client: Saga(client, "orders").wait("order-17", timeout=1),
    "full rate limit": lambda client: RateLimit(client, "api", 100).acquire(timeout=1),
    "full rate limit whose request fails": lambda client: RateLimit(client, "api", 100).acquire(timeout=3),
}


@pytest.fixture
def client(virtual):
    """Start three nodes, and yield a client that is connected to them."""
    virtual.run(virtual.start(3))
    client = virtual.client()
    virtual.run(client.put("warm", "up"))
    yield client
    virtual.run(client.close())


async def lose_quorum(virtual):
    for member in virtual.members[:2]:
        await member.crash()


async def fall_silent(virtual):
    for member in virtual.members:
        virtual.network.cut(member.name, "clients", 1000)


@pytest.mark.parametrize("kind", WAITS)
@pytest.mark.parametrize("timeout", [0.1, 3])
async def test_a_timeout_on_a_healthy_cluster_names_no_outage(client, kind, timeout):
    wait, error_class, code = WAITS[kind]

    with pytest.raises(error_class) as raised:
        await wait(client, timeout)

    assert raised.value.code == code
    assert "cluster" not in str(raised.value)


@pytest.mark.parametrize("kind", WAITS)
async def test_a_pause_of_the_waiting_process_is_no_outage(virtual, client, kind):
    wait, error_class, code = WAITS[kind]
    waiter = asyncio.create_task(wait(client, 3))
    await asyncio.sleep(1)

    virtual.loop.stall(4)

    with pytest.raises(error_class) as raised:
        await waiter
    assert raised.value.code == code
    assert "cluster" not in str(raised.value)


@pytest.mark.parametrize("kind", WAITS)
@pytest.mark.parametrize("begin_outage", [lose_quorum, fall_silent])
async def test_an_outage_during_a_wait_changes_only_the_message(virtual, client, kind, begin_outage):
    wait, error_class, code = WAITS[kind]
    waiter = asyncio.create_task(wait(client, 3))
    await asyncio.sleep(1)

    await begin_outage(virtual)

    with pytest.raises(error_class, match=OUTAGE) as raised:
        await waiter
    assert raised.value.code == code


@pytest.mark.parametrize("kind", SHORT_WAITS)
@pytest.mark.parametrize("begin_outage", [lose_quorum, fall_silent])
async def test_a_wait_without_any_answer_has_the_code_no_answer(virtual, client, kind, begin_outage):
    await begin_outage(virtual)

    with pytest.raises(DeadlineExceeded, match=OUTAGE) as raised:
        await SHORT_WAITS[kind](client)

    assert raised.value.code == "NO_ANSWER"


async def test_a_get_that_is_second_in_line_reports_an_outage_as_a_lock_does(virtual, client):
    first = asyncio.create_task(Queue(client, "mails").get())
    await asyncio.sleep(0.5)
    second = asyncio.create_task(Queue(client, "mails").get(timeout=3))
    await asyncio.sleep(0.5)

    await fall_silent(virtual)

    with pytest.raises(DeadlineExceeded, match=OUTAGE) as raised:
        await second
    assert raised.value.code == "NO_ANSWER"
    first.cancel()
    await asyncio.wait([first])


async def test_a_counter_does_not_blame_contention_while_an_earlier_add_gets_no_answer(virtual, client):
    stock = Counter(client, "stock")
    await fall_silent(virtual)
    first = asyncio.create_task(stock.add(1, timeout=3))
    await asyncio.sleep(0)

    with pytest.raises(DeadlineExceeded, match=OUTAGE):
        await stock.add(1, timeout=0.5)

    with pytest.raises(DeadlineExceeded):
        await first


@pytest.mark.parametrize("timeout", [0, 0.0001, 3])
async def test_an_empty_rate_limit_names_no_outage_even_if_a_request_is_in_flight(client, timeout):
    """The only token is spent. The shortest timeouts end before the node's answer can have arrived."""
    await RateLimit(client, "api", 1, per=3600).acquire()

    with pytest.raises(DeadlineExceeded, match="the rate limit 'api' did not allow the call") as raised:
        await RateLimit(client, "api", 1, per=3600).acquire(timeout=timeout)

    assert raised.value.code == "RATE_LIMITED"


async def test_a_rate_limit_names_no_outage_that_is_over(virtual, client):
    limit = RateLimit(client, "api", 1, per=3600)
    await limit.acquire()
    await asyncio.sleep(2)
    await fall_silent(virtual)
    with pytest.raises(DeadlineExceeded, match=OUTAGE):
        await limit.acquire(timeout=0)

    virtual.network.heal()
    await asyncio.sleep(30)

    with pytest.raises(DeadlineExceeded, match="did not allow the call"):
        await limit.acquire(timeout=0)
