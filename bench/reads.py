"""How many linearizable reads per second 100 callers get from the SDK, compared with aetcd on etcd.

The callers share one client in one process, and each read asks for one of 1,000 keys. A single caller then measures how
long a read and a put take. Both clusters run all the time, and the rounds alternate, so other work on the machine
affects both alike.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
import time
from collections.abc import Awaitable, Callable

from bench.kit.clusters import (
    aetcd_client,
    side_by_side,
)
from bench.kit.load import (
    CALLERS,
    alternating,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report, latency_summary, median_ratio
from raftkv import AsyncClient
from raftkv.bench.callers import Measurement
from raftkv.bench.histogram import Histogram

KEYS = [b"reads/%04d" % number for number in range(1_000)]
READS_GOAL = 4.0
"""The SDK must get this many times the reads of aetcd on etcd."""
SINGLE_GOAL = 0.8
"""One caller's read and put may take this share of the time with aetcd and etcd."""

Get = Callable[[bytes], Awaitable[object]]
Put = Callable[[bytes, bytes], Awaitable[object]]
OPTIONS = [
    CALLERS,
    Option("--rounds", 5, "rounds with each cluster", quick=1),
    Option("--seconds", 3.0, "length of a round", quick=0.1),
]


async def read(get: Get, keys: list[bytes], callers: int, seconds: float) -> Histogram:
    """Read for some seconds; returns the latencies."""
    reads, numbers = Measurement(), [itertools.count(caller + 7, 7) for caller in range(callers)]

    async def call(caller: int) -> None:
        assert await get(keys[next(numbers[caller]) % len(keys)]) is not None

    await reads.closed_loop(call, callers, seconds)
    return reads.latency


async def one_by_one(get: Get, put: Put, count: int) -> tuple[list[float], list[float]]:
    """The latencies of one caller's reads and puts, in ms."""
    reads, puts = [], []
    for number in range(count):
        began = time.monotonic()
        await get(KEYS[number])
        read_at = time.monotonic()
        await put(KEYS[number], b"v" * 256)
        reads.append((read_at - began) * 1000)
        puts.append((time.monotonic() - read_at) * 1000)
    return reads, puts


async def run(options: Options, report: Report) -> None:
    keys = KEYS[: options.scaled(len(KEYS))]
    async with side_by_side(options) as clusters, contextlib.AsyncExitStack() as stack:
        clients = {}
        for kind, cluster in clusters.items():
            # aetcd is connected to the leader, where it is fastest.
            leader = cluster.endpoint(await cluster.wait_leader())
            client = AsyncClient(cluster.endpoints) if kind == "raftkv" else aetcd_client(leader)
            clients[kind] = await stack.enter_async_context(client)
            for key in keys:
                await client.put(key, b"v" * 256)
            await read(client.get, keys, options.callers, options.scaled(1.0))  # a warm-up
        rates, singles = {kind: [] for kind in clients}, {kind: [] for kind in clients}
        for number in range(options.rounds):
            for kind, client in alternating(clients.items(), number):
                latencies = await read(client.get, keys, options.callers, options.seconds)
                rates[kind].append(latencies.count / options.seconds)
                read_ms, put_ms = map(statistics.median, await one_by_one(client.get, client.put, options.scaled(300)))
                singles[kind].append(read_ms + put_ms)
                report.line(
                    f"round {number + 1} {kind:>6}: {rates[kind][-1]:8.0f} reads/s, {latency_summary(latencies)}; "
                    f"one caller: read {read_ms:.2f} ms, put {put_ms:.2f} ms"
                )
    report.add("reads_per_s", {kind: round(statistics.median(each)) for kind, each in rates.items()})
    if "etcd" in clients:
        ratio, share = median_ratio(rates["raftkv"], rates["etcd"]), median_ratio(singles["raftkv"], singles["etcd"])
        report.goal(f"at least {READS_GOAL:g} times the reads of aetcd on etcd: {ratio:.2f}", ratio >= READS_GOAL)
        goal = f"one caller's read and put take at most {SINGLE_GOAL:g} of their time: {share:.2f}"
        report.goal(goal, share <= SINGLE_GOAL)
