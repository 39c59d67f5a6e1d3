"""Permits, read and write locks, claims of queue items, and places in a double barrier.

They are granted in order and without a thundering herd, and survive cancellations, lost answers and lost leases.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. The client is a
`CountingClient`, whose `reads` counts all its requests for keys. `store.items` and `store.leases` show the keys and
leases on the node, the latter as the `Lease` objects of their clients. `store.expire(lease)` tells the holder that the
lease is lost, and ends the lease on the node. `store.end_lease` ends a lease without telling the holder, and
`lease.let_run_out()` only tells the holder. After `store.lose = n`, the next n writes are executed but raise
OutcomeUnknown. `quiet(ms)` sleeps, by default for 60 ms, so that all pending work settles.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftkv.client import (
    AsyncClient,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    InvalidRequest,
    Lease,
    LockLost,
    LockState,
    LockTimeout,
    OutcomeUnknown,
    Put,
    RaftkvError,
    RangeResult,
    Unavailable,
)
from raftkv.recipes import DoubleBarrier, Queue, ReadWriteLock, Semaphore
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition, RecipeLock
from tests.support.waiting import eventually
from tests.unit.recipes.store import CountingClient, Store, quiet

Make = Callable[[], CountingClient]
KINDS: dict[str, Callable[[AsyncClient], RecipeLock]] = {
    "permit": lambda client: Semaphore(client, "x", 1).permit(),
    "read": lambda client: ReadWriteLock(client, "x").read(),
    "write": lambda client: ReadWriteLock(client, "x").write(),
    "claim": lambda client: Queue(client, "x").take(),
}
EXCLUSIVE = [name for name in KINDS if name != "read"]


async def prepare(client: CountingClient, kind: str) -> None:
    """Put an item into the queue if this kind of lock needs one to claim."""
    if kind == "claim":
        await Queue(client, "x").put("job")


def lease_of(lock: RecipeLock, store: Store) -> Lease:
    return store.leases[store.items[lock.key].lease]


def leftovers(store: Store) -> list[bytes]:
    """Return the keys that are attached to leases, which are those of holders and waiters."""
    return [item.key for item in store.items.values() if item.lease]


# --- order, and who wakes ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", EXCLUSIVE)
async def test_waiters_hold_in_the_order_in_which_they_came(kind: str, make: Make) -> None:
    """Five waiters line up behind a holder, or at an empty queue, before any of them can proceed."""
    holder = None if kind == "claim" else await KINDS[kind](make()).acquire()
    order: list[int] = []

    async def work(number: int) -> None:
        async with KINDS[kind](make()):
            order.append(number)
            await quiet(5)

    async with asyncio.timeout(10), asyncio.TaskGroup() as group:
        for number in range(5):
            group.create_task(work(number))
            await quiet()
        assert order == []
        if holder is None:
            for _ in range(5):
                await Queue(make(), "x").put("job")
                await quiet()
        else:
            await holder.release()
    assert order == list(range(5))


@pytest.mark.slow
@pytest.mark.parametrize("waiters", [3, 30])
async def test_a_free_permit_wakes_two_waiters_however_many_there_are(waiters: int, make: Make, monkeypatch) -> None:
    """The waiters use watches, as they do on etcd."""
    monkeypatch.setattr(RecipeAcquisition, "wait_on_server", AsyncMock(return_value=False))
    holders = [await Semaphore(make(), "x", 2).permit().acquire() for _ in range(2)]
    clients = [make() for _ in range(waiters)]
    tasks = []
    for client in clients:
        tasks.append(asyncio.create_task(Semaphore(client, "x", 2).permit().acquire()))
        await quiet(20)
    before = [client.reads for client in clients]
    await holders[0].release()
    await quiet()
    asked = [client.reads - old for client, old in zip(clients, before, strict=True)]
    assert tasks[0].done()
    # The first waiter gets the permit, and the second reads because it has become the first.
    assert [number for number, count in enumerate(asked) if count] == [0, 1]
    assert sum(asked) <= 4
    await cancel(tasks)


@pytest.mark.parametrize("kind", ["write", "claim"])
async def test_a_release_wakes_one_waiter_however_many_there_are(kind: str, make: Make) -> None:
    await prepare(make(), kind)
    holder = await KINDS[kind](make()).acquire()
    clients = [make() for _ in range(20)]
    tasks = []
    for client in clients:
        tasks.append(asyncio.create_task(KINDS[kind](client).acquire()))
        await quiet(30)
    before = [client.reads for client in clients]
    await holder.release()
    await quiet()
    asked = [client.reads - old for client, old in zip(clients, before, strict=True)]
    assert tasks[0].done()
    # The second consumer in the line of a queue becomes the first, and reads.
    assert [number for number, count in enumerate(asked) if count] == ([0] if kind == "write" else [0, 1])
    await cancel(tasks)


async def test_a_waiter_that_leaves_is_skipped(make: Make, store: Store) -> None:
    holder = await Semaphore(make(), "x", 1).permit().acquire()
    tasks = []
    for _ in range(4):
        tasks.append(asyncio.create_task(Semaphore(make(), "x", 1).permit().acquire()))
        await quiet(20)
    await cancel(tasks[:2])
    await quiet()
    await holder.release()
    await quiet()
    assert [task.done() for task in tasks] == [True, True, True, False]
    await (await tasks[2]).release()
    await (await tasks[3]).release()
    assert leftovers(store) == []


async def test_readers_hold_together_and_do_not_overtake_a_writer(make: Make) -> None:
    first = await ReadWriteLock(make(), "x").read().acquire()
    await ReadWriteLock(make(), "x").read().acquire(timeout=20)
    writer = asyncio.create_task(ReadWriteLock(make(), "x").write().acquire())
    await quiet()
    late = asyncio.create_task(ReadWriteLock(make(), "x").read().acquire())
    await quiet()
    await first.release()
    await quiet()
    # The second reader still holds up the writer, and the late reader waits behind the writer.
    assert not writer.done()
    assert not late.done()
    await cancel([writer])
    await quiet()
    # A writer that has left holds up no reader.
    assert late.done()


async def cancel(tasks: list[asyncio.Task[RecipeLock]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


# --- cancellation, lost answers ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("contended", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_cancellation_at_any_moment_leaves_nothing_behind(
    kind: str, contended: bool, make: Make, store: Store
) -> None:
    """An acquisition is cancelled after 0 to 59 iterations of the event loop. No key and no lease stays."""
    await prepare(make(), kind)
    first, second = await connected(make()), await connected(make())
    outcomes = set()
    for moment in range(60):
        holder = await KINDS["write" if kind == "read" else kind](first).acquire() if contended else None
        task = asyncio.create_task(KINDS[kind](second).acquire())
        await quiet_exactly(moment)
        if holder is not None:
            await holder.release()
            await quiet_exactly(moment // 2)
        task.cancel()
        try:
            held = await task
        except asyncio.CancelledError:
            outcomes.add("cancelled")
        else:
            outcomes.add("held")
            await held.release()
        await quiet()
        assert leftovers(store) == []
        assert store.leases == {}
    assert outcomes == {"cancelled", "held"}, "the moments do not span the whole acquisition"
    async with KINDS[kind](make()) as held:
        held.check()


async def connected(client: CountingClient) -> CountingClient:
    """Make one request, so that the client is connected, and return the client."""
    await client.delete("none")
    return client


async def quiet_exactly(turns: int) -> None:
    """Let the event loop run for this many iterations."""
    for _ in range(turns):
        await asyncio.sleep(0)


@pytest.mark.parametrize("lost", [1, 2, 3])
@pytest.mark.parametrize("kind", KINDS)
async def test_entering_succeeds_although_answers_are_lost(kind: str, lost: int, make: Make, store: Store) -> None:
    await prepare(make(), kind)
    store.lose = lost
    held = await KINDS[kind](make()).acquire()
    assert store.lose == 0
    assert store.items[held.key].create_revision == held.fence
    await make().put("data", "1", guards=[held.guard()])
    await held.release()
    assert leftovers(store) == []


@pytest.mark.parametrize("lost", [0, 1, 2])
async def test_a_job_is_done_once_although_answers_are_lost(lost: int, make: Make, store: Store) -> None:
    queue = Queue(make(), "x")
    await queue.put("job")
    async with queue.take() as job:
        store.lose = lost
        await job.done(Put("result", job.value))
    assert store.items[b"result"].version == 1
    assert await queue.size() == 0
    await quiet()
    assert leftovers(store) == []


async def test_a_job_whose_claim_is_lost_is_not_done(make: Make, store: Store) -> None:
    queue = Queue(make(), "x")
    await queue.put("job")
    job = await queue.take().acquire()
    # The claim's key is deleted, and its holder has not noticed that yet.
    await make().delete(job.key)
    with pytest.raises(LockLost):
        await job.done(Put("result", "1"))
    assert b"result" not in store.items
    assert await queue.size() == 1


@pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt, SystemExit])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_block_left_with_an_error_has_released_it(
    kind: str, error: type[BaseException], make: Make, store: Store
) -> None:
    """The release is complete when the error leaves the block, because the event loop may end right afterwards."""
    await prepare(make(), kind)
    with pytest.raises(error):
        async with KINDS[kind](make()):
            raise error
    assert store.leases == {}


async def test_a_job_whose_body_fails_is_free_again(make: Make) -> None:
    queue = Queue(make(), "x")
    await queue.put("job")
    with pytest.raises(ZeroDivisionError):
        async with queue.take():
            raise ZeroDivisionError
    assert (await queue.get(timeout=20)).value == b"job"


# --- loss -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", KINDS)
async def test_a_loss_cancels_the_body_and_is_raised(kind: str, make: Make, store: Store) -> None:
    await prepare(make(), kind)
    held = KINDS[kind](make())
    guards = []
    reached: list[str] = []

    async def hold() -> None:
        async with held:
            guards.append(held.guard())
            lease_of(held, store).let_run_out()
            reached.append("lost")
            assert held.state is LockState.LOST
            assert held.remaining() == 0
            assert held.lost.is_set()
            await asyncio.sleep(60)
            reached.append("too far")

    with pytest.raises(LockLost):
        await hold()
    assert reached == ["lost"]
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    await eventually(lambda: not leftovers(store))
    with pytest.raises(LockLost):
        await make().put("data", "1", guards=guards)
    # The object stays in the state LOST until it is acquired again.
    assert held.state is LockState.LOST
    with pytest.raises(LockLost):
        await held.release()
    async with asyncio.timeout(10), held:
        assert held.fence > guards[0].token
    assert held.state is LockState.IDLE


async def test_a_loss_that_release_has_raised_is_not_raised_again(make: Make, store: Store) -> None:
    async with Semaphore(make(), "x", 1).permit() as held:
        # The last renewal now seems an hour old, so the lease has run out, but nothing has noticed that yet.
        lease_of(held, store)._confirmed -= 3600
        with pytest.raises(LockLost):
            await held.release()
    assert held.state is LockState.LOST


async def test_a_body_that_notices_the_loss_itself_is_not_cancelled_too(make: Make) -> None:
    """`done` raises LockLost in the block's own task. A cancellation on top would hit the code after the block."""
    await Queue(make(), "x").put("job")

    async def work() -> None:
        async with Queue(make(), "x").take() as job:
            await make().delete(job.key)
            await job.done()

    with pytest.raises(LockLost):
        await work()
    await asyncio.sleep(0)
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


