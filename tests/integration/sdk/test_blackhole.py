"""For forty seconds, nothing passes between a client and its cluster of real nodes, and no connection is closed.

The far client reaches each node through a proxy, a *hole*. `Conditions(is_cut=True)` makes a hole forward nothing. The
near client connects directly, and keeps working.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from raftkv.client import AsyncClient, Lock, LockLost, LockState, OutcomeUnknown, RaftkvError, Unavailable
from raftkv.local import AsyncLocalCluster
from raftkv.local.faults.proxy import Conditions, ProxiedLink, Proxy
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.full,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.failover,
]

HOLE_S = 40.0
# A lock with this TTL is seen at risk and then lost during the silence.
SHORT_TTL_S = 20.0
# A lock with this TTL is at risk during the silence, but is not lost by its end.
LONG_TTL_S = 72.0
# This limit is generous. One second is promised, which the benchmarks measure.
RECOVERY_S = 10.0


class NearClient:
    """Writes under w/ all the time, and records each write as (revision, key, value)."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.written: list[tuple[int, bytes, bytes]] = []
        self.stopped = False

    async def write(self) -> None:
        number = 0
        while not self.stopped:
            number += 1
            key, value = f"w/{number % 7}", str(number)
            result = await self.client.put(key, value)
            self.written.append((result.revision, key.encode(), value.encode()))
            await asyncio.sleep(0.1)


class FarClient:
    """The client behind the holes, which watches, writes and holds locks.

    `seen` has the events of its watch, `done` its acknowledged puts by key, and `states` the states of each lock.
    """

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.seen: list[tuple[int, bytes, bytes]] = []
        self.done: Counter[str] = Counter()
        self.stopped = False
        self.states: dict[str, list[LockState]] = {}

    def has_seen(self, revision: int) -> bool:
        return bool(self.seen) and self.seen[-1][0] >= revision

    async def count(self, number: int) -> None:
        """Put one key again and again without a timeout. Writer 0 has large values, which may be cut off midway."""
        key = f"c/{number}"
        while not self.stopped:
            await self.client.put(key, bytes(600_000 if number == 0 else 1), timeout=None)
            self.done[key] += 1
            await asyncio.sleep(0.1)

    async def hold(self, lock: Lock, name: str, ended: asyncio.Event) -> None:
        """Hold a lock until the end, or its loss, and note all states that it goes through."""
        async with lock:
            states = self.states[name] = [lock.state]

            async def look() -> None:
                while states[-1] is not LockState.LOST:
                    await asyncio.sleep(0.02)
                    if lock.state is not states[-1]:
                        states.append(lock.state)

            looking = asyncio.create_task(look())
            try:
                await ended.wait()
            finally:
                if ended.is_set():
                    looking.cancel()
                await asyncio.gather(looking, return_exceptions=True)


async def test_a_watch_locks_and_writes_survive_forty_seconds_of_silence() -> None:
    async with (
        AsyncLocalCluster(3) as cluster,
        Proxy.in_front_of(cluster.endpoints) as holes,
        AsyncClient(cluster.endpoints, timeout=30) as near_client,
        AsyncClient([hole.address for hole in holes], timeout=HOLE_S + 60) as far_client,
    ):
        near = NearClient(near_client)
        far = FarClient(far_client)
        await near_client.put("ready", "")
        async with far_client.watch("w/", prefix=True) as watch:

            async def look() -> None:
                async for event in watch:
                    far.seen.append((event.revision, event.key, event.value))

            looking = asyncio.create_task(look())
            async with asyncio.TaskGroup() as work:
                work.create_task(near.write())
                for number in range(5):
                    work.create_task(far.count(number))
                await eventually(lambda: len(far.seen) > 10 and far.done.total() > 20)
                (hole,) = (hole for hole in holes if hole.address == watch.endpoint)
                await one_node_is_gone(hole, near, far)
                await all_nodes_are_gone(holes, near, far)
                near.stopped = far.stopped = True
            await eventually(lambda: far.has_seen(near.written[-1][0]), timeout_s=RECOVERY_S)
            looking.cancel()
        assert far.seen == near.written, "an event was lost, doubled, or came out of order"
        versions = {item.key.decode(): item.version async for item in near_client.scan("c/")}
        assert versions == far.done, "a write was lost or done twice"


