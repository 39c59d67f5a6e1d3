"""Leases and sessions on three real nodes that are killed and frozen, called without the SDK.

A `Holder` calls one node. Its `grant` also attaches the key lease/ID to the lease, and its `renew` returns the TTL in
milliseconds, or 0 for a lease that has ended. Both set `safe_until[lease]` to the sending time plus the TTL. Its
`alive` returns the leases whose keys exist, and asserts that none has ended before that time. `KEPT_TTL_S` is 6. `Talk`
is a raw session stream, whose `put` takes a key, a session and a sequence number.

More timers are tested in unit/server/test_lifetimes.py.
"""

from __future__ import annotations

import asyncio
import time

import pytest

from raftkv._pb import kv_pb2, session_pb2
from raftkv._pb import lease_pb2 as pb
from raftkv.local import AsyncLocalCluster
from tests.support.holders import KEPT_TTL_S, Holder, check_change_of_leader
from tests.support.sessions import Talk, revision_of

pytestmark = pytest.mark.integration


async def gone(holder: Holder, lease: int, timeout_s: float) -> float:
    """Wait until a lease has ended, and return how many seconds after `safe_until` that was."""
    async with asyncio.timeout(timeout_s):
        while await holder.alive(lease):  # noqa: ASYNC110 - a node is asked
            await asyncio.sleep(0.05)
    return time.monotonic() - holder.safe_until[lease]


async def test_a_lease_through_any_node_ends_in_time(endpoints: tuple[str, ...]) -> None:
    """Every node renews and describes leases that any node has granted. Without renewals, a lease then ends on all."""
    holders = [Holder(endpoint) for endpoint in endpoints]
    leases = [await holder.grant(KEPT_TTL_S) for holder in holders]
    for holder, other in zip(holders, [*holders[1:], holders[0]], strict=True):
        for lease in leases:
            assert await other.renew(lease) == KEPT_TTL_S * 1000
        look = await holder.leases.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=leases[0], keys=True))
        assert look.grantedTTL == KEPT_TTL_S
        assert 0 < look.ttl_ms <= KEPT_TTL_S * 1000
        assert list(look.keys) == [b"lease/%x" % leases[0]]
    # The lease is safe until the latest renewal through any node has run out.
    holders[0].safe_until[leases[0]] = max(holder.safe_until.get(leases[0], 0.0) for holder in holders)
    # A lease may end half a second and 2 % of its TTL late. The bound leaves room for a busy machine, but not for a
    # second TTL.
    assert await gone(holders[0], leases[0], 60) < KEPT_TTL_S - 1
    for holder in holders:
        assert await holder.renew(leases[0]) == 0
        look = await holder.leases.LeaseTimeToLive(pb.LeaseTimeToLiveRequest(ID=leases[0]))
        assert look.TTL == -1


@pytest.mark.failover
async def test_no_lease_is_lost_early_when_the_leader_is_frozen() -> None:
    """The leader is frozen, replaced, and woken 8 s later, when its clock says that all leases have expired.

    `check_change_of_leader` renews 20 leases through a follower all the time, and leaves 20 others alone. It asserts
    that no lease ends early, and that exactly the renewed ones remain after the old leader has woken.
    """

    async def depose() -> None:
        await cluster.pause(leader)
        await cluster.wait_leader(other_than=leader)

    async with AsyncLocalCluster(3) as cluster:
        leader = await cluster.wait_leader()
        holder = Holder(cluster.endpoint(next(name for name in cluster.names if name != leader)))
        await check_change_of_leader(holder, depose, lambda: cluster.resume(leader))


async def test_a_session_stream_survives_nothing_but_its_calls_are_done_once() -> None:
    """Ten puts of one session go through all nodes. After the leader's death, they are repeated on the survivors.

    Each repetition gets the original revision, and the key has been written only ten times.
    """
    async with AsyncLocalCluster(3) as cluster:
        leader = await cluster.wait_leader()
        names = [name for name in cluster.names if name != leader]
        streams = [Talk(cluster.endpoint(name)) for name in (names[0], names[1], leader)]
        session = await streams[0].open()
        first = [revision_of(await streams[seq % 3].put("once", session, seq)) for seq in range(1, 11)]
        await cluster.kill(leader)
        assert [revision_of(await streams[seq % 2].put("once", session, seq)) for seq in range(1, 11)] == first
        payload = kv_pb2.RangeRequest(key=b"once").SerializeToString()
        response = await streams[0].ask(session_pb2.SESSION_METHOD_RANGE, payload)
        assert kv_pb2.RangeResponse.FromString(response.payload).kvs[0].version == 10
        for stream in streams:
            await stream.close()
