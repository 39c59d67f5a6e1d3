"""Workers that read through a cache, or write through one."""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import re
from typing import TYPE_CHECKING, Any

from raftkv import AsyncClient
from raftkv.recipes import Cache, KeyCache
from tests.soak.applications.recipes.views import POLL_S, View
from tests.soak.applications.refusals import Refusal
from tests.soak.applications.worker import OUTAGE, Application, Worker

if TYPE_CHECKING:
    from tests.soak.applications.process import Process
    from tests.soak.applications.world import ApplicationSimulation


class CachedKey(View):
    async def run(self, worker: Worker) -> None:
        # With the longer TTL, only invalidations can bring new values during a run.
        cache_ttl = self.draw.choice((self.ttl, 3600))

        async def read() -> None:
            began_at = self.world.now
            number = await self.read(cache)
            replaced_by = self.written_at.get(number + 2, math.inf)
            self.require(replaced_by > began_at - cache_ttl, f"the value {number} is older than {cache_ttl} s")
            worker.note_work(at=self.written_at[number])
            await asyncio.sleep(POLL_S)

        async with self.new_cache(worker.client, cache_ttl) as cache:
            # cache.md: "While the cluster is unreachable, no invalidations arrive, so values can be up to `ttl` seconds
            # old."
            with worker.waiting_out_outages():
                await worker.keep_calling(read, OUTAGE)

    def new_cache(self, client: AsyncClient, ttl: float) -> Any:
        return KeyCache(client, f"{self.name}/", ttl=ttl)

    async def read(self, cache: Any) -> int:
        value = await cache.get(self.key)
        return json.loads(value)["number"] if value else 0


class CachedSource(CachedKey):
    """A `Cache` in front of a slow database."""

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self._database = 0

    def new_cache(self, client: AsyncClient, ttl: float) -> Any:
        async def load(key: str) -> int:
            number = self._database
            await asyncio.sleep(self.world.duration(0.001, 0.5))
            return number

        return Cache(client, self.name, load, ttl=ttl)

    async def read(self, cache: Any) -> int:
        return await cache.get("version")

    async def feed(self, client: AsyncClient) -> None:
        async with self.new_cache(client, 60) as cache, cache.changing("version"):
            self._database += 1
            self.written_at[self._database] = self.world.now


class BufferedWrites(Application):
    """Each worker counts a key of its own up through a write-behind cache."""

    def __init__(self, world: ApplicationSimulation, name: str) -> None:
        super().__init__(world, name)
        self._serials = itertools.count()
        # A cache that has closed without an error must have stored the last value of its key.
        # The value of a `put` that has raised or was cancelled may be stored instead.
        self._last_values: dict[str, set[int]] = {}
        # A cache whose `close` was cancelled cannot raise an error. It must store that value, or log an error.
        self._cancelled: dict[str, tuple[set[int], Process]] = {}

    async def run(self, worker: Worker) -> None:
        key = f"{self.name}/{next(self._serials)}"
        written_at: list[float] = []
        cache = KeyCache(worker.client, f"{self.name}/", write_behind=0.2)
        attempted = -1
        try:
            while True:
                with worker.surviving_denials():
                    await cache.put(key, str(attempted := len(written_at)))
                written_at.append(self.world.now)
                await asyncio.sleep(self.draw.uniform(0, POLL_S))
                # The next write would make up for a dropped one. A worker that waits instead never recovers from it.
                if self.world.operator.in_force and self.draw.random() < 0.3:
                    while self._stored(key) < len(written_at) - 1:  # noqa: ASYNC110 - in virtual time
                        await asyncio.sleep(POLL_S)
                if (number := self._stored(key)) >= 0:
                    worker.note_work(at=written_at[number])
        finally:
            try:
                await cache.close()
            except asyncio.CancelledError:
                if not worker.process.loop.is_dead:
                    self._cancelled[key] = ({len(written_at) - 1, attempted}, worker.process)
                raise
            self._last_values[key] = {len(written_at) - 1, attempted}

    def _stored(self, key: str) -> int:
        item = self.ledger.item(key)
        return int(item.value) if item else -1

    def held_up_by(self, refusal: Refusal, workers: list[Worker], newcomer: Process) -> list[list[Worker]]:
        return [[each] for each in workers]

    def check_results(self) -> None:
        for key, numbers in self._last_values.items():
            self.require(self._stored(key) in numbers, f"{key} has lost the write of {min(numbers)}")
        for key, (numbers, process) in self._cancelled.items():
            is_reported = process.loop.is_dead or any(
                re.search(r"writes?\b.* lost", each.text) for each in process.logged_errors
            )
            problem = f"{key} has lost the write of {min(numbers)} in silence"
            self.require(self._stored(key) in numbers or is_reported, problem)