class Blind(CountingClient):
    """A client whose reads and watches raise `failure` while that is set. `reads` also counts its watches."""

    failure: RaftkvError | None = None

    async def range(self, *arguments: Any, **more: Any) -> RangeResult:
        found = await super().range(*arguments, **more)
        if self.failure is not None:
            raise self.failure
        return found

    def watch(self, *arguments: Any, **more: Any) -> Any:
        self.reads += 1
        if self.failure is not None:
            raise self.failure
        return super().watch(*arguments, **more)


@pytest.mark.parametrize("failure", [Unavailable("nobody is there"), InvalidRequest("permission denied")])
async def test_a_deleted_key_is_noticed_after_a_time_without_answers(failure: RaftkvError, store: Store) -> None:
    """The holder's first attempt to watch its key fails. It must try again, and then notice the key's deletion."""
    client = Blind(store)
    held = await Semaphore(client, "x", 1, ttl=0.1).permit().acquire()
    client.failure = failure
    before = client.reads
    async with asyncio.timeout(10):
        await eventually(lambda: client.reads != before)
        client.failure = None
        await client.delete(held.key)
        await held.lost.wait()
    await quiet()
    # A lease whose key is gone is not kept alive.
    assert store.leases == {}


async def test_callbacks_are_called_after_a_loss_but_not_after_a_release(make: Make, store: Store) -> None:
    told: list[int] = []
    held = await Semaphore(make(), "x", 1).permit().acquire()
    held.when_lost(lambda: told.append(0))
    await held.release()
    assert told == []
    await held.acquire()
    for number in (1, 2):
        held.when_lost(lambda number=number: told.append(number))  # type: ignore[misc]
    await store.expire(lease_of(held, store))
    assert told == [1, 2]


