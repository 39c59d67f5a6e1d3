"""The workload of one client in a chaos run. Its operations are recorded in a `History` for the checkers.

`with history.call(...) as call` records an operation, and `call.answer` records its result. The clients use these keys:

registers/N    a few keys that all clients read, put, compare-and-swap and delete
tallies/NAME   a key that one client puts repeatedly, so the key's version equals the number of applied puts
guarded/N      written by the holder of the lock locks/N; sometimes the client writes again after releasing the lock
leased/…       a key attached to a lease that is kept alive for a while, and then expires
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

DATA_PREFIX = "data/"
"""The prefix that the watches cover. All keys of the workload are under it, except for locks/N."""
LAST_KEY = f"{DATA_PREFIX}last"
"""This key is written at the end of the run. A watch that has delivered this key has caught up."""
CALL_TIMEOUT_S = 3.0
_REGISTER_COUNT = 5
_LOCK_COUNT = 2
_TTL_S = 2.0  # for locks and leases
# The average pause between the iterations of a task. It limits the size of the history and the use of the CPU.
_PAUSE_S = 0.02


class Worker:
    """One client. `mistakes` holds the `--mistake` options: deliberate bugs that the checkers should detect."""

    def __init__(
        self, name: str, client: AsyncClient, history: History, seed: int, mistakes: Sequence[str] = ()
    ) -> None:
        self.name = name
        self._client = client
        self._history = history
        self._rng = random.Random(f"{seed} {name}")
        self._mistakes = mistakes
        self._value_numbers = itertools.count(1)

    async def work(self, stop: asyncio.Event) -> None:
        """Use keys, locks and leases concurrently, until `stop` is set."""

        async def repeat(one_round: Callable[[], Awaitable[None]]) -> None:
            while not stop.is_set():
                with contextlib.suppress(RaftkvError):
                    await one_round()
                await asyncio.sleep(self._rng.uniform(0, 2 * _PAUSE_S))

        async with asyncio.TaskGroup() as tasks:
            # `_use_register` is listed twice on purpose, so that two tasks run it concurrently.
            for one_round in (self._use_register, self._use_register, self._read, self._put_tally, self._hold_lock):
                tasks.create_task(repeat(one_round))
            tasks.create_task(repeat(lambda: self._keep_lease(stop)))

    async def watch(self, start_revision: int) -> None:
        """Record all changes until `LAST_KEY` is written."""
        record_event = self._history.watch(DATA_PREFIX, start_revision, self.name)
        if "late-watch" in self._mistakes:
            # This deliberate bug starts the watch late and at the current revision, so that it misses changes.
            await asyncio.sleep(1)
            # A start revision of 0 means the current revision.
            start_revision = 0
        async with self._client.watch(DATA_PREFIX, prefix=True, start_revision=start_revision, timeout=None) as watch:
            async for event in watch:
                record_event(event)
                if event.key == LAST_KEY.encode():
                    return

    async def read_all_then_write(self) -> int:
        """Read all keys to detect lost writes. Then put `LAST_KEY`, and return its revision."""
        for key in {operation.key for operation in self._history if operation.kind == "put" and not operation.lease}:
            await self._get(key)
        return await self._put(LAST_KEY)

    async def _use_register(self) -> None:
        key = f"{DATA_PREFIX}registers/{self._rng.randrange(_REGISTER_COUNT)}"
        choice = self._rng.random()
        if choice < 0.3:
            await self._put(key)
        elif choice < 0.35:
            with self._history.call("delete", key, client=self.name) as call:
                call.answer(await self._client.delete(key))
        elif (item := await self._get(key)) and choice < 0.55:
            await self._put(key, if_revision=item.mod_revision)

    async def _read(self) -> None:
        """Read one of the register keys, which all clients share.

        Stale reads are most likely on a partitioned node. This task never writes, because a write would hang on such a
        node and keep the task from reading.
        """
        await self._get(f"{DATA_PREFIX}registers/{self._rng.randrange(_REGISTER_COUNT)}")
        await asyncio.sleep(4 * _PAUSE_S)

    async def _put_tally(self) -> None:
        key = f"{DATA_PREFIX}tallies/{self.name}"
        if "blind-retry" in self._mistakes:
            # This deliberate bug retries the put without deduplication, so the write may be applied twice.
            with self._history.call("put", key, value := self._new_value(), client=self.name) as call:
                try:
                    call.answer(await self._client.with_options(retry=None).put(key, value))
                except OutcomeUnknown:
                    call.answer(await self._client.put(key, value))
        else:
            await self._put(key)

    async def _hold_lock(self) -> None:
        number = self._rng.randrange(_LOCK_COUNT)
        name = f"locks/{number}"
        key = f"{DATA_PREFIX}guarded/{number}"
        async with self._client.lock(name, ttl=_TTL_S, timeout=CALL_TIMEOUT_S) as lock:
            # A guard makes a write conditional on still holding the lock. `fence` is the fencing token.
            guards = [] if "unguarded-lock" in self._mistakes else [lock.guard()]
            fence = lock.fence

            async def write() -> None:
                value = self._new_value()
                with self._history.call("put", key, value, client=self.name, lock=name, fence=fence) as call:
                    call.answer(await self._client.put(key, value, guards=guards))

            write_task = asyncio.ensure_future(write())
            try:
                # `history.held` records the client's belief that it holds the lock. Keep recording during the
                # write, because the client is most likely to lose the lock unnoticed while a write hangs.
                while not write_task.done():
                    self._history.held(name, lock, self.name)
                    await asyncio.sleep(_PAUSE_S)
                self._history.held(name, lock, self.name)
            finally:
                write_task.cancel()
                await asyncio.gather(write_task, return_exceptions=True)
            write_task.result()
        # Sometimes write again after the release. With the "unguarded-lock" mistake, always do so, so that even a short
        # run exposes the mistake.
        if not guards or self._rng.random() < 0.3:
            await asyncio.sleep(10 * _PAUSE_S)
            # This write simulates a holder that was paused after it had checked its lock.
            await write()

    async def _keep_lease(self, stop: asyncio.Event) -> None:
        lease = await self._client.lease(_TTL_S)
        try:
            await self._put(f"{DATA_PREFIX}leased/{self._new_value()}", lease=lease.id)
            renew_until = self._history.clock() + self._rng.uniform(0, 2 * _TTL_S)
            # `lease.remaining()` is the number of seconds for which the lease is certainly alive, or 0 if it is lost.
            while self._history.clock() < renew_until and lease.remaining() and not stop.is_set():
                # Record for how long the lease is guaranteed to stay alive.
                self._history.alive(lease, self.name)
                await asyncio.sleep(5 * _PAUSE_S)
        finally:
            # Stop the renewals without revoking the lease.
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
        """Return a unique value, so that the checkers can trace each value back to its put."""
        return f"{self.name}-{next(self._value_numbers)}"
