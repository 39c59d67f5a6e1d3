"""A write inside a lock's block is guarded by that lock, unless it names its own guards.

`client` and `other` are clients of one real node in virtual time. `other.delete(lock.key)` takes a lock away, which the
holder does not notice for 2 s, so only the cluster can reject its writes.
"""

import asyncio
import contextlib

import pytest

from raftkv import (
    Branches,
    Closed,
    ConditionFailed,
    DeadlineExceeded,
    Get,
    InvalidRequest,
    Key,
    LockLost,
    NotLeading,
    Put,
    RequestTooLarge,
)
from raftkv.client.calls.caller import RpcCaller
from raftkv.client.methods import PUT
from raftkv.recipes import Bulkhead, Counter, DoubleBarrier, EventLog, Queue, ReadWriteLock, Semaphore

GUARDING = {
    "lock": lambda client: client.lock("x"),
    "leadership": lambda client: client.election("x").campaign("me"),
    "write lock": lambda client: ReadWriteLock(client, "x").write(),
    "read lock": lambda client: ReadWriteLock(client, "x").read(),
    "claim": lambda client: Queue(client, "x").take(),
}
NOT_GUARDING = {
    "permit": lambda client: Semaphore(client, "x", 1).permit(),
    "bulkhead": lambda client: Bulkhead(client, "x", 2, service="s", share=1).permit(),
    "barrier": lambda client: DoubleBarrier(client, "x", 1),
}
# Each of these changes a key that begins with "data".
WRITES = {
    "put": lambda client, **guards: client.put("data", "new", **guards),
    "put with ttl": lambda client, **guards: client.put("data", "new", ttl=60, **guards),
    "put if absent": lambda client, **guards: client.put("data2", "new", if_absent=True, **guards),
    "put_json": lambda client, **guards: client.put_json("data", 1, **guards),
    "delete": lambda client, **guards: client.delete("data", **guards),
    "delete prefix": lambda client, **guards: client.delete("data", prefix=True, **guards),
    "txn": lambda client, **guards: client.txn(**guards).then(Put("data", "new")).commit(),
    "commit": lambda client, **guards: client.commit(Branches(then=(Put("data", "new"),)), **guards),
    "update": lambda client, **guards: client.update("data", lambda _: "new", **guards),
    "view": lambda client, **guards: client.with_options(namespace="da").put("ta", "new", **guards),
    "unary": lambda client, **guards: client.with_options(retry=None).put("data", "new", **guards),
    "Counter.add": lambda client, **guards: Counter(client, "data").add(**guards),
    "Counter.set": lambda client, **guards: Counter(client, "data").set(7, **guards),
    "EventLog.append": lambda client, **guards: EventLog(client, "data").append("event", **guards),
}


@pytest.fixture
def member(virtual):
    return virtual.run(virtual.start(1))[0]


@pytest.fixture
def client(virtual, member):
    client = virtual.client()
    virtual.run(Queue(client, "x").put("item"))
    virtual.run(client.put("data", "old"))
    yield client
    virtual.run(client.close())


@pytest.fixture
def other(virtual, member):
    client = virtual.client()
    yield client
    virtual.run(client.close())


@pytest.fixture
def slow_puts(monkeypatch):
    """Delay each put by 2 s on its way to the cluster, so that a later request overtakes it."""
    call = RpcCaller.call

    async def delayed(context, method, *arguments):
        if method is PUT:
            await asyncio.sleep(2)
        return await call(context, method, *arguments)

    monkeypatch.setattr(RpcCaller, "call", delayed)


async def data(client):
    return [(item.key, item.value) for item in await client.range("data", prefix=True)]


async def put_after(client, seconds):
    await asyncio.sleep(seconds)
    return await client.put("data", "new")


# --- which writes and which blocks ------------------------------------------------------------------------------------


@pytest.mark.parametrize("write", WRITES)
async def test_a_write_in_a_block_fails_after_a_loss_unless_it_waives_its_guards(client, other, write):
    async with client.lock("x") as lock:
        await other.delete(lock.key)

        with pytest.raises(LockLost, match="x/") as caught:
            await WRITES[write](client)
        assert await data(other) == [(b"data", b"old")]
        assert "guards=[]" in caught.value.__notes__[0]

        await WRITES[write](client, guards=[])
        assert await data(other) != [(b"data", b"old")]


@pytest.mark.parametrize("write", WRITES)
async def test_a_write_in_a_block_succeeds_while_the_lock_is_held(client, write):
    async with client.lock("x"):
        await WRITES[write](client)

    assert await data(client) != [(b"data", b"old")]


