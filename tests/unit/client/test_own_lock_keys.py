"""A holder does not free its own lock unawares.

`client` and `other` are clients of one real node in virtual time. `LOCKS` makes each kind of lock on the name "x".
"""

import asyncio
import contextlib

import pytest

from raftkv import Branches, Delete, InvalidRequest, Key, LockLost, Put
from raftkv.recipes import Queue
from tests.unit.client.lock_kinds import LOCKS

NEVER = Key("missing").version > 0
RANGE_DELETIONS = {
    "prefix": lambda client, **guards: client.delete("catalog/", prefix=True, **guards),
    "all keys": lambda client, **guards: client.delete("", prefix=True, **guards),
    "range": lambda client, **guards: client.delete("a", end="z", **guards),
    "view": lambda client, **guards: client.with_options(namespace="cat").delete("alog", prefix=True, **guards),
    "txn": lambda client, **guards: client.txn(**guards).then(Delete("catalog/", prefix=True)).commit(),
    "nested txn": lambda client, **guards: (
        client.txn(**guards).then(Branches((NEVER,), otherwise=(Delete("catalog/", prefix=True),))).commit()
    ),
}


@pytest.fixture
def client(virtual):
    virtual.run(virtual.start(1))
    client = virtual.client()
    yield client
    virtual.run(client.close())


@pytest.fixture
def other(virtual, client):
    other = virtual.client()
    yield other
    virtual.run(other.close())


async def revoke(client, lock):
    await client.revoke_lease((await client.get(lock.key)).lease)


async def revoke_through_a_handle(client, lock):
    await (await client.keep_alive((await client.get(lock.key)).lease)).revoke()


@pytest.mark.parametrize("is_explicit", [False, True])
@pytest.mark.parametrize("deletion", RANGE_DELETIONS)
async def test_a_range_deletion_that_covers_its_own_guard_is_refused(client, deletion, is_explicit):
    await client.put("catalog/tea", "900")
    async with client.lock("catalog") as lock:
        with pytest.raises(InvalidRequest, match="Rename the lock or the data") as caught:
            await RANGE_DELETIONS[deletion](client, **({"guards": [lock]} if is_explicit else {}))

        assert caught.value.code == "DELETES_LOCK"
        assert await client.get("catalog/tea")
        assert await client.get(lock.key)


async def test_a_range_deletion_beside_the_lock_is_allowed(client):
    await client.put("catalog/tea", "900")
    async with client.lock("catalog"):
        assert (await client.delete("catalog/t", prefix=True)).deleted == 1


@pytest.mark.parametrize("held_s", [0, 30])
@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize(
    "remove",
    [
        revoke,
        revoke_through_a_handle,
        lambda client, lock: client.delete(lock.key),
        lambda client, lock: client.delete("x/", prefix=True, guards=[]),
        lambda client, lock: client.txn().when(NEVER).otherwise(Branches(then=(Delete(lock.key),))).commit(),
    ],
    ids=["revoke", "handle", "delete", "prefix", "txn"],
)
async def test_a_holder_knows_at_once_that_its_own_client_has_removed_its_lock(client, kind, remove, held_s):
    """The block then does nothing that needs the lock, so it ends without an error."""
    async with LOCKS[kind](client) as lock:
        await asyncio.sleep(held_s)
        await remove(client, lock)

        assert not lock.held
        assert lock.lost.is_set()
        await asyncio.sleep(1)


@pytest.mark.parametrize("use", ["check", "default guard", "explicit guard"])
async def test_a_block_that_uses_the_lock_after_removing_it_fails_although_it_catches_the_error(client, use):
    async def hold():
        async with client.lock("x") as lock:
            await client.delete(lock.key)
            with contextlib.suppress(LockLost):
                if use == "check":
                    lock.check()
                await client.put("k", "v", **({"guards": [lock]} if use == "explicit guard" else {}))

    with pytest.raises(LockLost, match="its own client"):
        await hold()
    assert await client.get("k") is None


async def test_a_branch_that_was_not_taken_removes_nothing(client, other):
    """The holder keeps its lock, and a later deletion by another client is not mistaken for its own."""
    with pytest.raises(LockLost, match="its key was deleted"):  # noqa: PT012
        async with client.lock("x", ttl=60) as lock:
            await client.txn().when(NEVER).then(Delete(lock.key)).commit()
            lock.check()
            await other.delete(lock.key)
            await asyncio.sleep(3)


async def test_finishing_an_item_is_no_loss(client):
    await Queue(client, "mails").put("ada")
    async with Queue(client, "mails").take() as job:
        lost = job.lost
        await job.done(Put("sent", "ada"))

        assert not lost.is_set()


@pytest.mark.parametrize("kind", LOCKS)
@pytest.mark.parametrize(
    "put",
    [
        lambda client, key: client.put(key, "step 2"),
        lambda client, key: client.put(key, "step 2", ttl=600),
        lambda client, key: client.put(key, "step 2", guards=[]),
        lambda client, key: client.txn().then(Branches(then=(Put(key, "step 2"),))).commit(),
    ],
    ids=["put", "ttl", "unguarded", "txn"],
)
async def test_a_put_to_the_key_of_a_held_lock_keeps_its_lease(client, kind, put):
    async with LOCKS[kind](client) as lock:
        key = lock.key
        await put(client, key)
        assert (await client.get(key)).text == "step 2"

    assert await client.get(key) is None
