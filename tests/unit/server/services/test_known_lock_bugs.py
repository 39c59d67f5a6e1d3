"""Known lock bugs of other systems: raftkv must not have them, and the checks must see them.

Each check runs against one real node (`served`), through the Lock service or through the SDK. `mutation_tests` runs
every check on the real code, and again with each mutant, which patches a bug in and must make its check fail.

A contender for the lock "l" creates the key "l/LEASE", attached to its lease, and the oldest key holds the lock. The
key's create revision is the `fence`. `grant` grants a lease with the given ID, and `revoke` revokes leases in one log
entry. L6 to L9 are rules in docs/internals/invariants.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import grpc
import pytest

from raftkv._pb import common_pb2, kv_pb2, lock_pb2
from raftkv.client import AsyncClient, LockLost
from raftkv.client.coordination.contender import Contender
from raftkv.client.coordination.lease import Lease
from raftkv.server.auth.access import Caller
from raftkv.server.services.lock_queue import HeldKey, KeyGone, LockQueue
from raftkv.server.watch.buffers import Listener
from raftkv.state.transactions import txn as state_txn
from tests.support.mutants import mutation_tests
from tests.support.waiting import eventually
from tests.unit.server.lock_calls import grant, locks, revoke
from tests.unit.server.served import Served, failure


async def lock(served: Served, lease: int) -> lock_pb2.LockResponse:
    return await locks(served).Lock(lock_pb2.LockRequest(name=b"l", lease=lease), timeout=10)


async def unlock(served: Served, held: lock_pb2.LockResponse) -> None:
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=held.key, fence=held.fence))


def queue(served: Served) -> list[common_pb2.KeyValue]:
    """The keys of a name, the holder's first, then those of the waiters in order."""
    found = served.node.machine.range(kv_pb2.RangeRequest(key=b"l/", range_end=b"l0"))
    return sorted(found.kvs, key=lambda kv: kv.create_revision)


async def waiting(served: Served, count: int) -> None:
    """Wait until the queue has `count` keys and all calls but the first wait."""
    await eventually(lambda: len(queue(served)) == count and len(served.services.watches) >= count - 1)
    await asyncio.sleep(0.05)


async def left_to_itself(check: Callable[[Served], Awaitable[None]], served: Served) -> None:
    """Run a check with an SDK that waits with watches, as it must if the server is etcd."""

    async def no(self: Contender) -> bool:
        return False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Contender, "_wait_on_server", no)
        await check(served)


# L6: a waiter whose lease has ended does not get the lock.


async def a_waiter_whose_lease_has_ended_gets_nothing(served: Served) -> None:
    """The leases of the waiter and of the holder end together, so the waiter wakes and finds no older key."""
    for order in ((2, 1), (1, 2)):
        await grant(served, 1)
        await grant(served, 2)
        held = await lock(served, 1)
        waiter = asyncio.ensure_future(lock(served, 2))
        await waiting(served, 2)
        await revoke(served, *order)
        error = await failure(waiter)
        assert error.code() is grpc.StatusCode.FAILED_PRECONDITION, error
        assert queue(served) == []
        # An unlock with the token of the lost lock is no error.
        await unlock(served, held)


async def an_sdk_waiter_whose_lease_has_ended_gets_nothing(served: Served) -> None:
    await grant(served, 1)
    async with AsyncClient([served.address], timeout=10) as client:
        await lock(served, 1)
        waiter = client.lock("l", ttl=30)
        acquiring = asyncio.ensure_future(waiter.acquire(timeout=10))
        await waiting(served, 2)
        own = queue(served)[1].lease
        await revoke(served, own, 1)
        with pytest.raises(LockLost):
            await acquiring
        assert not waiter.held


async def an_sdk_waiter_by_watches_whose_lease_has_ended_gets_nothing(served: Served) -> None:
    await left_to_itself(an_sdk_waiter_whose_lease_has_ended_gets_nothing, served)


# L8: an unlock releases only the turn that it names.


async def a_repeated_unlock_does_not_touch_a_later_turn(served: Served) -> None:
    """The same lease has taken the lock again when a retry of its earlier unlock arrives."""
    await grant(served, 1)
    first = await lock(served, 1)
    await unlock(served, first)
    second = await lock(served, 1)
    assert second.key == first.key
    assert second.fence > first.fence
    await unlock(served, first)
    assert [kv.create_revision for kv in queue(served)] == [second.fence]
    await unlock(served, second)
    assert queue(served) == []


# L9: a waiter learns promptly that its lease has ended.


async def a_waiter_whose_lease_ends_is_told_at_once(served: Served) -> None:
    """The holder keeps the lock, and later waiters move up."""
    for lease in (1, 2, 3):
        await grant(served, lease)
    held = await lock(served, 1)
    second = asyncio.ensure_future(lock(served, 2))
    await waiting(served, 2)
    third = asyncio.ensure_future(lock(served, 3))
    await waiting(served, 3)
    await revoke(served, 2)
    try:
        async with asyncio.timeout(10):
            error = await failure(asyncio.shield(second))
    except TimeoutError:
        pytest.fail("it waits on")
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert not third.done()
    await unlock(served, held)
    await unlock(served, await third)


