"""Uses one real client in many ways at once, to show that a disturbance of the cluster is invisible to callers."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Self

from raftkv.client import AsyncClient, Event, Lock
from raftkv.local.load import Load

COUNTERS = 3


class Callers:
    """Writes, reads, increments counters, watches and holds a lock for as long as its `async with` block lasts.

    Leaving the block asserts that no call has failed, that every write was applied exactly once, that the lock was held
    throughout, and that the watch has delivered every change in order.
    """

    def __init__(self, client: AsyncClient, *, writers: int = 6, readers: int = 3) -> None:
        self._client = client
        self.load = Load(client, writers=writers, readers=readers, pause_s=0.02)
        self._counted = [0] * COUNTERS
        self._events: list[Event] = []
        self._seen = asyncio.Event()
        self._lock: Lock | None = None
        self._fence = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._stack = contextlib.AsyncExitStack()
        self._counting = True

    async def __aenter__(self) -> Self:
        self._lock = await self._stack.enter_async_context(self._client.lock("held-throughout", ttl=10.0))
        self._fence = self._lock.fence
        watch = await self._stack.enter_async_context(self._client.watch("load/", prefix=True))

        async def listen() -> None:
            async for event in watch:
                self._events.append(event)
                self._seen.set()

        self._tasks = [asyncio.create_task(listen(), name="watch")]
        self._tasks += [asyncio.create_task(self._count(number), name=f"count {number}") for number in range(COUNTERS)]
        await self._stack.enter_async_context(self.load)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        try:
            if error is None:
                await self._ask()
        finally:
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            await self._stack.aclose()

    async def _count(self, number: int) -> None:
        """Increment a counter by compare-and-swap. If a retry were applied twice, the counter would skip a number."""
        while self._counting:
            item = await self._client.update(f"count/{number}", lambda old: str(int(old.text) + 1 if old else 1))
            self._counted[number] += 1
            assert item.text == str(self._counted[number])
            await asyncio.sleep(0.02)

    async def _ask(self) -> None:
        """Stop the callers, and assert that each of them got what the SDK promises."""
        self._counting = False
        watching, *counting = self._tasks
        await asyncio.gather(*counting)
        await self.load.stop()
        assert self.load.errors == {}, self.load.error_texts
        assert len(self.load.reads) > 0
        verdict = await self.load.verify(self._client)
        assert verdict.is_intact, verdict.lost[:5]
        stored = [item async for item in self._client.scan(self.load.prefix)]
        assert {item.version for item in stored} == {1}, "a write was done twice"
        for number, counted in enumerate(self._counted):
            item = await self._client.get(f"count/{number}")
            assert item is not None
            assert item.text == str(counted)
        assert self._lock is not None
        await self._client.put("guarded", "x", guards=[self._lock.guard()])
        assert self._lock.fence == self._fence
        # The watch must deliver every change once and in order. No key is written twice or deleted, so the stored keys
        # are the list of changes.
        async with asyncio.timeout(20):
            while len(self._events) < len(stored):
                assert not watching.done()
                self._seen.clear()
                await self._seen.wait()
        # A write that was under way when the load ended may have been applied after the scan, so later events are
        # ignored.
        told = [(event.revision, event.key, event.value) for event in self._events[: len(stored)]]
        assert told == sorted((item.mod_revision, item.key, item.value) for item in stored)