async def test_a_cancellation_takes_precedence_over_a_loss_not_noticed_yet(make: Make, store: Store) -> None:
    held = Semaphore(make(), "x", 1).permit()

    async def hold() -> None:
        async with held:
            await asyncio.sleep(60)

    task = asyncio.create_task(hold())
    await quiet()
    # The last renewal now seems an hour old, so the lease has run out, but nothing has noticed that yet.
    lease_of(held, store)._confirmed -= 3600
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize("kind", KINDS)
async def test_a_release_that_is_cancelled_is_completed_in_the_background(kind: str, make: Make, store: Store) -> None:
    await prepare(make(), kind)
    client = make()
    for moment in range(12):
        held = await KINDS[kind](client).acquire()
        task = asyncio.create_task(held.release())
        await quiet_exactly(moment + 1)
        task.cancel()
        await asyncio.wait([task])
        await quiet()
        assert store.leases == {}


async def test_a_cancellation_takes_precedence_over_a_loss_at_the_same_time(make: Make, store: Store) -> None:
    held = Semaphore(make(), "x", 1).permit()

    async def hold() -> None:
        async with held:
            await asyncio.sleep(60)

    task = asyncio.create_task(hold())
    await quiet()
    task.cancel()
    await store.expire(lease_of(held, store))
    with pytest.raises(asyncio.CancelledError):
        await task
    await quiet()
    assert leftovers(store) == []