async def an_sdk_waiter_whose_lease_ends_is_told_before_the_holder_leaves(served: Served) -> None:
    """The waiter learns it at the next renewal of its lease, within a third of the time to live."""
    await grant(served, 1)
    await lock(served, 1)
    async with AsyncClient([served.address], timeout=10) as client:
        waiter = client.lock("l", ttl=2)
        acquiring = asyncio.ensure_future(waiter.acquire(timeout=30))
        await waiting(served, 2)
        await revoke(served, queue(served)[1].lease)
        try:
            async with asyncio.timeout(5):
                with pytest.raises(LockLost):
                    await asyncio.shield(acquiring)
        except TimeoutError:
            pytest.fail("it waits on")


async def an_sdk_waiter_by_watches_whose_lease_ends_is_told(served: Served) -> None:
    await left_to_itself(an_sdk_waiter_whose_lease_ends_is_told_before_the_holder_leaves, served)


# L7: the state machine rejects the guarded writes of a former holder.


async def a_guarded_write_of_a_former_holder_is_refused(served: Served) -> None:
    async with AsyncClient([served.address], timeout=10) as client:
        async with client.lock("l") as held:
            guard = held.guard()
            await client.put("data", "1", guards=[guard])
        async with client.lock("l") as held:
            assert held.fence > guard.token
            await client.put("data", "2", guards=[held.guard()])
            with pytest.raises(LockLost):
                await client.put("data", "late", guards=[guard])
        item = await client.get("data")
        assert item is not None
        assert item.text == "2"


def does_not_look_at_its_own_key(patch: pytest.MonkeyPatch) -> None:
    """A waiter without an older key before it believes that it holds the lock, without checking its own key."""
    original = LockQueue._wait_until_oldest

    async def wait(
        self: LockQueue, caller: Caller, name: bytes, key: bytes, created: int, lease: int, deadline, **options
    ) -> HeldKey:
        try:
            return await original(self, caller, name, key, created, lease, deadline, **options)
        except KeyGone:
            return HeldKey(key, created, lease, created, created)

    patch.setattr(LockQueue, "_wait_until_oldest", wait)


def the_sdk_does_not_look_at_its_own_key(patch: pytest.MonkeyPatch) -> None:
    """The SDK's waiter believes that it is first when it wakes, without checking that its own key still exists."""

    async def check_turn(self: Contender) -> tuple[bool, int]:
        return True, 0

    patch.setattr(Contender, "_check_if_first", check_turn)


def unlocks_whoever_holds(patch: pytest.MonkeyPatch) -> None:
    """An unlock ignores the fence and deletes the key, even if a later call has created it, as in etcd."""
    original = LockQueue.release

    async def release(
        self: LockQueue, caller: Caller, key: bytes, create_revision: int, deadline: float | None
    ) -> tuple[bool, int]:
        return await original(self, caller, key, 0, deadline)

    patch.setattr(LockQueue, "release", release)


def waits_only_for_the_one_before(patch: pytest.MonkeyPatch) -> None:
    """The node's waiter watches only the key before it, so it does not notice that its own key is gone."""
    original = Listener.add

    def add(self: Listener, key: bytes, stop: bytes | None, start_revision: int, *, no_put: bool = False) -> None:
        if not self._watches:
            original(self, key, stop, start_revision, no_put=no_put)

    patch.setattr(Listener, "add", add)


def the_sdk_waits_only_for_the_one_before(patch: pytest.MonkeyPatch) -> None:
    """The loss of its lease does not wake the SDK's waiter."""
    patch.setattr(Lease, "on_lost", lambda self, callback: lambda: None)


def guards_are_not_looked_at(patch: pytest.MonkeyPatch) -> None:
    """The state machine accepts a guarded write although the guard's lock is no longer held."""
    patch.setattr(state_txn, "guards_hold", lambda *arguments: True)


CHECKS = [
    a_waiter_whose_lease_has_ended_gets_nothing,
    an_sdk_waiter_whose_lease_has_ended_gets_nothing,
    an_sdk_waiter_by_watches_whose_lease_has_ended_gets_nothing,
    a_repeated_unlock_does_not_touch_a_later_turn,
    a_waiter_whose_lease_ends_is_told_at_once,
    an_sdk_waiter_whose_lease_ends_is_told_before_the_holder_leaves,
    an_sdk_waiter_by_watches_whose_lease_ends_is_told,
    a_guarded_write_of_a_former_holder_is_refused,
]
MUTANTS = [
    (does_not_look_at_its_own_key, a_waiter_whose_lease_has_ended_gets_nothing),
    (does_not_look_at_its_own_key, an_sdk_waiter_whose_lease_has_ended_gets_nothing),
    (the_sdk_does_not_look_at_its_own_key, an_sdk_waiter_by_watches_whose_lease_has_ended_gets_nothing),
    (unlocks_whoever_holds, a_repeated_unlock_does_not_touch_a_later_turn),
    (waits_only_for_the_one_before, a_waiter_whose_lease_ends_is_told_at_once),
    (the_sdk_waits_only_for_the_one_before, an_sdk_waiter_by_watches_whose_lease_ends_is_told),
    (guards_are_not_looked_at, a_guarded_write_of_a_former_holder_is_refused),
]
test_sound, test_mutant_is_found = mutation_tests(
    CHECKS, MUTANTS, fixtures=["served"], failures=(AssertionError, pytest.fail.Exception)
)
