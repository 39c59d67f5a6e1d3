"""Clients that put, watch and hold locks during a fault, and what they have seen."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import os
import statistics
from collections import Counter
from collections.abc import Coroutine, Sequence
from dataclasses import dataclass
from time import monotonic
from typing import Any

from raftkv import AsyncClient, RaftkvError

CLIENTS = 4
PAUSE_S = 0.02
VALUE_BYTES = 1000
TTL_S = 5
IMPATIENT_S = 0.3
OVERDUE_S = 1.0  # a wait that is older than this at the end makes its column a lower bound
PREFIX = "bench/"


@dataclass
class Write:
    """A put, from its first attempt to its acknowledgement."""

    key: bytes
    is_patient: bool
    began: float
    ended: float = math.inf


class Callers:
    """`CLIENTS` clients with the default settings, and an impatient one that only writes. `stack` ends them."""

    def __init__(self, endpoints: Sequence[str], stack: contextlib.AsyncExitStack) -> None:
        self._stack = stack
        self._clients = [AsyncClient(endpoints) for _ in range(CLIENTS)]
        self._impatient = AsyncClient(endpoints, timeout=IMPATIENT_S)
        self._writes: list[Write] = []
        self._arrivals: list[dict[bytes, float]] = [{} for _ in self._clients]
        self._errors: Counter[str] = Counter()
        self._tasks: list[asyncio.Task[None]] = []

    async def start_watches(self) -> None:
        for client in (*self._clients, self._impatient):
            await self._stack.enter_async_context(client)
            await client.put("first", "", timeout=30)
        for client, arrivals in zip(self._clients, self._arrivals, strict=True):
            self._spawn(self._watch(client, arrivals, is_open := asyncio.Event()))
            await is_open.wait()

    async def start_locks_and_puts(self) -> None:
        self._locks = [await each.lock(f"held{n}", ttl=TTL_S).acquire() for n, each in enumerate(self._clients)]
        for client in (*self._clients, self._impatient):
            self._spawn(self._write(client))
            await asyncio.sleep(PAUSE_S / (CLIENTS + 1))

    async def wait_for_puts(self, limit_s: float) -> None:
        """Wait until the puts that are under way have succeeded."""
        pending = [write for write in self._writes if write.is_patient and write.ended == math.inf]
        deadline = monotonic() + limit_s
        while any(write.ended == math.inf for write in pending) and monotonic() < deadline:  # noqa: ASYNC110 - many
            await asyncio.sleep(PAUSE_S)

    def finish(self, fault_at: float, settled_at: float) -> dict[str, Any]:
        """Stop, and return the figures. A wait that has not ended counts until now."""
        for task in self._tasks:
            if not task.cancel():
                task.result()
        now = monotonic()
        writes = [write for write in self._writes if write.ended > fault_at]
        puts = [(write.began, write.ended) for write in writes if write.is_patient]
        done = [write for write in writes if write.ended < now]
        spans = {
            "pause_ms": list(itertools.pairwise([fault_at, *sorted(write.ended for write in done), math.inf])),
            "put_ms": puts,
            "watch_ms": [(write.ended, seen.get(write.key, math.inf)) for write in done for seen in self._arrivals],
        }

        def length_ms(span: tuple[float, float]) -> float:
            return max(0.0, min(span[1], now) - span[0]) * 1000

        overdue = now - OVERDUE_S
        return {
            **{name: round(max(map(length_ms, each), default=0)) for name, each in spans.items()},
            "settled_ms": round(statistics.mean(length_ms(put) for put in puts if put[1] > settled_at)),
            "unfinished": [name for name, each in spans.items() if any(a < overdue and b > now for a, b in each)],
            "errors": dict(self._errors),
            "locks_lost": sum(not lock.held for lock in self._locks),
        }

    async def missing(self, client: AsyncClient) -> int:
        """The number of acknowledged puts that cannot be read back."""
        stored = {item.key async for item in client.scan(PREFIX, keys_only=True, timeout=30)}
        return sum(write.ended < math.inf and write.key not in stored for write in self._writes)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.append(task := asyncio.create_task(work))
        self._stack.callback(task.cancel)

    async def _write(self, client: AsyncClient) -> None:
        while True:
            write = Write(f"{PREFIX}{len(self._writes):06}".encode(), client is not self._impatient, monotonic())
            self._writes.append(write)
            while write.ended == math.inf:
                try:
                    await client.put(write.key, os.urandom(VALUE_BYTES))
                    write.ended = monotonic()
                except RaftkvError as error:
                    if write.is_patient:
                        self._errors[f"put: {type(error).__name__}"] += 1
                await asyncio.sleep(PAUSE_S)

    async def _watch(self, client: AsyncClient, arrivals: dict[bytes, float], is_open: asyncio.Event) -> None:
        revision = 0
        while True:
            try:
                async with client.watch(PREFIX, prefix=True, start_revision=revision + 1) as events:
                    is_open.set()
                    async for event in events:
                        revision = event.revision
                        arrivals.setdefault(event.key, monotonic())
            except RaftkvError as error:
                self._errors[f"watch: {type(error).__name__}"] += 1
                await asyncio.sleep(PAUSE_S)