@pytest.mark.parametrize("kind", [*GUARDING, *NOT_GUARDING])
async def test_only_locks_leaderships_and_claims_guard_their_blocks(client, other, kind):
    with contextlib.suppress(LockLost):
        async with {**GUARDING, **NOT_GUARDING}[kind](client) as held:
            await other.delete(held.key)
            await client.put("data", "new")

    assert (await other.get("data")).text == ("old" if kind in GUARDING else "new")


async def test_a_decorated_function_is_guarded(client, other):
    @client.lock("account")
    async def deposit():
        await other.delete("account/", prefix=True)
        await client.put("data", "new")

    with pytest.raises(LockLost):
        await deposit()

    assert (await other.get("data")).text == "old"


async def test_explicit_guards_replace_the_default(client, other):
    explicit = await client.lock("explicit").acquire()
    async with client.lock("x") as lock:
        await other.delete(lock.key)

        await client.put("data", "new", guards=[explicit])


async def test_none_counts_as_an_omitted_argument(client, other):
    async with client.lock("x") as lock:
        await other.delete(lock.key)

        with pytest.raises(LockLost):
            await client.put("data", "new", guards=None)


async def test_reads_other_clients_and_locks_without_a_block_are_not_affected(client, other):
    acquired = await client.lock("acquired").acquire()
    await other.delete(acquired.key)
    await client.put("data", "outside")

    async with client.lock("x") as lock:
        await other.delete(lock.key)

        await other.put("data", "by another client")
        assert (await client.get("data")).text == "by another client"
        assert await client.get_many(["data"])
        assert await client.txn().when(Key("data").version > 0).then(Get("data")).commit()


async def test_a_compare_and_swap_loop_ends_at_a_loss(client, other):
    """The loop retries after ConditionFailed. It would spin for ever if a lost lock were one."""
    with pytest.raises(NotLeading):  # noqa: PT012
        async with client.election("x").campaign() as leadership:
            await other.delete(leadership.key)
            for _ in range(100):
                with contextlib.suppress(ConditionFailed):
                    await client.put("data", "new", if_revision=(await client.get("data")).mod_revision)


async def test_a_write_through_a_closed_client_raises_closed(client):
    with pytest.raises(LockLost):  # noqa: PT012
        async with client.lock("x"):
            with contextlib.suppress(asyncio.CancelledError):
                await client.close()
            with pytest.raises(Closed):
                await client.put("data", "new")


# --- nested blocks and the limits of a request ------------------------------------------------------------------------


@pytest.mark.parametrize("write", ["put", "update", "delete", "unary"])
@pytest.mark.parametrize(("depth", "lost"), [(2, 0), (2, 1), (9, 0), (9, 8), (100, 0)])
async def test_all_nested_blocks_count(client, other, write, depth, lost):
    async with contextlib.AsyncExitStack() as stack:
        locks = [await stack.enter_async_context(client.lock(f"x{n}")) for n in range(depth)]
        await WRITES[write](client)
        await other.delete(locks[lost].key)

        with pytest.raises(LockLost) as caught:
            await WRITES[write](client)

        assert caught.value.key == locks[lost].key


async def test_guards_that_do_not_fit_are_checked_in_the_client(client, other):
    """A request takes 128 comparisons, so the outermost of 150 locks does not travel with it."""
    with contextlib.suppress(LockLost):
        async with contextlib.AsyncExitStack() as stack:
            outermost, *_ = [await stack.enter_async_context(client.lock(f"x{n}")) for n in range(150)]
            await client.update("data", lambda _: "held")
            await client.delete(outermost.key, guards=[])

            await client.put("data", "lost")

    assert (await other.get("data")).text == "held"


@pytest.mark.parametrize("retry", [{}, {"retry": None}], ids=["session", "unary"])
@pytest.mark.parametrize("depth", [1, 12])
async def test_a_transaction_at_the_limit_of_operations_stays_valid(client, depth, retry):
    view = client.with_options(**retry)
    async with contextlib.AsyncExitStack() as stack:
        for n in range(depth):
            await stack.enter_async_context(client.lock(f"x{n}"))

        full = view.txn().when(Key("data").version > 0).then(*(Put(f"k{n}") for n in range(128)))
        assert await full.commit()
        with pytest.raises(InvalidRequest, match="too many operations"):
            await full.then(Put("one more")).commit()


