"""Leases: what their holders see of their end, and what is left afterwards.

A test with the fixture `client` runs twice in virtual time: on a real raftkv node, and on a fake etcd. The `server`
counts the requests by name, and the script `holding` makes it hold up some of them. While the event `server.renewing`
is clear, renewals get no response.

The fixture `clock` stops the clock by which the client judges its leases, until the test advances it. The client renews
a lease after a third of its TTL, and gives a renewal a sixth of the TTL to be confirmed. After half of the TTL without
a confirmation, the lease is at risk. `lease._confirmed` is the time at which the last confirmed renewal was sent.
"""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftkv.client import AsyncClient, LeaseLost, LeaseNotFound, LeaseState, OutcomeUnknown
from raftkv.client.coordination.keepalive import LeaseKeepAlive
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import holding, quiet
from tests.unit.client.leasing import FakeEtcd, LeaseClock
from tests.unit.client.relayed_node import RelayedNode

Server = RelayedNode | FakeEtcd


@pytest.mark.parametrize("keep_alive", [True, False])
async def test_the_end_of_a_lease_is_reported_with_and_without_keepalive(
    keep_alive: bool, client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    told: list[str] = []
    lease = await client.lease(9, keep_alive=keep_alive)
    lease.on_lost(lambda: told.append("lost"))
    assert lease.state is LeaseState.HELD
    clock.advance(5)
    assert lease.state is LeaseState.AT_RISK
    clock.advance(4)
    assert lease.state is LeaseState.LOST
    with pytest.raises(LeaseLost):
        lease.check()
    async with asyncio.timeout(10):
        await lease.lost.wait()
    assert told == ["lost"]
    assert lease.why_lost == "no renewal was confirmed within 9 s"


async def test_a_lease_without_keepalive_is_never_renewed(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    alone = await client.lease(9, keep_alive=False)
    async with client.lease(9) as kept:
        clock.advance(4)
        await eventually(lambda: kept.remaining() > 8)
        clock.advance(4)
        assert kept.state is LeaseState.HELD
        assert alone.state is LeaseState.AT_RISK
    await alone.revoke()
    assert alone.lost.is_set()
    assert server.leases == {}


async def test_a_lease_counts_from_the_request_for_its_grant(client: AsyncClient, server: Server) -> None:
    """The cluster's countdown may have begun long before its response arrives."""
    respond = asyncio.Event()
    server.script = holding(respond, "LeaseGrant")
    asyncio.get_running_loop().call_later(0.8, respond.set)
    lease = await client.lease(3, keep_alive=False)
    assert 0 < lease.remaining() <= 3 - 0.8


@pytest.mark.parametrize("delay_s", [1.5, 3], ids=["in time", "after its timeout"])
async def test_a_lease_counts_from_the_request_for_its_renewal(
    delay_s: float, client: AsyncClient, server: Server
) -> None:
    """The only confirmed renewal is sent at 4 s, so the lease ends by 4 + 12 s, however late the confirmation is."""
    server.renewing.clear()
    lease = await client.lease(12)
    await eventually(lambda: server.count("KeepAlive") == 1)
    # Later renewals wait for a new event, which is never set.
    respond = server.renewing
    server.renewing = asyncio.Event()
    asyncio.get_running_loop().call_later(delay_s, respond.set)
    await asyncio.sleep(10)
    assert lease.remaining() > 0, "the grant has run out, but the renewal has not"
    await asyncio.sleep(2)
    assert lease.state is LeaseState.LOST
    assert lease.lost.is_set()


async def test_a_removed_callback_is_not_called(client: AsyncClient) -> None:
    told: list[int] = []
    lease = await client.lease(9)
    forget = [lease.on_lost(lambda number=number: told.append(number)) for number in range(3)]  # type: ignore[misc]
    # Removing a callback twice is harmless.
    forget[1]()
    forget[1]()
    await lease.revoke()
    assert told == [0, 2]
    # A callback for a lease that is already lost is called at once, before it can be removed.
    forget_late = lease.on_lost(lambda: told.append(3))
    forget_late()
    assert told == [0, 2, 3]


async def test_a_callback_that_raises_does_not_harm_the_client(
    client: AsyncClient, clock: LeaseClock, caplog: pytest.LogCaptureFixture
) -> None:
    lease = await client.lease(9)
    lease.on_lost(lambda: 1 / 0)
    clock.advance(9)
    async with asyncio.timeout(10):
        await lease.lost.wait()
    await client.put("k", "v")
    assert "for a lost lease, lock or leadership failed" in caplog.text


async def test_a_lease_is_revoked_once_even_if_it_is_abandoned_twice(client: AsyncClient, server: Server) -> None:
    lease = await client.lease(9)
    lease.abandon()
    lease.abandon()
    await eventually(lambda: server.leases == {})
    await client.close()
    assert server.count("LeaseRevoke") == 1


async def test_a_short_lease_is_checked_as_soon_as_its_renewal_should_be_confirmed(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    """The renewing task wakes after a third of the TTL to renew, and after another sixth to check for the response."""
    server.renewing.clear()
    lease = await client.lease(2)
    keepalive = client._context.pool.shared(LeaseKeepAlive)
    await eventually(lambda: keepalive._next_wake_at == pytest.approx(clock.moment + 2 / 3))
    clock.advance(2 / 3)
    await eventually(lambda: server.count("KeepAlive") == 1)
    assert keepalive._next_wake_at == pytest.approx(clock.moment + 2 / 6)
    server.renewing.set()
    await lease.revoke()


async def test_a_grant_and_a_revocation_keep_to_their_time_limits(client: AsyncClient, server: Server) -> None:
    """Their requests are repeated while the outcome is unknown, within one limit."""
    lease = await client.lease(9)
    server.script = holding(asyncio.Event(), "LeaseGrant", "LeaseRevoke")
    for attempt in (
        client.grant_lease(9, timeout=0.3),
        client.lease(9, timeout=0.3).grant(),
        lease.revoke(timeout=0.3),
    ):
        with pytest.raises(OutcomeUnknown):
            await attempt
    # Three calls have asked for a grant, so the short limits have left time for at most one repetition.
    assert server.count("LeaseGrant") <= 4


async def test_a_lease_is_kept_alive_by_its_id(client: AsyncClient, server: Server, clock: LeaseClock) -> None:
    granted = await client.grant_lease(9)
    async with client.keep_alive(granted.id) as lease:
        assert lease.state is LeaseState.HELD
        clock.advance(4)
        await eventually(lambda: lease.remaining() > 8)
    assert server.leases == {}
    with pytest.raises(LeaseNotFound):
        await client.keep_alive(granted.id)


async def test_a_lease_survives_if_every_confirmation_arrives_after_its_timeout(
    client: AsyncClient, server: Server, clock: LeaseClock
) -> None:
    """Each renewal is confirmed only after the next one has been sent, 20 s later."""
    lease = await client.lease(60)
    server.renewing.clear()
    clock.advance(20)
    await eventually(lambda: server.count("KeepAlive") == 1)
    for renewal_count in (2, 3):
        sent_at = clock.moment
        late_response = server.renewing
        server.renewing = asyncio.Event()
        clock.advance(20)
        await eventually(lambda count=renewal_count: server.count("KeepAlive") == count)
        late_response.set()
        await eventually(lambda moment=sent_at: lease._confirmed >= moment)
        assert lease._confirmed == sent_at, "a late response must not confirm the newer renewal"
    assert lease.state is LeaseState.HELD


async def test_a_stream_that_never_responds_is_closed(client: AsyncClient, server: Server, clock: LeaseClock) -> None:
    """The renewal is sent at 2 s and times out at 3 s. The client must close its stream by the end of the lease."""
    lease = await client.lease(6)
    server.renewing.clear()
    (endpoint,) = client._context.pool.endpoints
    other_streams = set(endpoint.open_streams)
    clock.advance(2.1)
    await eventually(lambda: server.count("KeepAlive") >= 1)
    silent_streams = endpoint.open_streams.keys() - other_streams
    assert silent_streams
    clock.advance(1.1)
    await eventually(lambda: not silent_streams & endpoint.open_streams.keys())
    clock.advance(3)
    await eventually(lease.lost.is_set)


async def test_a_renewal_that_a_follower_delays_goes_to_the_leader(fake_etcd: FakeEtcd, clock: LeaseClock) -> None:
    """Renewals go to a follower. Here no follower responds, so the client asks the leader after 10 s."""
    followers = [FakeEtcd(fake_etcd.cluster, member_id) for member_id in (2, 3)]
    fake_etcd.cluster.nodes += followers
    async with contextlib.AsyncExitStack() as stack:
        for follower in followers:
            await follower.start()
            stack.push_async_callback(follower.stop)
            follower.renewing.clear()
        client = await stack.enter_async_context(AsyncClient([each.endpoint for each in fake_etcd.cluster.nodes]))
        await client.put("a", "")
        await quiet()
        lease = await client.lease(60)
        clock.advance(20)
        await eventually(lambda: any(follower.count("KeepAlive") for follower in followers))
        clock.advance(11)
        await eventually(lambda: lease._confirmed == clock.moment)
        assert fake_etcd.count("KeepAlive") == 1
        assert sum(follower.count("KeepAlive") for follower in followers) == 1