@pytest.mark.parametrize("kind", ["permit", "write"])
async def test_a_waiter_whose_lease_ends_raises_and_the_queue_moves_on(kind: str, make: Make, store: Store) -> None:
    holder = await KINDS[kind](make()).acquire()
    before = set(store.leases)
    waiter = asyncio.create_task(KINDS[kind](make()).acquire())
    await quiet()
    for id in sorted(set(store.leases) - before):
        await store.expire(store.leases[id])
    with pytest.raises(LockLost):
        async with asyncio.timeout(10):
            await waiter
    after = asyncio.create_task(KINDS[kind](make()).acquire())
    await quiet()
    await holder.release()
    async with asyncio.timeout(10):
        await after


async def test_a_lease_that_ends_while_entering_gives_no_permit(make: Make, store: Store) -> None:
    """The lease ends after 0 to 39 iterations of the event loop. `acquire` raises, or the permit is already lost."""
    client = await connected(make())
    for moment in range(40):
        held = Semaphore(client, "x", 1).permit()
        task = asyncio.create_task(held.acquire())
        await quiet_exactly(moment)
        leases = list(store.leases.values())
        for lease in leases:
            await store.expire(lease)
        try:
            await task
        except LockLost:
            continue
        # At the earliest moments, no lease has been granted yet, so the acquisition succeeds.
        assert not leases or held.state is LockState.LOST
        if held.state is LockState.HELD:
            await held.release()


