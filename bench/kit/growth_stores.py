"""The stores that the benchmark `growth` compares, and how it measures them at one point."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import re
import statistics
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from bench.kit import growth_client
from bench.kit.clusters import settle
from bench.kit.growth_client import Turn, nodes_cpu_s
from bench.kit.load import alternating
from bench.kit.options import Options
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

Figures: TypeAlias = dict[str, Any]
Client: TypeAlias = Callable[[Turn], Awaitable[Figures]]

LATENCIES_PER_TURN = 8  # in a shorter turn, the first and last requests of the callers would dominate
RESTART_MAX_S = 600.0


@contextlib.asynccontextmanager
async def client_process(python: str = sys.executable) -> AsyncIterator[Client]:
    """Run the client on this interpreter."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(python, "-m", growth_client.__name__, stdin=pipe, stdout=pipe)

    async def take(turn: Turn) -> Figures:
        assert process.stdin
        assert process.stdout
        process.stdin.write(json.dumps(dataclasses.asdict(turn)).encode() + b"\n")
        if not (line := await process.stdout.readline()):
            raise RuntimeError(f"the client has failed at {turn}")
        figures: Figures = json.loads(line)
        return figures

    try:
        yield take
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@dataclasses.dataclass
class Store:
    """A cluster with its client, and the keys that it holds. It makes one line in a chart."""

    name: str
    cluster: AsyncLocalCluster
    client: Client
    sdk: bool = False
    proxied: bool = False
    keys: int = 0
    value_bytes: int = 0

    @property
    def pids(self) -> list[int]:
        return [pid for name in self.cluster.names if (pid := self.cluster.process(name).pid)]

    async def take_turn(self, work: str, callers: int = 0, seconds: float = 0.0, keys: int = 0) -> Figures:
        leader = await self.cluster.wait_leader(timeout_s=60)
        turn = Turn(
            work=work,
            endpoint=self.cluster.endpoint(leader),
            pids=self.pids,
            sdk=self.sdk,
            keys=keys or self.keys,
            stored_keys=self.keys,
            value_bytes=self.value_bytes,
            callers=callers,
            seconds=seconds,
        )
        started, before_s = time.monotonic(), time.process_time()
        figures = await self.client(turn)
        if self.proxied:  # this process does nothing else during a turn
            figures["proxy_cores"] = (time.process_time() - before_s) / (time.monotonic() - started)
        return figures

    async def grow(self, keys: int, value_bytes: int) -> float:
        """Add keys until this many have such values. Return the CPU time for each in µs, with background work."""
        if value_bytes != self.value_bytes:
            self.keys, self.value_bytes = 0, value_bytes
        before_s, added = nodes_cpu_s(self.pids), keys - self.keys
        await self.take_turn("load", keys=keys)
        self.keys = keys
        await settle(self.cluster)
        return (nodes_cpu_s(self.pids) - before_s) / added * 1e6

    async def restart_s(self) -> float:
        """Stop all nodes. Return the time from their start until a linearizable read is answered."""
        await self.cluster.stop("all", grace_s=RESTART_MAX_S)
        started = time.monotonic()
        await self.cluster.restart("all", timeout_s=RESTART_MAX_S)
        async with AsyncClient(self.cluster.endpoints, timeout=RESTART_MAX_S) as client:
            await client.get("growth")
            return time.monotonic() - started

    def memory(self) -> Figures:
        """That of the largest node. The anonymous part leaves out mapped files, which the kernel can drop."""
        statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return {
            name: max(map(int, re.findall(rf"{field}:\s+(\d+)", statuses))) * 1024 / 1e6
            for name, field in (("memory_mb", "VmRSS"), ("anonymous_mb", "RssAnon"))
        }

    def disk_mb(self) -> float:
        """The space that the first node's files take."""
        blocks = 0
        for path in self.cluster.layout.data(self.cluster.names[0]).rglob("*"):
            with contextlib.suppress(FileNotFoundError):
                blocks += path.stat().st_blocks
        return blocks * 512 / 1e6


async def measure(stores: Sequence[Store], callers: int, options: Options) -> list[Figures]:
    """Let the stores take turns at gets, and then at puts. Return each one's medians over the rounds."""
    results: list[Figures] = [{"errors": 0, "lost": 0} for _ in stores]
    for work in ("get", "put"):
        warmups = [await store.take_turn(work, callers, options.seconds / 2) for store in stores]
        seconds = max(options.seconds, *(LATENCIES_PER_TURN * each["p50_ms"] / 1e3 for each in warmups))
        turns: list[list[Figures]] = [[] for _ in stores]
        for number in range(options.rounds):
            for store, own in alternating(zip(stores, turns, strict=True), number):
                own.append(await store.take_turn(work, callers, seconds))
        for result, warmup, own in zip(results, warmups, turns, strict=True):
            for name in ("errors", "lost"):
                result[name] += sum(each.pop(name) for each in (warmup, *own))
            result |= {f"{work}_{name}": statistics.median(each[name] for each in own) for name in warmup}
    return [result | store.memory() for result, store in zip(results, stores, strict=True)]
