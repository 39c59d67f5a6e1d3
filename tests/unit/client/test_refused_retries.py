"""A write is executed, its response is lost, and the node that gets the retry refuses it.

The caller must get OutcomeUnknown, and not the InvalidRequest that would say that nothing was written. The nodes are
real, and the time is virtual. `network.cut(leader.name, "clients", seconds)` holds back the leader's responses, so the
client retries at a follower.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from raftkv import Get, InvalidRequest, OutcomeUnknown, Put
from raftkv.server.services import background_reads
from tests.support.virtual.cluster import Cluster


async def test_a_transaction_whose_ranges_have_grown_since_is_not_called_invalid(
    virtual: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A transaction reads five empty ranges. Before its retry they grow to 500 keys in all, beyond the limit of 300."""
    for name in ("LOOP_COST_MAX", "TXN_COST_MAX"):
        monkeypatch.setattr(background_reads, name, 300)
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    followers = [member for member in members if member is not leader]
    ops = [Put("done", "v"), *[Get("k", prefix=True)] * 5]
    async with virtual.client() as client, virtual.client(*followers) as other:
        # These puts open the sessions, and let the clients find the leader.
        for each in (other, client, client):
            await each.put("ready", "v")
            await asyncio.sleep(1)
        virtual.network.cut(leader.name, "clients", 5)
        call = asyncio.ensure_future(client.txn().then(*ops).commit())
        await asyncio.sleep(0.01)
        await other.txn().then(*(Put(f"k{number}", "v") for number in range(100))).commit()
        with pytest.raises(OutcomeUnknown, match="split the transaction"):
            await call
        # The same transaction is plainly invalid as a first attempt.
        with pytest.raises(InvalidRequest, match="split the transaction"):
            await other.txn().then(*ops).commit()
        assert (await other.get("done")).version == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "limit", [{"max_txn_ops": 4}, {"max_key_bytes": 64}, {"max_request_bytes": 2000, "max_key_bytes": 200}], ids=str
)
async def test_a_stricter_node_does_not_call_an_applied_write_invalid(virtual: Cluster, limit: dict[str, int]) -> None:
    """The followers have a `limit` that the transaction exceeds, and the leader does not."""
    members = await virtual.start(3)
    [leader] = virtual.leaders()
    for follower in (member for member in members if member is not leader):
        await follower.stop()
        follower.config = replace(follower.config, **limit)
        follower.start()
        await asyncio.sleep(1)
    assert virtual.leaders() == [leader]
    # The transaction has 8 operations, keys of 100 bytes, and about 5,000 bytes in all.
    ops = [Put(f"{number:0100}", bytes(500)) for number in range(8)]
    async with virtual.client() as client:
        for _ in range(2):
            await client.put("ready", "v")
            await asyncio.sleep(1)
        virtual.network.cut(leader.name, "clients", 60)
        with pytest.raises(OutcomeUnknown):
            await client.txn().then(*ops).commit()
        assert len(await client.range("0", prefix=True)) == len(ops)
        # The same transaction is plainly invalid as a first attempt at a follower.
        with pytest.raises(InvalidRequest):
            await client.txn().then(*ops).commit()