@pytest.mark.parametrize("kind", ["permit", "read", "write"])
async def test_a_waiter_that_has_not_noticed_the_end_of_its_lease_does_not_enter(
    kind: str, make: Make, store: Store
) -> None:
    """A waiter must check that its own key still exists when its turn comes. etcd's recipes once did not."""
    holder = await KINDS["permit" if kind == "permit" else "write"](make()).acquire()
    before = set(store.leases)
    waiter = asyncio.create_task(KINDS[kind](make()).acquire())
    await quiet()
    for id in sorted(set(store.leases) - before):
        await store.end_lease(id)
    await quiet()
    await holder.release()
    with pytest.raises(LockLost):
        async with asyncio.timeout(10):
            await waiter


# --- time, and bad input ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", EXCLUSIVE)
async def test_a_waiter_that_times_out_leaves_the_queue(kind: str, make: Make, store: Store) -> None:
    await prepare(make(), kind)
    async with KINDS[kind](make()) as held:
        with pytest.raises(LockTimeout):
            await KINDS[kind](make()).acquire(timeout=0.05)
        await quiet()
        assert leftovers(store) == [held.key]


async def test_a_cluster_that_does_not_answer_is_not_taken_for_another_holder(make: Make, store: Store) -> None:
    # The node is frozen for 60 s.
    store.member.loop.stall(60)
    with pytest.raises(DeadlineExceeded, match="the cluster did not answer") as caught:
        await Semaphore(make(), "x", 1).permit(timeout=0.05).acquire()
    assert not isinstance(caught.value, LockTimeout)


async def test_one_object_is_held_once_at_a_time(make: Make) -> None:
    permit = await Semaphore(make(), "x", 2).permit().acquire()
    with pytest.raises(ConfigError):
        await permit.acquire()
    await permit.release()
    with pytest.raises(LockLost):
        await permit.release()


@pytest.mark.parametrize("name", ["", "/", "a/", ".hidden", "a/.semaphore/place"])
async def test_names_that_could_collide_are_refused(name: str, make: Make) -> None:
    for recipe in (
        lambda: Semaphore(make(), name, 1),
        lambda: ReadWriteLock(make(), name),
        lambda: Queue(make(), name),
    ):
        with pytest.raises(ConfigError):
            recipe()


@pytest.mark.parametrize("permits", [0, -1, 10_001, True, 2.0, "3"])
async def test_invalid_numbers_of_permits_are_refused(permits: int, make: Make) -> None:
    with pytest.raises(ConfigError):
        Semaphore(make(), "x", permits)
    with pytest.raises(ConfigError):
        DoubleBarrier(make(), "x", permits)


async def test_a_different_number_of_permits_is_refused(make: Make) -> None:
    await (await Semaphore(make(), "x", 3).permit().acquire()).release()
    with pytest.raises(ConfigError, match=r"'x' was created with permits=3, not 4\. Pass allow_change=True to use 4"):
        await Semaphore(make(), "x", 4).permit().acquire()
    assert await Semaphore(make(), "x", 3).holders() == ()


