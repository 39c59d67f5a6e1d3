"""How fast a lock passes among many Python programs that contend for it.

raftkv is measured with its SDK. etcd is measured with aetcd, with etcd3aio if it is installed, and with our SDK. Both
clusters run all the time and the rounds alternate, so other work on the machine affects all of them alike. Each round
runs in a process of its own, because aetcd and etcd3aio cannot be imported into the same one.

Each holder has its own client, and the time of a hand-over is measured: from the release until the next holder has the
lock. The benchmark `etcd` measures locks without contention.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import importlib.util
import json
import statistics
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

from bench.kit.clusters import aetcd_client, leader_first, side_by_side
from bench.kit.load import alternating, child_command, turns_until
from bench.kit.options import Option, Options
from bench.kit.report import Report, median_ratio, summary
from raftkv import AsyncClient
from raftkv.bench.callers import run_all
from raftkv.local import AsyncLocalCluster

Lock = Callable[[str], contextlib.AbstractAsyncContextManager[object]]
"""Takes the lock of this name. The result may have a `fence`, which is its fencing token."""
TTL_S = 30
RATIO_GOAL = 1.0
"""raftkv must give at least this many times the locks that the best client of etcd gets."""
RATIO_AIM = 3.0
"""raftkv should give this many times as many."""
OPTIONS = [
    Option("--holders", 16, "number of holders that contend for one lock", quick=2),
    Option("--rounds", 9, "rounds of each client", quick=1),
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


async def contended(way: str, endpoints: list[str], seconds: float, holders: int, hold_s: float) -> None:
    """Let all holders lock the same name, and print the results."""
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

        began = time.monotonic()
        until = began + seconds
        await run_all(map(holder, locks))
        print(json.dumps({"times": times, "per_s": len(times) / (time.monotonic() - began), "overlaps": overlaps}))


# --- all rounds -------------------------------------------------------------------------------------------------------


async def one_round(way: str, cluster: AsyncLocalCluster, options: Options) -> dict[str, Any]:
    settings = await leader_first(cluster), options.seconds, options.holders, options.hold_ms / 1000
    return json.loads(await asyncio.to_thread(subprocess.check_output, child_command(contended, way, *settings)))


async def run(options: Options, report: Report) -> None:
    async with side_by_side(options) as clusters:
        rounds: dict[tuple[str, str], list[dict[str, Any]]] = {("raftkv", "sdk"): []}
        if "etcd" in clusters:
            rounds |= {("etcd", way): [] for way in CLIENTS if way == "sdk" or importlib.util.find_spec(way)}
        for number in range(options.rounds):
            for (kind, way), results in alternating(rounds.items(), number):
                results.append(await one_round(way, clusters[kind], options))
                report.line(f"round {number + 1} {kind:>6} by {way:8}: {results[-1]['per_s']:7.1f}/s")
    rates = {key: [round(result["per_s"], 1) for result in results] for key, results in rounds.items()}
    for (kind, way), results in rounds.items():
        figures = {
            "per_s": statistics.median(rates[kind, way]),
            "rounds": rates[kind, way],
            "ms": summary([each for result in results for each in result["times"]]),
            "lost": sum(result["overlaps"] for result in results),  # two holders at once, or a token that did not grow
        }
        report.add(f"{kind} by {way}", figures)
    if theirs := {way: each for (_, way), each in rates.items() if way != "sdk"}:
        best = max(theirs, key=lambda way: statistics.median(theirs[way]))
        ratio = median_ratio(rates["raftkv", "sdk"], theirs[best])
        report.add("ratio", round(ratio, 2))
        goal = f"at least as many per second as etcd by {best}, aim {RATIO_AIM:g} times: {ratio:.2f}"
        report.goal(goal, ratio >= RATIO_GOAL)
