"""The end of a block says whether the lock covered the body: it raises LockLost if not, and otherwise ends normally.

`client` and `other` are clients of one real node, `member`, in virtual time. Calls of `client` time out after 3 s.

`LOCKS` makes each kind of lock on the name "x" with a TTL of 60 s: a lock, a leadership, a semaphore's permit, a
bulkhead's permit, and the write and read sides of a read-write lock. A holder starts to watch its key after 2 s.
`Holds` is the client's record of the locks that it holds.
"""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftkv import Delete, LockLost, LockState, LockTimeout, OutcomeUnknown, Unavailable
from raftkv.client.calls.caller import RpcCaller
from raftkv.client.calls.holds import Holds
from raftkv.client.coordination.lease import Lease
from raftkv.client.methods import LEASE_REVOKE
from raftkv.recipes import DoubleBarrier, Queue, ReadWriteLock, Semaphore, deadline
from tests.unit.client.application import count_traffic
from tests.unit.client.lock_kinds import LOCKS

# The exit of these blocks writes a result, so it must not go on in the background as a mere release may.
WITH_RESULT = {
    "claim": lambda client: Queue(client, "x").take(ttl=60),
    "barrier": lambda client: DoubleBarrier(client, "x", 1, ttl=60),
}
BLOCKS = {**LOCKS, **WITH_RESULT, "lease": lambda client: client.lease(60)}


@pytest.fixture
def member(virtual):
    return virtual.run(virtual.start(1))[0]


@pytest.fixture
def client(virtual, member):
    client = virtual.client(timeout=3)
    yield client
    virtual.run(client.close())


@pytest.fixture
def other(virtual, member):
    client = virtual.client()
    yield client
    virtual.run(client.close())


async def run_block(client, kind, body):
    """Run `body(held)` inside a block of this kind."""
    if kind == "claim":
        await Queue(client, "x").put("item")
    async with BLOCKS[kind](client) as held:
        await body(held)


async def revoke(client, lock):
    """Revoke the lease of the lock's key."""
    await client.revoke_lease((await client.get(lock.key)).lease)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*LOCKS, "lease"])
async def test_a_covered_body_ends_normally_without_a_quorum(client, member, kind, caplog):
    """The node crashes in the body. The block ends with a log message, and the release succeeds after the restart."""
    await run_block(client, kind, lambda _: member.crash())
    assert caplog.text.count("continues in the background") == 1
    member.start()
    await asyncio.sleep(15)
    assert not await client.leases()


@pytest.mark.parametrize("kind", ["lock", "permit", "lease"])
async def test_a_release_does_not_run_into_the_deadline(client, member, kind):
    """The node crashes in the body. The exit stops waiting for the release before the enclosing deadline raises."""
    async with deadline(1):
        await run_block(client, kind, lambda _: member.crash())
    member.start()
    await asyncio.sleep(15)
    assert not await client.leases()


@pytest.mark.parametrize("held_s", [0, 3])
async def test_a_holder_may_abandon_its_own_lease(client, held_s):
    """Abandoning the lock's lease through another handle raises no LockLost, before or after the key is watched."""
    async with client.lock("x", ttl=60) as lock:
        await asyncio.sleep(held_s)
        (await client.keep_alive((await client.get(lock.key)).lease)).abandon()
        await asyncio.sleep(1)


async def test_a_client_without_a_timeout_leaves_its_block_too(client, member):
    """With a dead node and no timeout, the exit still gives up its wait, within about the lock's TTL."""
    async with asyncio.timeout(70):
        await run_block(client.with_options(timeout=None), "lock", lambda _: member.crash())


@pytest.mark.parametrize("kind", ["lock", *WITH_RESULT])
async def test_a_release_or_an_exit_with_a_result_keeps_its_errors(client, member, kind):
    """An explicit `release`, and an exit that writes a result, raise if the node is down."""

    async def body(held):
        await member.crash()
        if kind == "lock":
            await held.release()

    with pytest.raises((Unavailable, OutcomeUnknown)):
        await run_block(client, kind, body)


@pytest.mark.parametrize("kind", [*LOCKS, *WITH_RESULT])
async def test_the_exit_learns_of_a_revocation(client, other, kind):
    """The body ends before the holder watches its key, so only the release can find that the lease is gone."""
    with pytest.raises(LockLost):
        await run_block(client, kind, lambda held: revoke(other, held))
    assert not client._context.pool.shared(Holds)._by_key


async def test_a_release_learns_of_a_revocation_and_reports_it_once(client, other):
    """After `release` has raised LockLost, the exit does not raise again, and the lock can be acquired anew."""
    async with client.lock("x") as lock:
        await revoke(other, lock)
        with pytest.raises(LockLost, match="revoked"):
            await lock.release()
    assert lock.state is LockState.LOST
    assert lock.lost.is_set()
    async with lock:
        assert lock.held


@pytest.mark.parametrize(("error", "raised"), [(ValueError(), LockLost), (SystemExit(), SystemExit)])
async def test_a_loss_replaces_the_error_of_the_body_unless_that_stops_the_process(client, other, error, raised):
    async def body(lock):
        await revoke(other, lock)
        raise error

    with pytest.raises(raised) as caught:
        await run_block(client, "lock", body)
    assert error in (caught.value, caught.value.__cause__)