@pytest.mark.parametrize(("stored", "shown"), [(b"2", "2"), (b"\xff\n", r"b'\xff\n'")])
async def test_a_recipe_without_allow_change_names_only_its_key(stored: bytes, shown: str, make: Make) -> None:
    await make().put("a/b/.double-barrier/parties", stored)
    with pytest.raises(ConfigError) as caught:
        await DoubleBarrier(make(), "a/b", 3).acquire()
    assert str(caught.value) == (
        f"parties: 'a/b' was created with parties={shown}, not 3. "
        "To change the stored value, delete the key 'a/b/.double-barrier/parties' while 'a/b' is not in use."
    )


async def test_a_key_that_is_not_text_is_named_as_bytes(make: Make) -> None:
    await make().put(key := b"\xff/.double-barrier/parties", "2")
    with pytest.raises(ConfigError) as caught:
        await DoubleBarrier(make(), b"\xff", 3).acquire()
    assert f"delete the key {key!r} " in str(caught.value)


@pytest.mark.parametrize("bad", [0, -1, float("nan"), float("inf"), 1e12])
async def test_invalid_ttls_and_timeouts_are_refused(bad: float, make: Make) -> None:
    with pytest.raises(ConfigError):
        Semaphore(make(), "x", 1, bad).permit()
    with pytest.raises(ConfigError):
        # 0 and 1e12 are valid timeouts, so those cases try a negative one.
        Semaphore(make(), "x", 1).permit(timeout=bad if bad not in (0, 1e12) else -1)


# --- parties ----------------------------------------------------------------------------------------------------------


async def test_parties_come_and_go_together_with_few_reads(make: Make) -> None:
    parties = 20
    clients = [make() for _ in range(parties)]
    inside = 0
    finished = 0

    async def take_part(client: CountingClient) -> None:
        nonlocal inside, finished
        async with DoubleBarrier(client, "x", parties):
            inside += 1
            await quiet(10)
            assert inside == parties
            # One party stays longer, and the others must wait for it when they leave.
            if client is clients[0]:
                await quiet(500)
            finished += 1
        assert finished == parties

    async with asyncio.timeout(20), asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(take_part(client))
    # The number of requests is linear in the number of parties. A quadratic one would reach this bound.
    assert sum(client.reads for client in clients) < 20 * parties


async def test_a_party_too_many_is_refused_and_a_dead_one_can_be_replaced(make: Make, store: Store) -> None:
    both = await asyncio.gather(*(DoubleBarrier(make(), "x", 2).acquire() for _ in range(2)))
    with pytest.raises(ConditionFailed) as caught:
        await DoubleBarrier(make(), "x", 2).acquire()
    assert caught.value.code == "BARRIER_FULL"
    await quiet()
    await store.expire(lease_of(both[0], store))
    third = await DoubleBarrier(make(), "x", 2).acquire(timeout=20)
    async with asyncio.timeout(10):
        await asyncio.gather(third.leave(), both[1].leave())


async def test_a_party_whose_lease_ends_while_it_leaves_is_lost(make: Make, store: Store) -> None:
    """The oldest party keeps its key until the others have left, so its lease can end during `leave`."""
    parties = await asyncio.gather(*(DoubleBarrier(make(), "x", 2).acquire() for _ in range(2)))
    oldest = min(parties, key=lambda party: party.fence)
    lease = lease_of(oldest, store)
    leaving = asyncio.create_task(oldest.leave())
    await quiet()
    await store.expire(lease)
    with pytest.raises(LockLost):
        await leaving
    assert oldest.state is LockState.LOST


async def test_a_party_that_dies_inside_does_not_hold_up_the_others(make: Make, store: Store) -> None:
    parties = await asyncio.gather(*(DoubleBarrier(make(), "x", 3).acquire() for _ in range(3)))
    dying, *survivors = parties
    assert dying.held
    leaving = [asyncio.create_task(party.leave()) for party in survivors]
    await quiet()
    assert not any(task.done() for task in leaving)
    await store.expire(lease_of(dying, store))
    async with asyncio.timeout(10):
        await asyncio.gather(*leaving)

    # The next round must again wait for three parties.
    async with asyncio.timeout(10):
        early = asyncio.create_task(DoubleBarrier(make(), "x", 3).acquire())
        await quiet()
        assert not early.done()
        rest = [DoubleBarrier(make(), "x", 3).acquire() for _ in range(2)]
        await asyncio.gather(early, *rest)