async def test_a_put_at_the_limit_of_bytes_stays_valid(virtual):
    await virtual.start(1, max_request_bytes=10_000)
    async with virtual.client() as client:
        size = 10_000
        while True:
            with contextlib.suppress(RequestTooLarge):
                await client.put("k", b"." * (size := size - 1))
                break

        async with client.lock("x"):
            await client.put("k", b"," * size)
            with pytest.raises(RequestTooLarge):
                await client.put("k", b"," * (size + 1))


async def test_a_guarded_put_is_one_request(client):
    async with client.lock("x"), client.lock("y"):
        calls = client.stats().calls
        await client.put("data", "new")

        assert client.stats().calls == calls + 1


# --- how long a block counts ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", GUARDING)
async def test_a_lost_block_guards_its_tasks_but_not_the_code_after_it(client, other, kind):
    with pytest.raises(LockLost):  # noqa: PT012
        async with GUARDING[kind](client) as held:
            task = asyncio.create_task(put_after(client, 60))
            await other.delete(held.key)
            await asyncio.sleep(5)

    await client.put("data", "after the block")
    await asyncio.create_task(client.put("data", "in a later task"))
    with pytest.raises(LockLost):
        await task
    assert (await other.get("data")).text == "in a later task"


async def test_a_task_stays_guarded_if_only_its_rejected_write_has_shown_the_loss(client, other):
    async def insist():
        with pytest.raises(LockLost):
            await client.put("data", "new")
        await put_after(client, 60)

    async with client.lock("outer") as outer, client.lock("inner"):
        await other.delete(outer.key)
        task = asyncio.create_task(insist())
        await asyncio.sleep(0.5)

    with pytest.raises(LockLost, match="outer"):
        await task


@pytest.mark.parametrize("kind", ["lock", "claim"])
async def test_a_write_during_the_release_fails_if_the_release_finds_a_loss(client, other, kind):
    with pytest.raises(LockLost):  # noqa: PT012
        async with GUARDING[kind](client) as held:
            await other.revoke_lease((await other.get(held.key)).lease)
            task = asyncio.create_task(put_after(client, 0.00001))

    with pytest.raises(LockLost):
        await task
    assert (await other.get("data")).text == "old"


@pytest.mark.parametrize("kind", ["lock", "write lock", "read lock"])
async def test_a_task_of_a_lost_block_may_take_the_lock_anew(client, other, kind):
    async def again():
        await asyncio.sleep(10)
        async with GUARDING[kind](client):
            await client.put("data", "new")

    with pytest.raises(LockLost):  # noqa: PT012
        async with GUARDING[kind](client) as lock:
            task = asyncio.create_task(again())
            await other.delete(lock.key)
            await asyncio.sleep(5)

    await task


async def test_a_block_that_acquires_its_lost_lock_again_writes_under_the_new_token(client, other):
    async with client.lock("x") as lock:
        earlier_task = asyncio.create_task(put_after(client, 10))
        await other.delete(lock.key)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(5)

        await lock.acquire()
        await client.put("data", "under the new token")
        with pytest.raises(LockLost):
            await earlier_task
        await other.revoke_lease((await other.get(lock.key)).lease)
        with pytest.raises(LockLost):
            await client.put("data", "lost again")
        with pytest.raises(LockLost):
            await lock.release()
        await client.put("data", "after the release")


async def test_a_lost_block_that_ends_in_another_task_leaves_no_trace(client, other):
    """A generator's block is entered in its consumer's context, and asyncio closes it in a task of its own."""

    async def items():
        async with client.lock("x") as lock:
            yield lock

    generator = items()
    await other.delete((await anext(generator)).key)
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(5)
    await asyncio.create_task(generator.aclose())

    await client.put("data", "new")


async def hand_over(lock):
    lock.hand_over()


async def abandon(lock):
    lock.abandon()


@pytest.mark.parametrize(
    ("kind", "end"),
    [
        ("lock", lambda lock: lock.release()),
        ("lock", abandon),
        ("lock", hand_over),
        ("leadership", lambda leadership: leadership.resign()),
        ("claim", lambda job: job.done()),
        ("claim", lambda job: job.release()),
    ],
)
async def test_a_block_stops_counting_when_the_program_gives_its_lock_up(client, kind, end):
    async with GUARDING[kind](client) as held:
        task = asyncio.create_task(put_after(client, 60))
        await end(held)
        await asyncio.sleep(30)

        await client.put("data", "in the block")
        await task


