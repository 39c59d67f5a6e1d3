"""How fast Python programs get locks: one that no other program wants, and one for which many holders contend.

raftkv is measured with its SDK. etcd is measured with aetcd, with etcd3aio if it is installed, and with our SDK. Both
clusters run all the time and the rounds alternate, so other work on the machine affects all of them alike. Each round
runs in a process of its own, because aetcd and etcd3aio cannot be imported into the same one.

Without contention, the time of a lock and an unlock is measured. With contention, each holder has its own client, and
the time of a hand-over is measured: from the release until the next holder has the lock.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import importlib.util
import json
import statistics
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

from bench.kit.clusters import (
    aetcd_client,
    cpu_s,
    side_by_side,
)
from bench.kit.load import (
    alternating,
    child_command,
    turns_until,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report, median_ratio, summary
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

Lock = Callable[[str], contextlib.AbstractAsyncContextManager[object]]
"""Takes the lock of this name. The result may have a `fence`, which is its fencing token."""
TTL_S = 30
RATIO_GOAL = 1.0
"""raftkv must give at least this many times the locks that the best client of etcd gets."""
RATIO_AIM = 3.0
"""raftkv should give this many times as many."""
PARTS = ("alone", "contended")
OPTIONS = [
    Option("--holders", 16, "number of holders that contend for one lock", quick=2),
    Option("--rounds", 9, "rounds of each client and part", quick=1),
    Option("--seconds", 2.0, "length of a round", quick=0.1),
    Option("--hold-ms", 0.0, "how long each holder keeps the lock"),
]


# --- the clients; the first endpoint is the leader's ------------------------------------------------------------------


@contextlib.asynccontextmanager
async def by_sdk(endpoints: list[str]) -> AsyncIterator[Lock]:
    """The SDK of raftkv."""
    async with AsyncClient(endpoints) as client:
        yield lambda name: client.lock(name, ttl=TTL_S)


@contextlib.asynccontextmanager
async def by_aetcd(endpoints: list[str]) -> AsyncIterator[Lock]:
    """aetcd, connected to the leader, where it is fastest."""
    async with aetcd_client(endpoints[0]) as client:

        @contextlib.asynccontextmanager
        async def lock(name: str) -> AsyncIterator[object]:
            held = client.lock(name.encode(), TTL_S)
            assert await held.acquire(timeout=None)
            try:
                yield held
            finally:
                await held.release()

        yield lock


@contextlib.asynccontextmanager
async def by_etcd3aio(endpoints: list[str]) -> AsyncIterator[Lock]:
    """etcd3aio, connected to the leader."""
    async with importlib.import_module("etcd3aio").Etcd3Client(endpoints[:1]) as client:
        yield lambda name: client.lock(name, ttl=TTL_S)


CLIENTS = {"sdk": by_sdk, "aetcd": by_aetcd, "etcd3aio": by_etcd3aio}


# --- a round, in a process of its own ---------------------------------------------------------------------------------


async def alone(way: str, endpoints: list[str], seconds: float) -> dict[str, Any]:
    """Lock and unlock a new name each time."""
    times = []
    async with CLIENTS[way](endpoints) as lock:
        for number in range(10):
            async with lock(f"warm/{way}/{number}"):
                pass
        cpu, began = time.process_time(), time.monotonic()
        for lock_began in turns_until(began + seconds):
            async with lock(f"alone/{way}/{lock_began}"):
                pass
            times.append((time.monotonic() - lock_began) * 1000)
        return {"times": times, "passed": time.monotonic() - began, "cpu": time.process_time() - cpu, "overlaps": 0}


async def contended(way: str, endpoints: list[str], seconds: float, holders: int, hold_s: float) -> dict[str, Any]:
    """Let all holders lock the same name."""
    name = f"contended/{way}/{time.time()}"
    times = []
    inside = overlaps = fence = 0  # `inside`: how many have the lock now; `fence`: the last token
    released = until = 0.0
    async with contextlib.AsyncExitStack() as stack:
        locks = [await stack.enter_async_context(CLIENTS[way](endpoints)) for _ in range(holders)]
        for number, lock in enumerate(locks):
            async with lock(f"warm/{way}/{number}"):
                pass

        async def holder(lock: Lock) -> None:
            nonlocal inside, released, fence, overlaps
            for _ in turns_until(until):
                async with lock(name) as held:
                    if released:
                        times.append((time.monotonic() - released) * 1000)
                    inside += 1
                    token = getattr(held, "fence", fence + 1)
                    overlaps += inside > 1 or token <= fence
                    fence = token
                    if hold_s:
                        await asyncio.sleep(hold_s)
                    inside -= 1
                    released = time.monotonic()

        cpu, began = time.process_time(), time.monotonic()
        until = began + seconds
        async with asyncio.TaskGroup() as tasks:
            for lock in locks:
                tasks.create_task(holder(lock))
        passed, cpu = time.monotonic() - began, time.process_time() - cpu
    return {"times": times, "passed": passed, "cpu": cpu, "overlaps": overlaps}


async def print_round(part: str, way: str, endpoints: list[str], seconds: float, holders: int, hold_s: float) -> None:
    running = alone(way, endpoints, seconds) if part == "alone" else contended(way, endpoints, seconds, holders, hold_s)
    print(json.dumps(await running))


# --- all rounds -------------------------------------------------------------------------------------------------------


class Contestant:
    """One client on one kind of cluster, and its results. The dicts are by part."""

    def __init__(self, name: str, way: str, cluster: AsyncLocalCluster, options: Options) -> None:
        self.name, self.way, self.cluster, self.options = name, way, cluster, options
        self.rates: dict[str, list[float]] = {}
        self.times_ms: dict[str, list[float]] = {}
        self.cpu_us: dict[str, dict[str, list[float]]] = {}  # for each lock: of the client and of all nodes
        self.overlaps = 0

    async def round(self, part: str) -> float:
        """Run one round of a part. Returns the number of locks per second."""
        leader = await self.cluster.wait_leader()
        names = [leader, *(name for name in self.cluster.names if name != leader)]
        endpoints, options, before = [*map(self.cluster.endpoint, names)], self.options, cpu_s(self.cluster)
        settings = options.seconds, options.holders, options.hold_ms / 1000
        command = child_command(print_round, part, self.way, endpoints, *settings)
        child = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        output, _ = await child.communicate()
        if child.returncode:
            raise SystemExit(f"{self.name}: the round failed")
        result = json.loads(output)
        times = result["times"]
        rate = len(times) / result["passed"]
        self.rates.setdefault(part, []).append(rate)
        self.times_ms.setdefault(part, []).extend(times)
        costs = self.cpu_us.setdefault(part, {})
        costs.setdefault("client", []).append(result["cpu"] * 1e6 / len(times))
        costs.setdefault("nodes", []).append((cpu_s(self.cluster) - before) * 1e6 / len(times))
        self.overlaps += result["overlaps"]
        return rate

    def figures(self) -> dict[str, Any]:
        """The results; `lost` is how often two held the lock at the same time, or a fencing token did not grow."""
        figures: dict[str, Any] = {"lost": self.overlaps}
        for part, rates in self.rates.items():
            figures[part] = {
                "per_s": round(statistics.median(rates), 1),
                "rounds": [round(rate, 1) for rate in rates],
                "ms": summary(self.times_ms[part]),
                "cpu_us": {name: round(statistics.median(costs)) for name, costs in self.cpu_us[part].items()},
            }
        return figures


async def run(options: Options, report: Report) -> None:
    async with side_by_side(options) as clusters:
        contestants: list[Contestant] = []
        for kind, cluster in clusters.items():
            ways = ["sdk"] if kind == "raftkv" else ["aetcd", "etcd3aio", "sdk"]
            installed = [way for way in ways if way == "sdk" or importlib.util.find_spec(way) is not None]
            contestants += [Contestant(f"{kind} by {way}", way, cluster, options) for way in installed]
        for number in range(options.rounds):
            for part in PARTS:
                for contestant in alternating(contestants, number):
                    rate = await contestant.round(part)
                    report.line(f"round {number + 1} {contestant.name:>16} {part:>9}: {rate:7.1f}/s")
        results = {contestant.name: contestant.figures() for contestant in contestants}
    for name, figures in results.items():
        report.add(name, figures)
    for part in PARTS:
        compare(report, results, part)


def compare(report: Report, results: dict[str, dict[str, Any]], part: str) -> None:
    """Compare raftkv with the fastest client that users of etcd have."""
    theirs = {name: results[name][part]["per_s"] for name in results if name not in ("raftkv by sdk", "etcd by sdk")}
    if theirs:
        best = max(theirs, key=lambda name: theirs[name])
        ratio = median_ratio(results["raftkv by sdk"][part]["rounds"], results[best][part]["rounds"])
        report.add(f"{part}_ratio", round(ratio, 2))
        report.goal(
            f"{part}: at least as many per second as {best}, aim {RATIO_AIM:g} times: {ratio:.2f}", ratio >= RATIO_GOAL
        )
