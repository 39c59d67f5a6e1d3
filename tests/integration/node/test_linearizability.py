"""Every answer of five real nodes fits one history while leaders fail (invariants K1, K2, W1 to W3, W7 and W8).

The history is what a watch from the first revision reports. Each answer names the revision at which it holds, so the
checker needs no search for an order.
"""

from __future__ import annotations

import asyncio
import random
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

import grpc
import pytest

from raftkv._pb import watch_pb2
from raftkv.client import AsyncClient, Event, KeyValue, Put, RaftkvError
from raftkv.local import AsyncLocalCluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.failover]

KEYS = [f"h/{number}" for number in range(8)]


@dataclass(frozen=True, slots=True)
class Answer:
    """One call that was answered.

    Attributes:
        kind: "write", "read" or "stale read".
        began: the time at which the call began.
        ended: the time at which it returned.
        revision: the revision that the answer names.
        key: the key that was read or written.
        item: what a read has found.
        value: what a write has put.
    """

    kind: str
    began: float
    ended: float
    revision: int
    key: str = ""
    item: KeyValue | None = None
    value: bytes = b""


class History:
    """All changes, by revision."""

    def __init__(self, events: Sequence[Event]) -> None:
        self._of_key: dict[str, list[tuple[int, bytes]]] = defaultdict(list)
        for event in events:
            self._of_key[event.key.decode()].append((event.revision, event.value))

    def at(self, key: str, revision: int) -> tuple[int, bytes] | None:
        """Revision and value of the last change of a key up to a revision."""
        changes = self._of_key[key]
        place = bisect_right(changes, revision, key=lambda change: change[0])
        return changes[place - 1] if place else None


def violations(done: Sequence[Answer], history: History) -> list[str]:
    """Return the answers that differ from the history at their revision, or that contradict the order in real time."""
    found = []
    for each in done:
        there = history.at(each.key, each.revision)
        if each.kind == "write":
            if there != (each.revision, each.value):
                found.append(f"{each} is not in the history: {there}")
        elif there != (None if each.item is None else (each.item.mod_revision, each.item.value)):
            found.append(f"{each} is not what a replay finds: {there}")
    # A call must see every revision that was answered before it began, and a write must get a higher one.
    current = [each for each in done if each.kind != "stale read"]
    ends = sorted((each.ended, each.revision) for each in current)
    place = highest = 0
    for each in sorted(current, key=lambda each: each.began):
        while place < len(ends) and ends[place][0] < each.began:
            highest = max(highest, ends[place][1])
            place += 1
        if each.revision < highest or (each.kind == "write" and each.revision == highest):
            found.append(f"{each} began when revision {highest} had been answered")
    return found


async def all_events(client: AsyncClient) -> list[Event]:
    """Return all changes of `KEYS`. The key "h0" marks their end."""
    await client.put("h0", "")
    events: list[Event] = []
    async with client.watch("h", prefix=True, start_revision=1) as watch, asyncio.timeout(60):
        async for event in watch:
            if event.key == b"h0":
                break
            events.append(event)
    return events


class Callers:
    """Callers that put, write pairs of keys, and read at random. `done` has the answered calls."""

    def __init__(self) -> None:
        self.done: list[Answer] = []
        self.stopped = False
        self.failed = 0

    def kinds(self) -> dict[str, int]:
        return {kind: sum(each.kind == kind for each in self.done) for kind in ("write", "read", "stale read")}

    async def run(self, client: AsyncClient, number: int) -> None:
        rng = random.Random(number)
        turn = 0
        while not self.stopped:
            turn += 1
            try:
                await self._one(client, rng, f"{number} {turn}".encode())
            except RaftkvError:
                self.failed += 1
            await asyncio.sleep(0.02)

    async def _one(self, client: AsyncClient, rng: random.Random, value: bytes) -> None:
        began = time.monotonic()
        key = rng.choice(KEYS)
        choice = rng.random()
        if choice < 0.3:
            revision = (await client.put(key, value)).revision
            self.done.append(Answer("write", began, time.monotonic(), revision, key, value=value))
        elif choice < 0.4:
            pair = rng.sample(KEYS, 2)
            revision = (await client.txn().then(*(Put(each, value) for each in pair)).commit()).revision
            ended = time.monotonic()
            self.done += [Answer("write", began, ended, revision, each, value=value) for each in pair]
        else:
            stale = choice < 0.6
            found = await client.range(key, serializable=stale)
            item = found.items[0] if found.items else None
            kind = "stale read" if stale else "read"
            self.done.append(Answer(kind, began, time.monotonic(), found.revision, key, item))


