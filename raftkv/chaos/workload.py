"""What one client of a run does through the SDK. All of it goes into the history.

registers/N    few keys that all clients read, put, swap and delete
tallies/NAME   a key that one client puts again and again; its version counts the puts that were done
guarded/N      written by the holder of locks/N, and once more after the next holder has come
leased/…       a key of a lease that is kept alive for a while, and then runs out
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from raftkv.client import AsyncClient, KeyValue, OutcomeUnknown, RaftkvError
from raftkv.testing.checkers import History

DATA = "data/"  # the prefix that is watched; the locks' own keys lie beside it
LAST_KEY = f"{DATA}last"
"""The run puts this key at its end. A watch has delivered everything when it has delivered this."""
CALL_TIMEOUT_S = 3.0
_REGISTERS, _LOCKS = 5, 2
_TTL_S = 2.0
_PAUSE_S = 0.02  # on average, after a round of one task; it keeps the history small and leaves time for the nodes


class Worker:
    """One client. `mistakes` are those of `raftkv chaos run --mistake`."""

    def __init__(
        self, name: str, client: AsyncClient, history: History, seed: int, mistakes: Sequence[str] = ()
    ) -> None:
        self.name = name
        self._client = client
        self._history = history
        self._chance = random.Random(f"{seed} {name}")
        self._mistakes = mistakes
        self._numbers = itertools.count(1)

    async def work(self, stop: asyncio.Event) -> None:
        """Use keys, locks and leases side by side, until `stop` is set."""

        async def repeat(one_round: Callable[[], Awaitable[None]]) -> None:
            while not stop.is_set():
                with contextlib.suppress(RaftkvError):
                    await one_round()
                await asyncio.sleep(self._chance.uniform(0, 2 * _PAUSE_S))

        async with asyncio.TaskGroup() as tasks:
            for one_round in (self._use_register, self._use_register, self._read, self._tally, self._hold_lock):
                tasks.create_task(repeat(one_round))
            tasks.create_task(repeat(lambda: self._keep_lease(stop)))

    async def watch(self, start_revision: int) -> None:
        """Record all changes up to that of `LAST_KEY`."""
        record = self._history.watch(DATA, start_revision, self.name)
        if "late-watch" in self._mistakes:
            await asyncio.sleep(1)
            start_revision = 0
        async with self._client.watch(DATA, prefix=True, start_revision=start_revision, timeout=None) as watch:
            async for event in watch:
                record(event)
                if event.key == LAST_KEY.encode():
                    return

    async def finish(self) -> int:
        """Read all keys, so that the loss of a last write shows too. Then put `LAST_KEY`, and return its revision."""
        for key in {each.key for each in self._history if each.kind == "put" and not each.lease}:
            await self._get(key)
        return await self._put(LAST_KEY)

    async def _use_register(self) -> None:
        key, choice = f"{DATA}registers/{self._chance.randrange(_REGISTERS)}", self._chance.random()
        if choice < 0.3:
            await self._put(key)
        elif choice < 0.35:
            with self._history.call("delete", key, client=self.name) as call:
                call.answer(await self._client.delete(key))
        elif (item := await self._get(key)) and choice < 0.55:
            await self._put(key, if_revision=item.mod_revision)

    async def _read(self) -> None:
        """Only read. At a node that is cut off, the other tasks hang in writes, just when a read could be stale."""
        await self._get(f"{DATA}registers/{self._chance.randrange(_REGISTERS)}")
        await asyncio.sleep(4 * _PAUSE_S)

    async def _tally(self) -> None:
        key = f"{DATA}tallies/{self.name}"
        if "blind-retry" in self._mistakes:
            with self._history.call("put", key, value := self._new_value(), client=self.name) as call:
                try:
                    call.answer(await self._client.with_options(retry=None).put(key, value))
                except OutcomeUnknown:
                    call.answer(await self._client.put(key, value))
        else:
            await self._put(key)

    async def _hold_lock(self) -> None:
        number = self._chance.randrange(_LOCKS)
        name, key = f"locks/{number}", f"{DATA}guarded/{number}"
        async with self._client.lock(name, ttl=_TTL_S, timeout=CALL_TIMEOUT_S) as lock:
            guards, fence = [] if "unguarded-lock" in self._mistakes else [lock.guard()], lock.fence

            async def write() -> None:
                value = self._new_value()
                with self._history.call("put", key, value, client=self.name, lock=name, fence=fence) as call:
                    call.answer(await self._client.put(key, value, guards=guards))

            writing = asyncio.ensure_future(write())
            try:
                # Also while the write hangs: that is when a holder might believe in its lock for too long.
                while not writing.done():
                    self._history.held(name, lock, self.name)
                    await asyncio.sleep(_PAUSE_S)
                self._history.held(name, lock, self.name)
            finally:
                writing.cancel()
                await asyncio.gather(writing, return_exceptions=True)
            writing.result()
        if self._chance.random() < 0.3:
            await asyncio.sleep(10 * _PAUSE_S)
            await write()  # like a holder that was paused after it had checked its lock

    async def _keep_lease(self, stop: asyncio.Event) -> None:
        lease = await self._client.lease(_TTL_S)
        try:
            await self._put(f"{DATA}leased/{self._new_value()}", lease=lease.id)
            until = self._history.clock() + self._chance.uniform(0, 2 * _TTL_S)
            while self._history.clock() < until and lease.remaining() and not stop.is_set():
                self._history.alive(lease, self.name)
                await asyncio.sleep(5 * _PAUSE_S)
        finally:
            lease.let_run_out()

    async def _get(self, key: str) -> KeyValue | None:
        with self._history.call("get", key, client=self.name) as call:
            call.answer(item := await self._client.get(key, serializable="stale-reads" in self._mistakes))
        return item

    async def _put(self, key: str, **options: Any) -> int:
        with self._history.call("put", key, value := self._new_value(), client=self.name, **options) as call:
            call.answer(await self._client.put(key, value, **options))
        return call.revision

    def _new_value(self) -> str:
        return f"{self.name}-{next(self._numbers)}"