@pytest.mark.usefixtures("slow_puts")
@pytest.mark.parametrize("ending", [None, ValueError, asyncio.CancelledError, SystemExit])
@pytest.mark.parametrize("kind", GUARDING)
async def test_a_lock_that_is_never_lost_rejects_no_write_however_its_block_ends(client, other, kind, ending):
    """One write is in flight when the block ends, one begins during the release, and one long after it."""
    with contextlib.suppress(ValueError, asyncio.CancelledError, SystemExit):
        async with GUARDING[kind](client) as held:
            key = held.key
            tasks = [asyncio.create_task(put_after(client, seconds)) for seconds in (0, 0.5, 60)]
            await asyncio.sleep(0.1)
            if ending is not None:
                raise ending

    await asyncio.gather(*tasks)
    assert await other.get(key) is None


@pytest.mark.usefixtures("slow_puts")
async def test_a_task_that_is_created_as_the_last_step_writes_before_the_release(client, other):
    async with client.lock("x"):
        task = asyncio.create_task(client.put("data", "new"))

    assert (await other.get("data")).text == "new"
    await task


@pytest.mark.usefixtures("slow_puts")
async def test_a_cancelled_block_keeps_its_lock_for_a_write_that_takes_longer_than_the_ttl(client):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.1), client.lock("x", ttl=1):
            task = asyncio.create_task(client.put("data", "new"))
            await asyncio.sleep(60)

    await task


@pytest.mark.usefixtures("slow_puts")
async def test_closing_the_client_lets_the_release_follow_the_writes_in_flight(client):
    async def hold():
        async with client.lock("x"):
            tasks.append(asyncio.create_task(client.put("data", "new")))
            await asyncio.sleep(60)

    tasks = [asyncio.create_task(hold())]
    await asyncio.sleep(1.6)
    await client.close()

    loss, written = await asyncio.gather(*tasks, return_exceptions=True)
    assert isinstance(loss, LockLost)
    assert written.revision


async def test_a_cancelled_claim_without_writes_in_flight_is_released_in_the_next_turn_of_the_loop(client):
    """A later release could be overtaken by the consumer's next `take`, which would then skip the item."""
    with contextlib.suppress(asyncio.CancelledError):
        async with Queue(client, "x").take():
            calls = client.stats().calls
            raise asyncio.CancelledError

    await asyncio.sleep(0)

    assert client.stats().calls == calls + 1


@pytest.mark.parametrize("is_write_cancelled", [False, True])
@pytest.mark.parametrize("kind", ["lock", "write lock", "claim"])
async def test_a_cancelled_block_with_a_write_in_flight_does_not_stand_in_its_own_client_s_way(
    client, monkeypatch, kind, is_write_cancelled
):
    """The put takes 0.5 s, and delays the release. The next acquisition has no time to wait, yet must succeed."""
    call = RpcCaller.call

    async def delayed(context, method, *arguments):
        if method is PUT:
            await asyncio.sleep(0.5)
        return await call(context, method, *arguments)

    monkeypatch.setattr(RpcCaller, "call", delayed)
    with contextlib.suppress(asyncio.CancelledError):
        async with GUARDING[kind](client):
            task = asyncio.create_task(client.put("data", "new"))
            await asyncio.sleep(0.1)
            if is_write_cancelled:
                task.cancel()
            raise asyncio.CancelledError

    again = await GUARDING[kind](client).acquire(timeout=0)

    assert again.held
    assert task.cancelled() if is_write_cancelled else (await task).revision


async def test_a_call_of_several_requests_may_outlast_its_block(client):
    """The update reads inside the block, and writes after the release."""
    async with client.lock("x"):
        tasks = [asyncio.create_task(Counter(client, "n").add()) for _ in range(5)]
        tasks += [asyncio.create_task(client.update("data", lambda item: item.value + b"!")) for _ in range(5)]
        built_inside = client.txn().then(Put("k", "v"))

    await asyncio.gather(*tasks, built_inside.commit())
    assert (await client.get("data")).text == "old!!!!!"


async def test_tasks_that_write_without_a_pause_do_not_hold_up_the_release(client, other):
    async def write_for_ever():
        while True:
            await client.put("data", "new")

    async with client.lock("x"):
        tasks = [asyncio.create_task(write_for_ever()) for _ in range(10)]
        await asyncio.sleep(0.01)

    assert await other.lock("x").holder() is None
    assert not any(task.done() for task in tasks)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_a_write_keeps_its_timeout_while_a_release_gets_no_answer(client, member):
    async def put_briefly():
        await asyncio.sleep(0.5)
        await client.put("data", "new", timeout=1)

    async with client.lock("x", ttl=60):
        task = asyncio.create_task(put_briefly())
        await member.crash()

    assert task.done()
    with pytest.raises(DeadlineExceeded, match="the write was not sent"):
        await task
    member.start()