@pytest.mark.timeout(300)
async def test_answers_are_those_of_one_history_while_leaders_die() -> None:
    """15 callers use three differently configured clients, while five leaders are killed, frozen or stopped."""
    callers = Callers()
    rng = random.Random(3)
    async with AsyncLocalCluster(5) as cluster:
        await cluster.wait_leader()
        async with (
            AsyncClient(cluster.endpoints, timeout=20) as one,
            AsyncClient(cluster.endpoints[2:], timeout=20, routing="any") as two,
            AsyncClient(cluster.endpoints[:1], timeout=2) as alone,
        ):
            async with asyncio.TaskGroup() as group:
                for number in range(15):
                    group.create_task(callers.run((one, two, alone)[number % 3], number))
                for how in ("kill", "pause", "kill", "stop", "pause"):
                    await asyncio.sleep(0.7)
                    leader = await cluster.wait_leader(timeout_s=30)
                    await getattr(cluster, how)(leader)
                    await cluster.wait_leader(other_than=leader, timeout_s=30)
                    await asyncio.sleep(rng.uniform(0.3, 1.0))
                    # A frozen leader wakes in the belief that it still leads.
                    if how == "pause":
                        await cluster.resume(leader)
                    else:
                        await cluster.restart(leader)
                await eventually(lambda: min(callers.kinds().values()) > 100)
                callers.stopped = True
            history = History(await all_events(one))
    assert violations(callers.done, history) == []


async def test_nothing_that_is_not_committed_is_ever_told() -> None:
    """A write reaches only the leader and the follower `near`, two of five nodes. Neither shows it to a watch.

    Both are then killed, the other three go on, and the write is in nobody's history (invariant W8).
    """
    async with AsyncLocalCluster(5) as cluster:
        leader = await cluster.wait_leader()
        near, *far = [name for name in cluster.names if name != leader]
        seen: list[bytes] = []

        async def look(name: str, began: asyncio.Event) -> None:
            """Watch "k" on one node until that node is killed, and add the values to `seen`."""
            async with grpc.aio.insecure_channel(cluster.endpoint(name)) as channel:
                method: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = channel.stream_stream(
                    "/raftkv.v1.Watch/Watch"
                )
                call = method()
                create = watch_pb2.WatchCreateRequest(key=b"k")
                await call.write(watch_pb2.WatchRequest(create_request=create).SerializeToString())
                try:
                    while isinstance(raw := await call.read(), bytes):
                        began.set()
                        seen.extend(event.kv.value for event in watch_pb2.WatchResponse.FromString(raw).events)
                except grpc.aio.AioRpcError:
                    return

        async with AsyncClient(cluster.endpoints, timeout=20) as client:
            await client.put("k", "before")
            looking = []
            for name in (leader, near):
                async with AsyncClient([cluster.endpoint(name)]) as one:
                    # After this read the node has applied "before", so the watch does not report it.
                    await one.get("k")
                began = asyncio.Event()
                looking.append(asyncio.create_task(look(name, began)))
                await asyncio.wait_for(began.wait(), 10)
            await cluster.pause(",".join(far))
            async with AsyncClient([cluster.endpoint(leader)], timeout=1.0) as cut_off:
                with pytest.raises(RaftkvError):
                    await cut_off.put("k", "never committed")
            # A wrong event would arrive during this pause.
            await asyncio.sleep(0.3)
            assert seen == []
            await cluster.kill(f"{leader},{near}")
            await cluster.resume(",".join(far))
            await client.put("k", "after")
            await cluster.restart(f"{leader},{near}")
            async with client.watch("k", start_revision=1) as watch, asyncio.timeout(20):
                told = [(await anext(watch)).value for _ in range(2)]
            assert told == [b"before", b"after"]
            await asyncio.gather(*looking)
            assert seen == []


def test_the_checker_finds_what_it_is_for() -> None:
    def event(revision: int, key: str, value: bytes) -> Event:
        return Event("put", KeyValue(key.encode(), value, 1, revision, 1))

    def read(began: float, revision: int, value: bytes, mod_revision: int, kind: str = "read") -> Answer:
        return Answer(kind, began, began + 0.5, revision, "a", KeyValue(b"a", value, 1, mod_revision, 1))

    history = History([event(2, "a", b"1"), event(3, "b", b"2"), event(4, "a", b"3")])
    good = [
        Answer("read", 0.0, 0.5, 1, "a"),
        Answer("write", 1.0, 2.0, 2, "a", value=b"1"),
        read(2.1, 3, b"1", 2),
        Answer("write", 3.0, 4.0, 4, "a", value=b"3"),
        read(5.0, 2, b"1", 2, "stale read"),
    ]
    assert violations(good, history) == []
    for bad in (
        # A linearizable read misses a write that had returned.
        read(5.0, 2, b"1", 2),
        # A read finds an older value than its revision has.
        read(5.0, 4, b"1", 2),
        # A read finds nothing, although the key exists.
        Answer("read", 5.0, 5.5, 4, "a"),
        # A write has a revision that was answered before the write began.
        Answer("write", 5.0, 5.5, 4, "a", value=b"3"),
        # A write is not in the history.
        Answer("write", 1.0, 1.5, 3, "a", value=b"9"),
        # A stale read finds a value from after its revision.
        read(5.0, 2, b"3", 4, "stale read"),
    ):
        assert violations([*good, bad], history) != [], bad
