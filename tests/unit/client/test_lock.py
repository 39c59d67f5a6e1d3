"""Locks of the asyncio client: how they are lost, waited for and released.

A test with the fixture `client` or `server` runs twice in virtual time: on a real raftkv node, and on a fake etcd. The
client's time limit is 3 s. The server counts the requests by name, and a test can give it a script that holds up
(`holding`) or refuses (`failing`) some of them. While the event `server.renewing` is clear, renewals get no response.
`server.delete` and `server.revoke` act as another client would.

The fixture `clock` stops the clock by which the client judges its leases, until the test advances it. After a third of
a lock's TTL, the client renews the lease, and begins to watch the lock's key. After half of the TTL without a confirmed
renewal, the lock is at risk.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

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
from tests.unit.client.fake_cluster import failing, holding, quiet
from tests.unit.client.leasing import FakeEtcd, LeaseClock, MakeClient
from tests.unit.client.relayed_node import RelayedNode

Server = RelayedNode | FakeEtcd
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


async def wait_for_loss(lock: Lock) -> None:
    """Wait until the client notices a loss. The limit is shorter than the TTLs here, so an expiry does not count."""
    async with asyncio.timeout(5):
        await lock.lost.wait()


def lease_of(lock: Lock) -> int:
    """Return the ID of a lock's lease, which its key ends with."""
    return int(lock.key.rpartition(b"/")[2], 16)


# --- requests ---------------------------------------------------------------------------------------------------------


async def test_a_free_lock_on_raftkv_takes_one_request_in_the_session(
    make_client: MakeClient, real_node: RelayedNode
) -> None:
    client = make_client(real_node)
    await client.put("k", "v")
    await quiet()
    assert real_node.count("Open") == 1, "the client has opened a session"
    real_node.calls.clear()
    async with client.lock("x") as lock:
        assert real_node.calls == ["LeaseGrant"]
        assert real_node.keys(b"x/") == [lock.key]


async def test_a_free_lock_on_etcd_takes_a_grant_and_a_transaction(
    make_client: MakeClient, fake_etcd: FakeEtcd
) -> None:
    client = make_client(fake_etcd)
    await client.put("k", "v")
    await quiet()
    fake_etcd.calls.clear()
    async with client.lock("x") as lock:
        assert fake_etcd.calls == ["LeaseGrant", "Txn"]
        assert fake_etcd.keys(b"x/") == [lock.key]


# --- states -----------------------------------------------------------------------------------------------------------