async def one_node_is_gone(hole: Proxy, near: NearClient, far: FarClient) -> None:
    """Cut the hole that the watch uses, for good. The watch and the writes must go on through other nodes."""
    hole.link.set(Conditions(is_cut=True))
    cut_at = near.written[-1][0]
    done = far.done.copy()
    await eventually(lambda: near.written[-1][0] > cut_at, timeout_s=10)
    await eventually(lambda: far.has_seen(near.written[-1][0]))
    await eventually(lambda: all(far.done[key] > done[key] for key in done))


async def all_nodes_are_gone(holes: list[Proxy], near: NearClient, far: FarClient) -> None:
    """Cut all holes for `HOLE_S`. The short lock must be lost, and the long lock and the calls must recover."""
    ended = asyncio.Event()
    short = far.client.lock("short", ttl=SHORT_TTL_S)
    long = far.client.lock("long", ttl=LONG_TTL_S)
    holding = [asyncio.create_task(far.hold(short, "short", ended)), asyncio.create_task(far.hold(long, "long", ended))]
    await eventually(lambda: len(far.states) == 2)
    guard = short.guard()
    fence = short.fence
    assert short.state == LockState.HELD
    assert long.state == LockState.HELD

    for hole in holes:
        hole.link.set(Conditions(is_cut=True))
    healing = asyncio.create_task(asyncio.sleep(HOLE_S))
    written = len(near.written)
    # After 15 more writes, the far client has read everything that had passed before the cut.
    await eventually(lambda: len(near.written) > written + 15)
    seen = len(far.seen)
    done = far.done.copy()
    hurried = asyncio.create_task(far.client.put("hurried", "", timeout=5))

    # The near client gets the short lock when its lease has expired. The old holder must have given up before.
    async with near.client.lock("short", ttl=10) as heir:
        assert not short.held, "two hold one lock"
        assert heir.fence > fence
        with pytest.raises(LockLost):
            short.check()
        with pytest.raises(LockLost):
            await holding[0]
        assert far.states["short"] == [LockState.HELD, LockState.AT_RISK, LockState.LOST]
        with pytest.raises((OutcomeUnknown, Unavailable)) as told:
            await hurried
        await healing
        assert len(far.seen) == seen, "something passed"
        assert far.done == done, "something passed"
        assert far.states["long"] == [LockState.HELD, LockState.AT_RISK]
        healed_at = near.written[-1][0]
        holes[0].link.set(Conditions())
        # The old connections of these holes stay silent, as behind a firewall that has forgotten them.
        for hole in holes[1:]:
            hole.link = ProxiedLink()

        await eventually(lambda: far.has_seen(healed_at), timeout_s=RECOVERY_S)
        await eventually(lambda: all(far.done[key] > done[key] for key in done), timeout_s=RECOVERY_S)
        with pytest.raises(LockLost):
            await far.client.put("guarded", "", guards=[guard])
    # A renewal that was sent into the hole is given up after a sixth of the TTL, and is sent again elsewhere.
    await eventually(lambda: long.state is LockState.HELD, timeout_s=LONG_TTL_S / 6 + RECOVERY_S)
    await eventually(
        lambda: far.states["long"] == [LockState.HELD, LockState.AT_RISK, LockState.HELD], timeout_s=RECOVERY_S
    )
    long.check()
    ended.set()
    await holding[1]
    assert LockState.LOST not in far.states["long"]
    await check_what_was_told(near.client, told.value)


async def check_what_was_told(client: AsyncClient, told: RaftkvError) -> None:
    """Assert that the timed-out put was applied at most once, and only if its error allowed that.

    The put with the guard of the lost lock must not have been applied.
    """
    item = await client.get("hurried")
    assert item is None or isinstance(told, OutcomeUnknown)
    assert item is None or item.version == 1
    assert await client.get("guarded") is None
