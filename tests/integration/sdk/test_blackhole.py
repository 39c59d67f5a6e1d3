"""Forty seconds in which nothing passes between a client and its cluster, and nobody says so."""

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
SHORT_TTL_S = 20.0  # lost within the hole, with time to be seen at risk before
LONG_TTL_S = 72.0  # at risk within the hole, and not lost by the end of it
RECOVERY_S = 10.0  # generous: what is promised is a second, and measured by the benchmarks


class Near:
    """Writes to the cluster all the time, over connections of its own."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.written: list[tuple[int, bytes, bytes]] = []  # revision, key, value
        self.stopped = False

    async def write(self) -> None:
        number = 0
        while not self.stopped:
            number += 1
            key, value = f"w/{number % 7}", str(number)
            result = await self.client.put(key, value)
            self.written.append((result.revision, key.encode(), value.encode()))
            await asyncio.sleep(0.1)


class Far:
    """What a client does behind the holes: it watches, writes, and holds locks."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.seen: list[tuple[int, bytes, bytes]] = []
        self.done: Counter[str] = Counter()
        self.stopped = False
        self.states: dict[str, list[LockState]] = {}

    def has_seen(self, revision: int) -> bool:
        return bool(self.seen) and self.seen[-1][0] >= revision

    async def count(self, number: int) -> None:
        """One put after the other, each of which has all the time it wants."""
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
        near, far = Near(near_client), Far(far_client)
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


async def one_node_is_gone(hole: Proxy, near: Near, far: Far) -> None:
    """The one the watch is at: the watch and the writes go on at others, while it stays gone."""
    hole.link.set(Conditions(is_cut=True))
    cut_at, done = near.written[-1][0], far.done.copy()
    await eventually(lambda: near.written[-1][0] > cut_at, timeout_s=10)
    await eventually(lambda: far.has_seen(near.written[-1][0]))
    await eventually(lambda: all(far.done[key] > done[key] for key in done))


async def all_nodes_are_gone(holes: list[Proxy], near: Near, far: Far) -> None:
    ended = asyncio.Event()
    short, long = far.client.lock("short", ttl=SHORT_TTL_S), far.client.lock("long", ttl=LONG_TTL_S)
    holding = [asyncio.create_task(far.hold(short, "short", ended)), asyncio.create_task(far.hold(long, "long", ended))]
    await eventually(lambda: len(far.states) == 2)
    guard, fence = short.guard(), short.fence
    assert (short.state, long.state) == (LockState.HELD, LockState.HELD)

    for hole in holes:
        hole.link.set(Conditions(is_cut=True))
    healing = asyncio.create_task(asyncio.sleep(HOLE_S))
    written = len(near.written)
    await eventually(lambda: len(near.written) > written + 15)  # by then it has read what had passed before
    seen, done = len(far.seen), far.done.copy()
    hurried = asyncio.create_task(far.client.put("hurried", "", timeout=5))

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
        assert (len(far.seen), far.done) == (seen, done), "something passed"
        assert far.states["long"] == [LockState.HELD, LockState.AT_RISK]
        healed_at = near.written[-1][0]
        holes[0].link.set(Conditions())
        for hole in holes[1:]:
            hole.link = ProxiedLink()  # the old connections stay silent, as behind a firewall that has forgotten them

        await eventually(lambda: far.has_seen(healed_at), timeout_s=RECOVERY_S)
        await eventually(lambda: all(far.done[key] > done[key] for key in done), timeout_s=RECOVERY_S)
        with pytest.raises(LockLost):
            await far.client.put("guarded", "", guards=[guard])
    # A renewal that was sent into the hole is given up after a sixth of the time, and sent again elsewhere.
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
    """Of the put whose time ran out: what is said not to be done is not."""
    item = await client.get("hurried")
    assert item is None or isinstance(told, OutcomeUnknown)
    assert item is None or item.version == 1
    assert await client.get("guarded") is None