async def test_a_lock_is_at_risk_after_half_its_ttl_and_held_again_after_a_renewal(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    server.renewing.clear()
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(4.4)
    assert lock.state is LockState.HELD
    await eventually(lambda: server.count("KeepAlive") == 1)
    clock.advance(0.2)
    assert lock.state is LockState.AT_RISK
    lock.check()
    server.renewing.set()
    await eventually(lambda: lock.state is LockState.HELD)
    assert lock.remaining() > 4
    assert not lock.lost.is_set()


async def test_a_lock_is_lost_at_its_deadline_and_stays_lost(client: AsyncClient, clock: LeaseClock) -> None:
    # The client subtracts 1% of the TTL for the drift of clocks, and a margin of 5%.
    deadline_s = 9 * (1 - 0.01 - 0.05)
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(deadline_s - 0.01)
    assert lock.state is LockState.AT_RISK
    clock.advance(0.02)
    assert lock.state is LockState.LOST
    assert lock.remaining() == 0
    for refused in (lock.check, lock.guard):
        with pytest.raises(LockLost):
            refused()
    await wait_for_loss(lock)
    clock.advance(-5)
    assert lock.state is LockState.LOST


async def test_a_lost_lock_stays_lost_until_it_is_acquired_again(client: AsyncClient, server: Server) -> None:
    lock = client.lock("x", ttl=9)

    async def hold() -> None:
        async with lock:
            await server.delete(lock.key)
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


async def test_a_loss_that_release_has_raised_is_not_raised_again(client: AsyncClient, clock: LeaseClock) -> None:
    async with client.lock("x", ttl=9) as lock:
        clock.advance(9)
        with pytest.raises(LockLost):
            await lock.release()
    assert lock.state is LockState.LOST


async def test_a_block_raises_the_loss_even_if_its_body_releases_at_the_end(
    client: AsyncClient, clock: LeaseClock
) -> None:
    """The loss cancels the body. The block must turn that cancellation into LockLost, and withdraw it from the task."""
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


async def test_a_callback_that_raises_does_not_hide_a_loss_from_the_others(client: AsyncClient, server: Server) -> None:
    told: list[str] = []

    async def hold() -> None:
        async with client.lock("x", ttl=9) as lock:
            lock.when_lost(lambda: 1 / 0)
            lock.when_lost(lambda: told.append("second callback"))
            await server.delete(lock.key)
            await asyncio.sleep(10)

    with pytest.raises(LockLost):
        await hold()
    assert told == ["second callback"]
    await client.put("k", "the client still works")


# --- loss -------------------------------------------------------------------------------------------------------------


async def test_a_deleted_key_is_noticed_while_no_node_answers_reads(client: AsyncClient, server: Server) -> None:
    """The watch's event is enough, and needs no read to confirm it."""
    lock = await client.lock("x", ttl=9).acquire()
    await eventually(lambda: server.watches == 1)
    server.script = failing(UNAVAILABLE, "etcdserver: no leader")
    await server.delete(lock.key)
    await wait_for_loss(lock)


async def test_the_key_is_watched_again_after_no_node_answered(make_client: MakeClient, fake_etcd: FakeEtcd) -> None:
    """The watch of the lock's key fails, and so does the read that replaces it. The client must go on trying."""
    client = make_client(fake_etcd, timeout=3)
    lock = await client.lock("x", ttl=9).acquire()
    fake_etcd.calls.clear()
    # The fake cancels every watch that begins before this revision, so the client reads the key in a transaction.
    fake_etcd.cluster.compacted = fake_etcd.cluster.revision + 2
    fake_etcd.script = failing(UNAVAILABLE, "etcdserver: no leader", only="Txn")
    await eventually(lambda: fake_etcd.count("Txn"), timeout_s=10)
    before = client.stats().failures
    await eventually(lambda: client.stats().failures > before)

    fake_etcd.cluster.compacted = 0
    fake_etcd.script = None
    await eventually(lambda: fake_etcd.watches == 1)
    assert not lock.lost.is_set()
    await fake_etcd.delete(lock.key)
    await wait_for_loss(lock)


async def test_after_a_compaction_the_key_is_read_once_and_watched_from_there(
    make_client: MakeClient, fake_etcd: FakeEtcd
) -> None:
    client = make_client(fake_etcd)
    lock = await client.lock("x", ttl=9).acquire()
    await client.put("k", "1")
    fake_etcd.cluster.compacted = fake_etcd.cluster.revision + 1
    # The first watch is cancelled, because it begins at a compacted revision. The second one stays open.
    await eventually(lambda: fake_etcd.watches == 1 and fake_etcd.count("Watch") == 2)
    # One transaction has put the key, and one has read it.
    assert fake_etcd.count("Txn") == 2
    await fake_etcd.delete(lock.key)
    await wait_for_loss(lock)


async def test_the_lease_of_a_lost_lock_is_not_kept_alive(client: AsyncClient, server: Server) -> None:
    lock = await client.lock("x", ttl=9).acquire()
    await server.delete(lock.key)
    await wait_for_loss(lock)
    await eventually(lambda: server.leases == {}, timeout_s=1)
    await lock.acquire()
    assert len(server.leases) == 1


async def test_acquiring_a_lost_lock_again_revokes_its_old_lease(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    """The old lease has expired only for the client. Without its revocation, the lock would wait for its own key."""
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(9)
    async with asyncio.timeout(5):
        await lock.acquire()
    lock.check()
    await eventually(lambda: len(server.leases) == 1, timeout_s=1)


async def test_a_cancellation_from_elsewhere_takes_precedence_over_the_loss(
    client: AsyncClient, clock: LeaseClock
) -> None:
    inside = asyncio.Event()

    async def work() -> None:
        async with client.lock("x"):
            inside.set()
            await asyncio.sleep(60)

    task = asyncio.create_task(work())
    await inside.wait()
    # The lock expires, and the task is cancelled before the client has noticed that.
    clock.advance(60)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_a_lost_lock_says_why(client: AsyncClient, server: Server, clock: LeaseClock) -> None:
    async def assert_lost(lock: Lock, why: str) -> None:
        await wait_for_loss(lock)
        with pytest.raises(LockLost, match=why):
            lock.check()

    lock = await client.lock("x", ttl=9).acquire()
    await server.delete(lock.key)
    await assert_lost(lock, "its key was deleted")

    # The clock stands still, so no renewal is due, and the watch of the key notices the revocation.
    lock = await client.lock("x", ttl=9).acquire()
    await server.revoke(lease_of(lock))
    await assert_lost(lock, "its lease was revoked")

    # Here a renewal is due, and notices the revocation first.
    lock = await client.lock("x", ttl=9).acquire()
    await server.revoke(lease_of(lock))
    clock.advance(4)
    await assert_lost(lock, "its lease was revoked")

    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(9)
    await assert_lost(lock, "no renewal was confirmed within 9 s")


async def test_a_lock_that_ran_out_names_the_node_that_did_not_answer(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    server.renewing.clear()
    lock = await client.lock("x", ttl=9).acquire()
    clock.advance(4)
    await eventually(lambda: server.count("KeepAlive") == 1)
    # The renewal times out, and then the lock's deadline passes.
    clock.advance(2)
    await quiet(2)
    clock.advance(4)
    with pytest.raises(LockLost, match=f"no renewal was confirmed within 9 s: {server.endpoint} did not answer"):
        lock.check()


# --- waiting ----------------------------------------------------------------------------------------------------------
# A waiter waits inside the call `server.waiting_call`, which is the `Lock` RPC on raftkv and a watch on etcd. It also
# uses a watch if raftkv refuses that RPC, and two tests have a third run for this case.
WAYS_TO_WAIT = pytest.mark.parametrize("server", ["real_node", "fake_etcd", "node_without_lock_rpc"], indirect=True)


@WAYS_TO_WAIT
async def test_a_waiter_whose_lease_runs_out_raises_even_if_no_node_can_be_reached(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    await client.lock("x", ttl=60).acquire()
    waiter = asyncio.create_task(client.lock("x", ttl=9).acquire())
    await eventually(lambda: server.count(server.waiting_call) == 1)
    await server.stop()
    await eventually(lambda: client.state.current is not ConnectionState.CONNECTED)
    clock.advance(10)
    with pytest.raises(LockLost):
        async with asyncio.timeout(10):
            await waiter


@WAYS_TO_WAIT
async def test_a_waiter_gets_the_lock_when_the_holder_releases_it(client: AsyncClient, server: Server) -> None:
    holder = await client.lock("x").acquire()
    waiter = asyncio.create_task(client.lock("x").acquire())
    await eventually(lambda: server.count(server.waiting_call) == 1)
    assert not waiter.done()
    await holder.release()
    async with asyncio.timeout(10):
        lock = await waiter
    assert lock.fence > 0
    lock.check()


async def test_a_try_takes_a_free_lock_and_never_joins_the_queue(client: AsyncClient, server: Server) -> None:
    """A try is an acquisition with a timeout of 0. At each request, the server notes which keys are in the queue."""
    async with client.lock("x", timeout=0) as lock:
        seen: list[bytes] = []

        async def note_queue(name: str, request: Any, context: Any) -> None:
            seen.extend(server.keys(b"x/"))

        server.script = note_queue
        for attempt in (client.lock("x", timeout=0).acquire(), client.lock("x").acquire(timeout=0)):
            with pytest.raises(LockTimeout, match="x is not free"):
                await attempt
        await eventually(lambda: len(server.leases) == 1, timeout_s=1)
        assert set(seen) == {lock.key}
    assert server.keys(b"x/") == []
    assert server.leases == {}


async def test_a_try_whose_answer_was_lost_still_holds_the_lock(make_client: MakeClient, fake_etcd: FakeEtcd) -> None:
    """The repeated transaction finds a key in the queue, and the client must recognize that key as its own."""

    async def execute_and_time_out(name: str, request: Any, context: Any) -> None:
        if name == "Txn":
            fake_etcd.script = None
            fake_etcd.cluster.txn(request)
            await context.abort(UNAVAILABLE, "etcdserver: request timed out")

    fake_etcd.script = execute_and_time_out
    lock = await make_client(fake_etcd).lock("x").acquire(timeout=0)
    assert fake_etcd.count("Txn") == 2
    assert fake_etcd.cluster.data[lock.key].create_revision == lock.fence
    await lock.release()


@pytest.mark.parametrize(("timeout", "limit_s"), [(0, 1), (0.2, 0.2), (None, 1)])
async def test_a_cluster_that_does_not_answer_is_not_taken_for_another_holder(
    timeout: float | None, limit_s: float, make_client: MakeClient, server: Server
) -> None:
    """All requests of one acquisition share one time limit: that of the client, or the shorter one of the lock."""
    client = make_client(server, timeout=1)
    server.script = holding(asyncio.Event(), "Txn", "LeaseGrant")
    async with asyncio.timeout(10):
        with pytest.raises(DeadlineExceeded, match=f"did not answer within {limit_s} s") as caught:
            await client.lock("x", timeout=timeout).acquire()
    assert not isinstance(caught.value, LockTimeout)
    assert caught.value.endpoint == server.endpoint


async def test_a_waiter_says_that_the_lock_is_taken_only_if_the_cluster_still_answers(
    client: AsyncClient, server: Server
) -> None:
    """One second before its timeout, a waiter reads the queue in a transaction. The second waiter gets no response."""
    async with client.lock("x"):
        with pytest.raises(LockTimeout, match=r"x was not free within 1\.1 s"):
            await client.lock("x", timeout=1.1).acquire()
    async with client.lock("y"):
        waiter = asyncio.create_task(client.lock("y", timeout=1.5).acquire())
        await eventually(lambda: server.count(server.waiting_call) == 2)
        server.script = holding(asyncio.Event(), "Txn")
        with pytest.raises(DeadlineExceeded, match="the cluster is not responding") as caught:
            await waiter
        assert not isinstance(caught.value, LockTimeout)
        server.script = None


@pytest.mark.parametrize("bad", [-1, False, float("nan"), "0"])
async def test_invalid_timeouts_are_refused(bad: Any, make_client: MakeClient, fake_etcd: FakeEtcd) -> None:
    with pytest.raises(ConfigError, match="timeout"):
        await make_client(fake_etcd).lock("x").acquire(timeout=bad)
    assert fake_etcd.count("LeaseGrant") == 0


# --- giving it back ---------------------------------------------------------------------------------------------------
# These leases last an hour, so only a revocation can remove them during a test.


async def leave_block(client: AsyncClient) -> None:
    async with client.lock("x", ttl=3600):
        pass


async def release(client: AsyncClient) -> None:
    lock = await client.lock("x", ttl=3600).acquire()
    await lock.release()


async def resign(client: AsyncClient) -> None:
    leadership = await client.election("x", ttl=3600).campaign().acquire()
    await leadership.resign()


async def leave_lease(client: AsyncClient) -> None:
    async with client.lease(3600):
        pass


@pytest.mark.parametrize("leaving", [leave_block, release, resign, leave_lease])
async def test_a_release_that_is_cancelled_is_completed_in_the_background(
    leaving: Any, client: AsyncClient, server: Server
) -> None:
    """The lease starts the background revocation. The end of a lock's block starts it too, so either suffices there."""
    server.script = holding(asyncio.Event(), "LeaseRevoke")
    task = asyncio.create_task(leaving(client))
    await eventually(lambda: server.count("LeaseRevoke") == 1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert len(server.leases) == 1, "the cancelled call has not revoked the lease"
    server.script = None
    await eventually(lambda: server.leases == {})


@pytest.mark.parametrize("error", [ZeroDivisionError, KeyboardInterrupt, SystemExit])
async def test_a_block_left_with_an_error_has_released_it(
    error: type[BaseException], client: AsyncClient, server: Server
) -> None:
    """The release must not be left to a background task, because the event loop may end next."""
    with pytest.raises(error):
        async with client.lock("x", ttl=3600):
            raise error
    assert server.leases == {}


async def test_a_generator_that_is_closed_in_its_block_does_not_wait_for_the_release(
    client: AsyncClient, server: Server
) -> None:
    async def hold() -> AsyncIterator[Lock]:
        async with client.lock("x", ttl=3600) as lock:
            yield lock

    generator = hold()
    await anext(generator)
    server.script = holding(asyncio.Event(), "LeaseRevoke")
    async with asyncio.timeout(2):
        await generator.aclose()  # type: ignore[attr-defined]
    server.script = None
    await eventually(lambda: server.leases == {})


async def test_a_release_that_timed_out_is_retried_in_the_background(client: AsyncClient, server: Server) -> None:
    lock = await client.lock("x", ttl=3600).acquire()
    server.script = holding(asyncio.Event(), "LeaseRevoke")
    with pytest.raises(OutcomeUnknown):
        await lock.release(timeout=1)
    server.script = None
    await eventually(lambda: server.leases == {})


async def test_no_task_is_left_after_a_release(client: AsyncClient) -> None:
    """A task watches the key of a lock that has been held for a third of its TTL. A briefly held lock has no task."""

    def lock_tasks() -> int:
        return sum("raftkv-client lock" in task.get_name() for task in asyncio.all_tasks())

    for _ in range(2):
        async with client.lock("x", ttl=3600):
            assert lock_tasks() == 0
        await eventually(lambda: lock_tasks() == 0)
        async with client.lock("x", ttl=3):
            await eventually(lambda: lock_tasks() == 1)
        await eventually(lambda: lock_tasks() == 0)


# --- handing it over --------------------------------------------------------------------------------------------------


async def test_another_client_carries_on_with_a_lock(
    make_client: MakeClient, server: Server, clock: LeaseClock
) -> None:
    """The token carries the namespace, a name with separators, and the TTL without the lock delay."""
    giver = make_client(server, namespace="app/")
    receiver = make_client(server)
    lock = await giver.lock("a b/:x", ttl=9, lock_delay=20).acquire()
    fence = lock.fence
    key = lock.key
    lost = lock.lost
    token = lock.hand_over()
    assert lock.state is LockState.IDLE
    await giver.close()
    assert not lost.is_set()

    async with receiver.adopt_lock(token) as adopted:
        assert adopted.fence == fence
        assert adopted.key == key
        assert adopted.guard().key == key
        assert 8 < adopted.remaining() < 9
        # The receiver renews the lease.
        clock.advance(4)
        await eventually(lambda: adopted.remaining() > 8)
        with pytest.raises(LockTimeout):
            await receiver.lock("app/a b/:x", timeout=0).acquire()
    await eventually(lambda: server.leases == {}, timeout_s=1)
    with pytest.raises(LockLost, match="its lease expired or was revoked"):
        await receiver.adopt_lock(token).acquire()


async def test_an_adoption_can_be_repeated_after_the_cluster_did_not_answer(
    make_client: MakeClient, server: Server
) -> None:
    """An adoption begins with a renewal. If that times out, the lease must not be revoked."""
    lock = await make_client(server).lock("x").acquire()
    token = lock.hand_over()
    server.renewing.clear()
    with pytest.raises(DeadlineExceeded):
        await make_client(server, timeout=0.3).adopt_lock(token).acquire()
    server.renewing.set()
    adopted = make_client(server).adopt_lock(token)
    await adopted.acquire()
    await adopted.release()
    assert server.leases == {}


@pytest.mark.parametrize("bad", ["", "x", "1:0:x", "a:0:x/1f", None, 5])
async def test_invalid_tokens_are_refused(bad: Any, make_client: MakeClient) -> None:
    with pytest.raises(ConfigError, match="token"):
        make_client().adopt_lock(bad)


# --- closing the client -----------------------------------------------------------------------------------------------


async def test_closing_a_client_gives_back_what_it_holds_and_waits_for(make_client: MakeClient, server: Server) -> None:
    """The client holds a lock and a lease, waits twice for another client's lock, and has one grant in flight."""
    client = make_client(server)
    other = make_client(server)
    lost: list[LockState] = []
    held = await client.lock("x", ttl=60).acquire()
    held.when_lost(lambda: lost.append(held.state))
    await client.lease(60)
    lock_of_other = await other.lock("y").acquire()
    waiters = [asyncio.create_task(client.lock("y", ttl=60).acquire()) for _ in range(2)]
    await eventually(lambda: server.count(server.waiting_call) == 2)
    may_grant = asyncio.Event()
    server.script = holding(may_grant, "LeaseGrant")
    server.calls.clear()
    joining = asyncio.create_task(client.lock("z", ttl=60).acquire())
    await eventually(lambda: server.count("LeaseGrant") == 1)

    # The last grant is executed just after the close has begun.
    asyncio.get_running_loop().call_soon(may_grant.set)
    await client.close()
    assert list(server.leases) == [lease_of(lock_of_other)]
    assert lost == [LockState.LOST]
    for waiter in (*waiters, joining):
        with pytest.raises(LockLost, match="the client was closed"):
            await waiter


async def test_a_lock_cannot_be_acquired_while_the_client_is_being_closed(client: AsyncClient, server: Server) -> None:
    await client.lock("x").acquire()
    may_revoke = asyncio.Event()
    server.script = holding(may_revoke, "LeaseRevoke")
    closing = asyncio.create_task(client.close())
    await eventually(lambda: server.count("LeaseRevoke") == 1)
    with pytest.raises(Closed):
        await client.lock("y").acquire()
    may_revoke.set()
    await closing
    assert not server.leases


# --- lock delay -------------------------------------------------------------------------------------------------------
# A lock delay keeps the others out for that long after the holder has lost the lock.


async def test_a_lock_delay_extends_the_lease_but_not_a_release(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    lock = client.lock("x", ttl=9, lock_delay=20)
    async with lock:
        assert list(server.leases.values()) == [9 + 20]
        assert lock.remaining() < 9
        clock.advance(4)
        await eventually(lambda: lock.remaining() > 8)
        # After the renewal too, the holder counts only the TTL of 9 s, so the lock is at risk 4.5 s later.
        clock.advance(4)
        assert lock.state is LockState.HELD
        clock.advance(0.6)
        assert lock.state is LockState.AT_RISK
    assert server.leases == {}


async def test_a_holder_that_lost_the_lock_does_not_shorten_the_delay(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    """Neither the end of the block, nor a release, nor closing the client revokes the lease."""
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
    # Closing waits for all revocations.
    await client.close()
    assert server.keys(b"x/") == [lock.key]


@pytest.mark.parametrize("bad", [-1, 60.1, float("nan"), float("inf"), True, "5"])
async def test_invalid_lock_delays_are_refused(bad: Any, make_client: MakeClient) -> None:
    with pytest.raises(ConfigError, match=r"lock_delay: .* is not a number of seconds from 0 to 60"):
        make_client().lock("x", lock_delay=bad)


async def test_an_expiry_is_not_reported_as_the_revocation_that_follows_it(
    client: AsyncClient, clock: LeaseClock
) -> None:
    """The body blocks the event loop for the whole TTL, so only the end of the block can notice the loss."""
    with pytest.raises(LockLost, match="no renewal was confirmed within 9 s"):
        async with client.lock("x", ttl=9):
            clock.advance(9)