async def test_leaving_one_by_one_wakes_each_party_once(make: Make) -> None:
    clients = [make() for _ in range(20)]
    parties = await asyncio.gather(*(DoubleBarrier(client, "x", 20).acquire() for client in clients))
    before = sum(client.reads for client in clients)
    leaving = []
    for party in sorted(parties, key=lambda party: party.fence):
        leaving.append(asyncio.create_task(party.leave()))
        await quiet(20)
    async with asyncio.timeout(10):
        await asyncio.gather(*leaving)
    # Each party needs a few requests. If every departure woke all waiting parties, they would need far more.
    assert sum(client.reads for client in clients) - before < 6 * len(parties)


async def test_a_party_that_leaves_slowly_does_not_wait_for_the_next_round(make: Make, store: Store) -> None:
    """A leaving party's reads are held back until two new parties have entered. It must not wait for those."""

    class Slow(CountingClient):
        gate = asyncio.Event()

        async def range(self, *arguments: Any, **more: Any) -> RangeResult:
            await self.gate.wait()
            return await super().range(*arguments, **more)

    slow = Slow(store)
    slow.gate.set()
    oldest = asyncio.create_task(DoubleBarrier(make(), "x", 2).acquire())
    await quiet(20)
    late = await DoubleBarrier(slow, "x", 2).acquire()
    leaving = asyncio.create_task(late.leave())
    await quiet()
    slow.gate.clear()
    await (await oldest).leave()
    await asyncio.gather(*(DoubleBarrier(make(), "x", 2).acquire() for _ in range(2)))
    slow.gate.set()
    async with asyncio.timeout(10):
        await leaving


@pytest.mark.parametrize("kind", ["permit", "read", "write"])
async def test_the_default_owner_is_host_and_pid(kind: str, make: Make, store: Store) -> None:
    async with KINDS[kind](make()) as lock:
        assert store.items[lock.key].text == f"{socket.gethostname()}:{os.getpid()}"


@pytest.mark.parametrize(("timeout", "text"), [(0, "is empty"), (2, "was empty: .* within 2 s")])
async def test_a_queue_without_items_says_that_it_is_empty(make, timeout, text):
    with pytest.raises(LockTimeout, match=f"queue 'mails' {text}") as raised:
        await Queue(make(), "mails").take(timeout=timeout).acquire()
    assert raised.value.code == "LOCK_TIMEOUT"


async def test_a_queue_recommends_only_an_encoding_that_it_accepts(make):
    with pytest.raises(TypeError, match=r"not dict; `raftkv.Json\(\).dumps` encodes"):
        await Queue(make(), "mails").put({})
    # Unlike a queue, a client has `put_json`, so its error may recommend that method.
    with pytest.raises(TypeError, match="put_json"):
        await make().put("key", {})


@pytest.mark.parametrize("kind", ["permit", "double barrier"])
async def test_a_waiter_stops_repeating_its_setting_once_its_lease_is_lost(make: Make, store: Store, kind: str) -> None:
    """The first write stores the number of permits or parties. Its retries must not hide an outage from the caller."""
    client = make()
    lock = Semaphore(client, "x", 1).permit() if kind == "permit" else DoubleBarrier(client, "x", 2)
    put = client.put

    async def lose_the_lease_and_the_answer(*args: Any, **options: Any) -> None:
        await put(*args, **options)
        [lease] = store.leases.values()
        lease.let_run_out()
        raise OutcomeUnknown("the answer was lost")

    client.put = AsyncMock(side_effect=lose_the_lease_and_the_answer)
    with pytest.raises(LockLost):
        await lock.acquire()
    assert client.put.await_count == 1
