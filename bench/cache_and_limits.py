"""Hits a second of the caches, and decisions a second of one rate limit in ten processes.

The processes ask as fast as they can: once with a limit that they never reach, and once with one far below their
demand. The second run shows how much of the limit they get, and the most that they were allowed in any stretch of time.
"""

from __future__ import annotations

import asyncio
import collections
import itertools
import multiprocessing
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.synchronize import Barrier

from bench.kit.clusters import make_cluster
from bench.kit.load import turns_until
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient
from raftkv import AsyncClient, Client
from raftkv.recipes import KeyCache, RateLimit, blocking

HITS_GOAL = 1_000_000
DECISIONS_GOAL = 100_000
KEYS = [f"cached/{number}" for number in range(1000)]
ROUNDS = 1000
SLOT_S = 0.1
OPTIONS = [
    Option("--processes", 10, "that share the rate limit", quick=1),
    Option("--seconds", 8.0, "of each run of the rate limit", quick=0.2),
]


async def hits(endpoints: tuple[str, ...], rounds: int) -> dict[str, int]:
    """Hits in a second of processor time."""
    async with AsyncClient(endpoints) as client, KeyCache(client, "cached/") as cache:
        await asyncio.gather(*(client.put(key, b"v" * 256) for key in KEYS))
        await asyncio.gather(*map(cache.get, KEYS))
        began = time.process_time()
        for key in KEYS * rounds:
            await cache.get(key)
        seconds = {"asyncio": time.process_time() - began}
    with Client(endpoints) as blocking_client, blocking.KeyCache(blocking_client, "cached/") as blocking_cache:
        for key in KEYS:
            blocking_cache.get(key)
        began = time.process_time()
        for key in KEYS * rounds:
            blocking_cache.get(key)
        seconds["threads"] = time.process_time() - began
    return {kind: round(len(KEYS) * rounds / each) for kind, each in seconds.items()}


def decide(
    endpoints: tuple[str, ...], rate: int, seconds: float, start: Barrier
) -> tuple[int, int, collections.Counter[int]]:
    """One process. Returns its decisions, its calls to the cluster, and how much it allowed in each slot of time."""

    async def run() -> tuple[int, int, collections.Counter[int]]:
        async with AsyncClient(endpoints, timeout=30) as client:
            await client.put("connected", "")
            limit = RateLimit(client, f"limit-{rate}", rate)
            await asyncio.to_thread(start.wait, 60)
            decisions, allowed, end = 0, collections.Counter[int](), time.monotonic() + seconds
            for now in turns_until(end):
                decisions += 1
                allowed[int(now / SLOT_S)] += await limit.allow()
            return decisions, client.stats().calls, allowed

    return asyncio.run(run())


def fullest_stretch(allowed: collections.Counter[int], rate: int) -> float:
    """The highest share of `burst + rate * t` that was allowed in any run of slots."""
    sums = [0, *itertools.accumulate(allowed[slot] for slot in range(min(allowed), max(allowed) + 1))]
    pairs = itertools.combinations(range(len(sums)), 2)
    return max((sums[last] - sums[first]) / (rate + rate * (last - first) * SLOT_S) for first, last in pairs)


async def run(options: Options, report: Report) -> None:
    spawn = multiprocessing.get_context("spawn")
    async with make_cluster("raftkv", options) as cluster:
        for kind, per_s in (await hits(cluster.endpoints, options.scaled(ROUNDS))).items():
            report.add(f"hits_per_s_{kind}", per_s)
            report.goal(f"{HITS_GOAL:,} hits a second, {kind}: {per_s:,}", per_s >= HITS_GOAL)
        with spawn.Manager() as manager, ProcessPoolExecutor(options.processes, spawn) as pool:
            for rate in (100_000_000, 50_000):
                job = (decide, cluster.endpoints, rate, options.seconds, manager.Barrier(options.processes))
                runs = await asyncio.gather(*(asyncio.wrap_future(pool.submit(*job)) for _ in range(options.processes)))
                decisions, calls, slots = zip(*runs, strict=True)
                allowed = sum(slots, collections.Counter[int]())
                per_s = round(sum(decisions) / options.seconds)
                result = {
                    "decisions_per_s": per_s,
                    "calls_per_s": round(sum(calls) / options.seconds),
                    "refused": sum(decisions) - allowed.total(),
                    "share_of_limit": round(allowed.total() / (rate + rate * options.seconds), 3),
                    "fullest_stretch": round(fullest_stretch(allowed, rate), 3),
                    "least_of_one_process": round(quotient(min(each.total() for each in slots), allowed.total()), 3),
                }
                report.add(f"rate_{rate}", result)
                report.goal(f"{DECISIONS_GOAL:,} decisions a second: {per_s:,}", per_s >= DECISIONS_GOAL)