async def test_the_block_of_a_revoked_lease_ends_normally(client, other):
    """Unlike a lock, a plain lease promises nothing about the body."""
    await run_block(client, "lease", other.revoke_lease)


@pytest.mark.parametrize("kind", [*LOCKS, *WITH_RESULT])
async def test_a_deletion_cancels_the_body_after_two_seconds(client, other, kind):
    async def body(held):
        # The holder's own deletion of other keys must not make the loss look intended.
        await client.delete("unrelated/", prefix=True)
        await other.delete(held.key)
        await asyncio.sleep(2.2)
        pytest.fail("the body was not cancelled")

    with pytest.raises(LockLost, match="deleted"):
        await run_block(client, kind, body)


async def test_a_deletion_counts_before_its_reason_is_known(client, other, monkeypatch):
    """The watch finds the key gone at 2 s, and the body ends while the client still asks why. The exit raises."""

    async def body(held):
        await other.delete(held.key)
        await asyncio.sleep(2.1)

    monkeypatch.setattr(Lease, "_why_key_is_gone", lambda _: asyncio.sleep(0.25, "late"))
    with pytest.raises(LockLost, match="gone"):
        await run_block(client, "lock", body)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "write"])
@pytest.mark.parametrize(
    "end",
    [
        revoke,
        lambda client, lock: client.delete(lock.key),
        lambda client, lock: client.with_options(namespace="x").delete("/", prefix=True, guards=[]),
        lambda client, lock: client.txn().then(Delete(lock.key)).commit(),
    ],
    ids=["revoke", "delete", "prefix", "txn"],
)
async def test_a_holder_that_ends_its_own_lock_has_a_third_of_the_ttl_to_leave(client, kind, end):
    """A body that removes its own lock may go on for 19 s of the TTL of 60 s, but not for 21 s."""

    async def body(held, seconds):
        await end(client, held)
        await asyncio.sleep(seconds)

    await run_block(client, kind, lambda held: body(held, 19))
    with pytest.raises(LockLost):
        await run_block(client, kind, lambda held: body(held, 21))


@pytest.mark.parametrize("trouble", ["repeated", "expired"])
async def test_a_lease_that_ends_during_the_release_is_no_loss(client, monkeypatch, trouble):
    """The revocation finds no lease, because its first attempt has succeeded or the lease has expired meanwhile.

    The lock has covered the body in both cases, so the block ends normally.
    """
    call = RpcCaller.call
    sent = []

    async def troubled(context, method, *arguments):
        if method is LEASE_REVOKE and not sent:
            sent.append(method)
            if trouble == "repeated":
                await call(context, method, *arguments)
                raise OutcomeUnknown("the response was lost")
            await asyncio.sleep(5)
        return await call(context, method, *arguments)

    monkeypatch.setattr(RpcCaller, "call", troubled)
    async with client.lock("x", ttl=3):
        pass
    assert sent


async def test_a_release_that_the_session_repeats_is_no_loss(client, other, virtual, member):
    """The release's response is lost with its connection. The retry gets the stored result, and no error."""
    async with client.with_options(timeout=30).lock("x", ttl=60):
        virtual.network.cut("n1", "clients", 2)
        asyncio.get_running_loop().call_later(1, virtual.network.reset, "n1", "clients")
    assert not await other.leases()


@pytest.mark.parametrize(("held_s", "watches"), [(1.9, 0), (30, 1)])
async def test_a_lock_costs_two_calls_and_at_most_one_watch(client, monkeypatch, caplog, held_s, watches):
    """Acquiring and releasing take one call each. Only a lock that is held for more than 2 s opens a watch."""
    await client.put("k", "v")
    sent = count_traffic(monkeypatch)
    calls = client.stats().calls
    await run_block(client, "lock", lambda _: asyncio.sleep(held_s))
    assert client.stats().calls - calls == 2
    assert sent["Watch"] == watches
    assert "release" not in caplog.text
    assert not client._context.pool.shared(Holds).by_lease


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("kind", [kind for kind in LOCKS if kind != "read"])
async def test_a_task_may_wait_for_its_own_lock_under_a_timeout(client, kind):
    """A task that waits for a lock that it holds gets no warning or error about a deadlock, and simply times out."""
    async with LOCKS[kind](client):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1), LOCKS[kind](client):
                pytest.fail("it has the lock twice")


@pytest.mark.filterwarnings("error")
async def test_other_nesting_is_silent(client):
    """No nested use that can succeed or time out causes a warning about a deadlock."""
    async with client.lock("x") as held, contextlib.AsyncExitStack() as stack:
        # Read locks and the two permits of a semaphore can be held together.
        for _ in range(2):
            await stack.enter_async_context(ReadWriteLock(client, "y").read())
            await stack.enter_async_context(Semaphore(client, "z", 2).permit())
        # In another namespace, the same name is another lock.
        await stack.enter_async_context(client.with_options(namespace="n/").lock("x"))
        with pytest.raises(LockTimeout):
            await client.lock("x").acquire(timeout=1)
        # Another task may wait for the lock, and this task may wait for it again after releasing it.
        child = asyncio.create_task(run_block(client, "lock", lambda _: asyncio.sleep(0)))
        await asyncio.sleep(1)
        await held.release()
        await stack.enter_async_context(client.lock("x"))
        await child
