"""Locks: how they are lost, waited for and released."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import pytest

from raftkv._pb import kv_pb2
from raftkv.client import (
    AsyncClient,
    Closed,
    ConfigError,
    ConnectionState,
    DeadlineExceeded,
    Lock,
    LockLost,
    LockState,
    LockTimeout,
    OutcomeUnknown,
)
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import Tools, quiet
from tests.unit.client.leasing import Clock, LeasingNode, MakeClient

SHORT_S = 0.3  # a ttl after a third of which keys are watched; with a clock that stands still, no lease runs out


def delete(node: LeasingNode, key: bytes) -> None:
    node.cluster.delete(kv_pb2.DeleteRangeRequest(key=key))


async def happens(lock: Lock) -> None:
    async with asyncio.timeout(10):
        await lock.lost.wait()


# --- states -----------------------------------------------------------------------------------------------------------


async def test_a_lock_is_at_risk_after_half_its_ttl_and_held_again_after_a_renewal(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    node.renewing.clear()
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(4.4)
    assert lock.state is LockState.HELD
    await eventually(lambda: node.count("KeepAlive") == 1)
    clock.advance(0.2)
    assert lock.state is LockState.AT_RISK
    lock.check()
    node.renewing.set()
    await eventually(lambda: lock.state is LockState.HELD)
    assert lock.remaining() > 4
    assert not lock.lost.is_set()


async def test_a_lock_is_lost_at_its_deadline_and_stays_lost(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(9 * 0.99 - 0.46)
    assert lock.state is LockState.AT_RISK
    clock.advance(0.02)
    assert lock.state is LockState.LOST
    assert lock.remaining() == 0
    for refused in (lock.check, lock.guard):
        with pytest.raises(LockLost):
            refused()
    await happens(lock)
    clock.advance(-5)
    assert lock.state is LockState.LOST


async def test_a_lost_lock_stays_lost_until_it_is_acquired_again(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    lock = client.lock("x", ttl=SHORT_S)

    async def hold() -> None:
        async with lock:
            delete(node, lock.key)
            await asyncio.sleep(10)

    with pytest.raises(LockLost):
        await hold()
    old = lock.fence
    assert lock.state is LockState.LOST
    assert lock.lost.is_set()
    with pytest.raises(LockLost):
        await lock.release()
    assert lock.state is LockState.LOST
    async with lock:
        assert lock.state is LockState.HELD
        assert lock.fence > old
    assert lock.state is LockState.IDLE


async def test_a_loss_that_release_has_raised_is_not_raised_again(client: AsyncClient, clock: Clock) -> None:
    async with client.lock("x", ttl=9) as lock:
        clock.advance(9)
        with pytest.raises(LockLost):
            await lock.release()
    assert lock.state is LockState.LOST


async def test_a_block_raises_the_loss_even_if_its_body_releases_at_the_end(client: AsyncClient, clock: Clock) -> None:
    lock = client.lock("x", ttl=9)

    async def hold() -> None:
        async with lock:
            try:
                clock.advance(9)
                await asyncio.sleep(60)
            finally:
                with contextlib.suppress(LockLost):
                    await lock.release()

    with pytest.raises(LockLost):
        await hold()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


async def test_a_release_is_not_reported_as_a_loss(client: AsyncClient) -> None:
    told: list[str] = []
    lock = await client.lock("x").acquire()
    lost = lock.lost
    lock.when_lost(lambda: told.append("lost"))
    await lock.release()
    assert not lost.is_set()
    assert lock.state is LockState.IDLE
    assert told == []


async def test_a_callback_that_raises_does_not_hide_a_loss_from_the_others(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    told: list[int] = []

    async def hold() -> None:
        async with client.lock("x", ttl=SHORT_S) as lock:
            lock.when_lost(lambda: told.append(1 // len(told)))
            lock.when_lost(lambda: told.append(2))
            delete(node, lock.key)
            await asyncio.sleep(10)  # the body is cancelled, too

    with pytest.raises(LockLost):
        await hold()
    assert told == [2]
    await client.put("k", "the client is none the worse")


# --- loss -------------------------------------------------------------------------------------------------------------


async def test_a_deleted_key_is_noticed_while_no_node_answers_reads(
    client: AsyncClient, node: LeasingNode, clock: Clock, tools: type[Tools]
) -> None:
    lock = await client.lock("x", ttl=SHORT_S).acquire()
    await eventually(lambda: node.watches == 1)
    node.script = tools.failing(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
    delete(node, lock.key)
    await happens(lock)


async def test_the_key_is_watched_again_after_no_node_answered(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    asked = asyncio.Event()

    async def silent(name: str, request: Any, context: Any) -> None:
        if name == "Txn":
            asked.set()
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")

    lock = await client.lock("x", ttl=SHORT_S).acquire()
    node.cluster.compacted = node.cluster.revision + 2  # so the watch fails, and the key has to be read
    node.script = silent
    async with asyncio.timeout(10):
        await asked.wait()
    before = client.stats().failures
    await eventually(lambda: client.stats().failures > before)
    node.cluster.compacted = 0
    node.script = None
    await eventually(lambda: node.watches == 1)
    assert not lock.lost.is_set()
    delete(node, lock.key)
    await happens(lock)


async def test_after_a_compaction_the_key_is_read_once_and_watched_from_there(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    lock = await client.lock("x", ttl=SHORT_S).acquire()
    await client.put("k", "1")
    node.cluster.compacted = node.cluster.revision + 1
    await eventually(lambda: node.watches == 1 and node.count("Watch") == 2)
    assert node.count("Txn") == 2
    delete(node, lock.key)
    await happens(lock)


async def test_the_lease_of_a_lost_lock_is_not_kept_alive(client: AsyncClient, node: LeasingNode, clock: Clock) -> None:
    lock = await client.lock("x", ttl=SHORT_S).acquire()
    delete(node, lock.key)
    await happens(lock)
    await eventually(lambda: node.cluster.leases == {})
    await lock.acquire()
    assert len(node.cluster.leases) == 1


async def test_acquiring_a_lost_lock_again_revokes_its_old_lease(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(9)
    async with asyncio.timeout(10):
        await lock.acquire()  # the old lease has not run out at the cluster yet
    lock.check()
    await eventually(lambda: len(node.cluster.leases) == 1)


async def test_a_cancellation_from_elsewhere_takes_precedence_over_the_loss(client: AsyncClient, clock: Clock) -> None:
    inside = asyncio.Event()

    async def work() -> None:
        async with client.lock("x"):
            inside.set()
            await asyncio.sleep(60)

    task = asyncio.create_task(work())
    await inside.wait()
    clock.advance(60)
    task.cancel()  # before the loss is noticed
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_lost_lock_says_why(client: AsyncClient, node: LeasingNode, clock: Clock) -> None:
    async def lose(how: Callable[[Lock], object], why: str, ttl: float) -> None:
        lock = await client.lock("x", ttl=ttl).acquire()
        how(lock)
        await happens(lock)
        with pytest.raises(LockLost, match=why):
            lock.check()

    def revoke(lock: Lock) -> None:
        node.cluster.expire(node.cluster.data[lock.key].lease)

    await lose(lambda lock: delete(node, lock.key), "its key was deleted", SHORT_S)
    await lose(revoke, "its lease was revoked", SHORT_S)
    await lose(lambda lock: (revoke(lock), clock.advance(4)), "its lease was revoked", 9)
    await lose(lambda lock: clock.advance(9), "no renewal was confirmed within 9 s", 9)


async def test_a_lock_that_ran_out_names_the_node_that_did_not_answer(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    node.renewing.clear()
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(4)
    await eventually(lambda: node.count("KeepAlive") == 1)
    clock.advance(2)
    await quiet(2)
    clock.advance(4)
    with pytest.raises(LockLost, match=f"no renewal was confirmed within 9 s: {node.endpoint} did not answer"):
        lock.check()


# --- waiting ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("serves_locks", [True, False])
async def test_a_waiter_whose_lease_runs_out_raises_even_if_no_node_can_be_reached(
    serves_locks: bool, client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    node.serves_locks = serves_locks
    await client.lock("x", ttl=60).acquire()
    waiter = asyncio.create_task(client.lock("x", ttl=9).acquire())
    await eventually(lambda: node.count("Lock" if serves_locks else "Watch") == 1)
    await node.stop()
    await eventually(lambda: client.state.current is not ConnectionState.CONNECTED)
    clock.advance(10)
    with pytest.raises(LockLost):
        async with asyncio.timeout(10):
            await waiter


@pytest.mark.parametrize("serves_locks", [True, False])
async def test_a_waiter_gets_the_lock_when_the_holder_releases_it(
    serves_locks: bool, client: AsyncClient, node: LeasingNode
) -> None:
    node.serves_locks = serves_locks
    holder = await client.lock("x").acquire()
    waiter = asyncio.create_task(client.lock("x").acquire())
    await eventually(lambda: node.count("Lock" if serves_locks else "Watch") == 1)
    await holder.release()
    async with asyncio.timeout(10):
        lock = await waiter
    assert lock.fence > 0
    lock.check()


async def test_a_try_takes_a_free_lock_and_never_joins_the_queue(client: AsyncClient, node: LeasingNode) -> None:
    async with client.lock("x", timeout=0) as lock:
        seen: list[bytes] = []

        async def look(name: str, request: Any, context: Any) -> None:
            seen.extend(node.cluster.keys(b"x/"))

        node.script = look
        for attempt in (client.lock("x", timeout=0).acquire(), client.lock("x").acquire(timeout=0)):
            with pytest.raises(LockTimeout, match="x is not free"):
                await attempt
        await eventually(lambda: len(node.cluster.leases) == 1)
        assert set(seen) == {lock.key}
    assert node.cluster.keys(b"x/") == []
    assert node.cluster.leases == {}


async def test_a_try_whose_answer_was_lost_still_holds_the_lock(client: AsyncClient, node: LeasingNode) -> None:
    lost = False

    async def lose(name: str, request: Any, context: Any) -> None:
        nonlocal lost
        if name == "Txn" and not lost:
            lost = True
            await eventually(lambda: node.cluster.leases != {})
            node.cluster.txn(request)
            await context.abort(grpc.StatusCode.UNAVAILABLE, "etcdserver: request timed out")

    node.script = lose
    lock = await client.lock("x").acquire(timeout=0)
    assert node.cluster.data[lock.key].create_revision == lock.fence
    await lock.release()


@pytest.mark.parametrize("timeout", [0, 0.2, None])
async def test_a_cluster_that_does_not_answer_is_not_taken_for_another_holder(
    timeout: float | None, make_client: MakeClient, node: LeasingNode, tools: type[Tools]
) -> None:
    """All requests of one acquisition share one time limit: that of the client, or the shorter one of the lock."""
    client = make_client(node, timeout=1)
    node.script = tools.holding(asyncio.Event(), "Txn", "LeaseGrant")
    async with asyncio.timeout(10):
        with pytest.raises(DeadlineExceeded, match=f"did not answer within {timeout or 1:g} s") as caught:
            await client.lock("x", timeout=timeout).acquire()
    assert not isinstance(caught.value, LockTimeout)
    assert caught.value.endpoint == node.endpoint


async def test_a_waiter_says_that_the_lock_is_taken_only_if_the_cluster_still_answers(
    client: AsyncClient, node: LeasingNode, tools: type[Tools]
) -> None:
    async with client.lock("x"):
        with pytest.raises(LockTimeout, match=r"x was not free within 1\.1 s"):
            await client.lock("x", timeout=1.1).acquire()
    async with client.lock("y"):
        waiter = asyncio.create_task(client.lock("y", timeout=1.5).acquire())
        await eventually(lambda: node.count("Lock") == 2)
        node.script = tools.holding(asyncio.Event(), "Txn")
        with pytest.raises(DeadlineExceeded, match="the cluster is not responding") as caught:
            await waiter
        assert not isinstance(caught.value, LockTimeout)
        node.script = None


@pytest.mark.parametrize("bad", [-1, False, float("nan"), "0"])
async def test_invalid_timeouts_are_refused(bad: Any, client: AsyncClient, node: LeasingNode) -> None:
    with pytest.raises(ConfigError, match="timeout"):
        await client.lock("x").acquire(timeout=bad)
    assert node.cluster.granted == {}


# --- giving it back ---------------------------------------------------------------------------------------------------


async def leave_block(client: AsyncClient) -> None:
    async with client.lock("x"):
        pass


async def release(client: AsyncClient) -> None:
    await (await client.lock("x").acquire()).release()


async def resign(client: AsyncClient) -> None:
    await (await client.election("x").campaign().acquire()).resign()


async def leave_lease(client: AsyncClient) -> None:
    async with client.lease(10):
        pass


@pytest.mark.parametrize("leaving", [leave_block, release, resign, leave_lease])
async def test_a_release_that_is_cancelled_is_completed_in_the_background(
    leaving: Any, client: AsyncClient, node: LeasingNode, tools: type[Tools]
) -> None:
    node.script = tools.holding(asyncio.Event(), "LeaseRevoke")
    task = asyncio.create_task(leaving(client))
    await eventually(lambda: node.count("LeaseRevoke") == 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert len(node.cluster.leases) == 1, "the cancelled call has not revoked the lease"
    node.script = None
    await eventually(lambda: node.cluster.leases == {})


@pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt, SystemExit])
async def test_a_block_left_with_an_error_has_released_it(
    error: type[BaseException], client: AsyncClient, node: LeasingNode
) -> None:
    """The event loop may end next, with its background tasks."""
    with pytest.raises(error):
        async with client.lock("x"):
            raise error
    assert node.cluster.leases == {}


async def test_a_generator_that_is_closed_in_its_block_does_not_wait_for_the_release(
    client: AsyncClient, node: LeasingNode, tools: type[Tools]
) -> None:
    async def hold() -> AsyncIterator[Lock]:
        async with client.lock("x") as lock:
            yield lock

    holding = hold()
    await anext(holding)
    node.script = tools.holding(asyncio.Event(), "LeaseRevoke")
    async with asyncio.timeout(2):
        await holding.aclose()  # type: ignore[attr-defined]
    node.script = None
    await eventually(lambda: node.cluster.leases == {})


async def test_a_release_that_timed_out_is_retried_in_the_background(
    client: AsyncClient, node: LeasingNode, tools: type[Tools]
) -> None:
    lock = await client.lock("x").acquire()
    node.script = tools.holding(asyncio.Event(), "LeaseRevoke")
    with pytest.raises(OutcomeUnknown):
        await lock.release(timeout=1)
    node.script = None
    await eventually(lambda: node.cluster.leases == {})


async def test_no_task_is_left_after_a_release(client: AsyncClient) -> None:
    def minding() -> int:
        return sum("raftkv-client lock" in task.get_name() for task in asyncio.all_tasks())

    for ttl in (3600, 3, 3600, 3):
        async with client.lock("x", ttl=ttl):
            if ttl == 3:  # the key is watched only after a third of the ttl
                await eventually(lambda: minding() == 1)
            else:
                assert minding() == 0
        await eventually(lambda: minding() == 0)


# --- handing it over --------------------------------------------------------------------------------------------------


async def test_another_client_carries_on_with_a_lock(make_client: MakeClient, node: LeasingNode, clock: Clock) -> None:
    giver, receiver = make_client(node, namespace="app/"), make_client(node)
    lock = await giver.lock("a b/:x", ttl=9, lock_delay=20).acquire()
    fence, key, lost = lock.fence, lock.key, lock.lost
    token = lock.hand_over()
    assert lock.state is LockState.IDLE
    await giver.close()
    assert not lost.is_set()
    async with receiver.adopt_lock(token) as adopted:
        assert (adopted.fence, adopted.key) == (fence, key)
        assert adopted.guard().key == key
        assert 8 < adopted.remaining() < 9
        clock.advance(4)
        await eventually(lambda: adopted.remaining() > 8)
        with pytest.raises(LockTimeout):
            await receiver.lock("app/a b/:x", timeout=0).acquire()
    await eventually(lambda: node.cluster.leases == {})
    with pytest.raises(LockLost, match="its lease expired or was revoked"):
        await receiver.adopt_lock(token).acquire()


async def test_an_adoption_can_be_repeated_after_the_cluster_did_not_answer(
    make_client: MakeClient, node: LeasingNode
) -> None:
    token = (await make_client(node).lock("x").acquire()).hand_over()
    client = make_client(node, timeout=0.3)
    node.renewing.clear()
    with pytest.raises(DeadlineExceeded):
        await client.adopt_lock(token).acquire()
    node.renewing.set()
    adopted = make_client(node).adopt_lock(token)
    await adopted.acquire()
    await adopted.release()
    assert node.cluster.leases == {}


@pytest.mark.parametrize("bad", ["", "x", "1:0:x", "a:0:x/1f", None, 5])
async def test_invalid_tokens_are_refused(bad: Any, client: AsyncClient) -> None:
    with pytest.raises(ConfigError, match="token"):
        client.adopt_lock(bad)


# --- closing the client -----------------------------------------------------------------------------------------------


async def test_closing_a_client_gives_back_what_it_holds_and_waits_for(
    make_client: MakeClient, node: LeasingNode, tools: type[Tools]
) -> None:
    client, other = make_client(node), make_client(node)
    held, lost = await client.lock("x", ttl=60).acquire(), []
    held.when_lost(lambda: lost.append(held.state))
    await client.lease(60)
    others = await other.lock("y").acquire()
    waiters = [asyncio.create_task(client.lock("y", ttl=60).acquire()) for _ in range(2)]
    await eventually(lambda: node.count("Lock") == 2)
    joining = asyncio.create_task(client.lock("z", ttl=60).acquire())
    node.script = tools.holding(asked := asyncio.Event(), "LeaseGrant")
    await eventually(lambda: node.count("LeaseGrant") == 6)
    asyncio.get_running_loop().call_soon(asked.set)
    await client.close()
    assert list(node.cluster.leases) == [int(others.key.removeprefix(b"y/"), 16)]
    assert lost == [LockState.LOST]
    for waiter in (*waiters, joining):
        with pytest.raises(LockLost, match="the client was closed"):
            await waiter


async def test_a_lock_cannot_be_acquired_while_the_client_is_being_closed(
    client: AsyncClient, node: LeasingNode, tools: type[Tools]
) -> None:
    await client.lock("x").acquire()
    node.script = tools.holding(release := asyncio.Event(), "LeaseRevoke")
    closing = asyncio.create_task(client.close())
    await eventually(lambda: node.count("LeaseRevoke") == 1)
    with pytest.raises(Closed):
        await client.lock("y").acquire()
    release.set()
    await closing
    assert not node.cluster.leases


# --- lock delay -------------------------------------------------------------------------------------------------------


async def test_a_lock_delay_extends_the_lease_but_not_a_release(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    lock = client.lock("x", ttl=9, lock_delay=20)
    async with lock:
        assert list(node.cluster.leases.values()) == [29_000]
        assert lock.remaining() < 9
        clock.advance(4)
        await eventually(lambda: lock.remaining() > 8)
        clock.advance(4)  # a renewal, too, extends it by the ttl without the delay
        assert lock.state is LockState.HELD
        clock.advance(0.6)
        assert lock.state is LockState.AT_RISK
    assert node.cluster.leases == {}


async def test_a_holder_that_lost_the_lock_does_not_shorten_the_delay(
    client: AsyncClient, node: LeasingNode, clock: Clock
) -> None:
    lock = client.lock("x", ttl=9, lock_delay=20)

    async def hold() -> None:
        async with lock:
            clock.advance(9)
            await asyncio.sleep(60)

    for leaving in (hold, lock.release):
        with pytest.raises(LockLost):
            await leaving()
    with pytest.raises(LockTimeout):
        await client.lock("x").acquire(timeout=0)
    await client.close()  # which waits for revocations
    assert node.cluster.keys(b"x/") == [lock.key]


@pytest.mark.parametrize("bad", [-1, 60.1, float("nan"), float("inf"), True, "5"])
async def test_invalid_lock_delays_are_refused(bad: Any, client: AsyncClient) -> None:
    with pytest.raises(ConfigError, match=r"lock_delay: .* is not a number of seconds from 0 to 60"):
        client.lock("x", lock_delay=bad)


async def test_an_expiry_is_not_reported_as_the_revocation_that_follows_it(client: AsyncClient, clock: Clock) -> None:
    with pytest.raises(LockLost, match="no renewal was confirmed within 9 s"):
        async with client.lock("x", ttl=9):
            clock.advance(9)  # as if the body had blocked the event loop
