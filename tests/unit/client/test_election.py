"""Elections: what a leader can do, and what it sees when it has lost its leadership.

Each test runs twice in virtual time: on a real raftkv node, and on a fake etcd. `server.delete` deletes a key as
another client would. The fixture `clock` stops the clock by which the client judges its leases, so advancing it by the
TTL (10 s by default) ends a leadership at once.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import pytest

from raftkv.client import AsyncClient, Leadership, LockState, NotLeading
from tests.unit.client.leasing import FakeEtcd, LeaseClock
from tests.unit.client.relayed_node import RelayedNode

Server = RelayedNode | FakeEtcd


async def look(leadership: Leadership) -> None:
    leadership.check()


async def guard(leadership: Leadership) -> None:
    leadership.guard()


async def proclaim(leadership: Leadership) -> None:
    await leadership.proclaim("still me")


async def test_a_leader_replaces_its_value_by_proclaiming(client: AsyncClient) -> None:
    async with client.election("x").campaign("first") as leadership:
        await leadership.proclaim("second")
        item = await client.get(leadership.key)
        assert item.value == b"second"


@pytest.mark.parametrize("ask", [look, guard, proclaim])
async def test_calls_raise_not_leading_before_and_after_a_leadership(
    ask: Callable[[Leadership], Awaitable[None]], client: AsyncClient, clock: LeaseClock
) -> None:
    leadership = client.election("x").campaign("me")
    # The first round asks before any leadership, and the second one after a lost leadership.
    for _ in range(2):
        with pytest.raises(NotLeading):
            await ask(leadership)
        await leadership.acquire()
        clock.advance(60)
    with pytest.raises(NotLeading):
        await ask(leadership)


async def test_the_block_of_a_lost_leadership_raises_not_leading(client: AsyncClient, clock: LeaseClock) -> None:
    async def lead() -> None:
        async with client.election("x", ttl=9).campaign("me"):
            clock.advance(9)
            await asyncio.sleep(60)

    with pytest.raises(NotLeading):
        await lead()


async def test_a_body_that_notices_the_loss_itself_is_not_cancelled_too(client: AsyncClient, server: Server) -> None:
    """The body leaves the block with NotLeading. A cancellation of its task would hit the code after the block."""
    leadership = client.election("x").campaign("me")

    async def lead() -> None:
        async with leadership:
            await server.delete(leadership.key)
            await leadership.proclaim("still me")

    with pytest.raises(NotLeading):
        await lead()
    await asyncio.sleep(0)
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0
    assert leadership.state is LockState.LOST


async def test_a_body_that_ignores_the_loss_is_cancelled(client: AsyncClient, server: Server) -> None:
    async def lead() -> None:
        async with client.election("x").campaign("me") as leadership:
            await server.delete(leadership.key)
            with contextlib.suppress(NotLeading):
                await leadership.proclaim("still me")
            await asyncio.Event().wait()

    with pytest.raises(NotLeading):
        async with asyncio.timeout(10):
            await lead()


async def test_resigning_a_lost_leadership_is_no_error(client: AsyncClient, server: Server, clock: LeaseClock) -> None:
    leadership = await client.election("x").campaign("me").acquire()
    clock.advance(60)
    await leadership.resign()
    assert leadership.state is LockState.LOST
    await leadership.acquire()
    await leadership.resign()
    await leadership.resign()
    assert leadership.state is LockState.IDLE
    assert server.keys(b"x/") == []


async def test_a_campaign_with_a_timeout_of_zero_is_only_tried(client: AsyncClient) -> None:
    async with client.election("x").campaign("me"):
        with pytest.raises(TimeoutError):
            await client.election("x").campaign("you", timeout=0).acquire()
