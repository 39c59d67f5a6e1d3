"""The leases that keys with a TTL share are marked in their IDs, and are revoked or renewed only by force.

`virtual` runs real nodes in virtual time.
"""

from __future__ import annotations

import asyncio
import random

import pytest

from raftkv import InvalidRequest, Unavailable, recipes
from raftkv.client.coordination import lease as lease_module
from raftkv.client.coordination.revocation_duty import random_lease_id
from raftkv.common.shared_lease_ids import has_shared_mark, new_shared_lease_id


def test_new_ids_are_marked_and_any_changed_bit_removes_the_mark():
    assert all(has_shared_mark(new_shared_lease_id()) for _ in range(1000))
    # Other releases must recognize this ID too.
    marked = 0x5A5F4348554450E4
    assert has_shared_mark(marked)
    assert not any(has_shared_mark(marked ^ 1 << bit) for bit in range(64))


def test_other_ids_are_not_marked():
    generator = random.Random(1)
    others = [
        *range(-1000, 1000),
        *(digits * base**power for base in (2, 10) for power in range(64) for digits in range(1, 256)),
        *(2**power - 1 for power in range(64)),
        # etcd counts upwards from a part of its member ID and the time. This member's IDs begin like marked IDs.
        *range(0x494D_A1FE_95CB_1005, 0x494D_A1FE_95CC_1005),
        # A raftkv node chooses among all positive IDs.
        *(generator.randrange(1, 2**63) for _ in range(50_000)),
        *(random_lease_id(for_lock=for_lock) for for_lock in (False, True) for _ in range(1000)),
    ]
    assert not any(map(has_shared_mark, others))


async def test_ending_one_session_leaves_the_others(virtual):
    await virtual.start(1)
    async with virtual.client() as writer, virtual.client() as other:
        await writer.put("sessions/1", "token", ttl=3600)
        await writer.put_json("sessions/2", "token", ttl=3600)
        await writer.update("sessions/3", lambda _: "token", ttl=3600)
        [lease] = {item.lease for item in await other.range("sessions/", prefix=True)}
        with pytest.raises(InvalidRequest, match="Delete the key instead, or use force=True") as caught:
            await other.revoke_lease(lease)
        assert caught.value.code == "SHARED_LEASE"
        with pytest.raises(InvalidRequest, match="Put the key again"):
            other.keep_alive(await other.lease_info(lease))
        assert (await other.range("sessions/", prefix=True)).count == 3

        await other.revoke_lease(lease, force=True)
        assert (await other.range("sessions/", prefix=True)).count == 0


async def test_a_shared_lease_can_be_kept_alive_by_force_and_given_to_another_key(virtual):
    await virtual.start(1)
    async with virtual.client() as client:
        await client.put("a", "v", ttl=10)
        lease = (await client.get("a")).lease
        await client.put("b", "v", lease=lease)
        async with client.keep_alive(lease, force=True):
            await asyncio.sleep(60)
            assert None not in await client.get_many(["a", "b"])
        assert await client.get_many(["a", "b"]) == (None, None)


async def test_the_lease_of_stored_answers_is_refused_too(virtual):
    """Its revocation would let the requests of all those answers run again."""
    await virtual.start(1)
    async with virtual.client() as client:

        @recipes.once(client, key="id", name="pay")
        async def pay(id):
            return "paid"

        await pay(1)
        with pytest.raises(InvalidRequest, match="is shared"):
            await client.revoke_lease((await client.get("pay/.once/answers/1")).lease)


async def test_a_key_never_gets_the_lease_of_another_client_whose_id_collides(virtual, monkeypatch):
    await virtual.start(1)
    async with virtual.client() as first, virtual.client() as second:
        await first.put("short", "v", ttl=10)
        taken = (await first.get("short")).lease
        free = new_shared_lease_id()
        monkeypatch.setattr(lease_module, "new_shared_lease_id", iter([taken, taken, free]).__next__)
        await second.put("long", "v", ttl=3600)
        await asyncio.sleep(60)
        assert await second.get("short") is None
        assert (await second.get("long")).lease == free

        # If every ID collides, the put gives up, with an error that allows a retry.
        monkeypatch.setattr(lease_module, "new_shared_lease_id", lambda: free)
        with pytest.raises(Unavailable, match="in use"):
            await second.put("never", "v", ttl=5)
        assert await second.get("never") is None
