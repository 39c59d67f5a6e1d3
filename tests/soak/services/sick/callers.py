"""Applications that use the SDK with its default settings, and the record of how they fare."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from random import Random

from raftkv import AsyncClient, RaftkvError
from tests.support.virtual.cluster import Cluster

TTLS_S = (3, 5, 10)
LONG_TTL_S = 60
HOLD_S = 0.4
RENEWED_AFTER = 0.4
"""By this share of its TTL, the renewal of a lease is due."""


@dataclass
class Wait:
    """From the start of a call to its success, across errors.

    A watch waits from the acknowledgement of a put to its event, and a waiter from the release of a lock to its grant.
    """

    kind: str
    start: float
    end: float = math.inf


@dataclass
class Record:
    waits: list[Wait] = field(default_factory=list)
    errors: list[tuple[float, str, RaftkvError]] = field(default_factory=list)  # with the time and the kind of call
    lost_at: dict[int, float] = field(default_factory=dict)  # by the TTL of the lock


class Callers:
    """A busy client and a calm one, and a new one now and then."""

    def __init__(self, cluster: Cluster, now: Callable[[], float], value_bytes: int) -> None:
        self.record = Record()
        self._cluster, self._now, self._value = cluster, now, bytes(value_bytes)
        self._seen = {cluster.client(): 0 for _ in range(2)}  # the revision of each client's last event
        self._unseen: dict[tuple[AsyncClient, int], Wait] = {}
        self._turn = Wait("waiter", 0)

    @contextlib.asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        busy, calm = self._seen
        async with busy, calm:
            work = [self._repeat("new client", 2.5, self._visit)]
            for client, pause_s in ((busy, 0.15), (calm, 1.0)):
                work += [
                    self._repeat("put", pause_s, partial(self._put, client)),
                    self._repeat("get", 2 * pause_s, partial(client.get, "key")),
                    self._repeat("range", 1, partial(client.range, "key", prefix=True)),
                    self._succeed("watch", partial(self._watch, client)),
                    self._succeed("waiter", partial(self._take_turns, client)),
                ]
            work += [self._hold(self._cluster.random.choice((busy, calm)), ttl_s) for ttl_s in TTLS_S]
            tasks = [self._cluster.loop.spawn(each) for each in work]
            yield
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    def _begin(self, kind: str) -> Wait:
        self.record.waits.append(wait := Wait(kind, self._now()))
        return wait

    async def _succeed(self, kind: str, call: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await call()
            except RaftkvError as error:
                self.record.errors.append((self._now(), kind, error))
                await asyncio.sleep(0.1)
            else:
                return

    async def _repeat(self, kind: str, pause_s: float, call: Callable[[], Awaitable[object]]) -> None:
        draw = Random(self._cluster.random.random())
        while True:
            await asyncio.sleep(pause_s * draw.uniform(0.5, 1.5))
            wait = self._begin(kind)
            await self._succeed(kind, call)
            wait.end = self._now()

    async def _put(self, client: AsyncClient) -> None:
        revision = (await client.put("key", self._value)).revision
        self._unseen |= {(each, revision): self._begin("watch") for each, seen in self._seen.items() if seen < revision}

    async def _watch(self, client: AsyncClient) -> None:
        async with client.watch("key", start_revision=self._seen[client] + 1) as events:
            async for event in events:
                self._seen[client] = event.revision
                if wait := self._unseen.pop((client, event.revision), None):
                    wait.end = self._now()

    async def _take_turns(self, client: AsyncClient) -> None:
        while True:
            async with client.lock("shared", ttl=LONG_TTL_S):
                self._turn.end = self._now()
                try:
                    await asyncio.sleep(HOLD_S)
                finally:
                    self._turn = self._begin("waiter")

    async def _hold(self, client: AsyncClient, ttl_s: int) -> None:
        lock = await client.lock(f"held-{ttl_s}", ttl=ttl_s).acquire()
        due_s = (1 - RENEWED_AFTER) * ttl_s
        while lock.held:
            await asyncio.sleep(lock.remaining() - due_s + 0.001)
            wait = self._begin("renewal")
            while 0 < lock.remaining() < due_s:  # noqa: ASYNC110 - in virtual time
                await asyncio.sleep(0.02)
            wait.end = self._now()
        self.record.lost_at[ttl_s] = self._now()

    async def _visit(self) -> None:
        client = self._cluster.client()
        try:
            await client.put("visit", self._value)
        finally:
            self._cluster.loop.spawn(client.close())
