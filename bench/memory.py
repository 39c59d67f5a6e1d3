"""Resident memory of the nodes while 100,000 keys are put."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any

from bench.kit.clusters import kinds, make_cluster, rss_mb
from bench.kit.load import CALLERS
from bench.kit.options import Option, Options
from bench.kit.report import Report
from raftkv import AsyncClient, RaftkvError

OPTIONS = [
    Option("--puts", 100_000, "number of keys", quick=200),
    Option("--value-bytes", 256, "length of a value"),
    CALLERS,
    Option("--limit-s", 240.0, "stop after this time, on each cluster"),
]


async def measure(kind: str, options: Options, report: Report) -> dict[str, Any]:
    """Put all keys, and measure the memory of the nodes several times on the way."""
    acknowledged: dict[bytes, int] = {}  # the revision of each key
    errors = 0
    samples: list[dict[str, Any]] = []
    async with make_cluster(kind, options) as cluster, contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(cluster.endpoints)) for _ in range(options.nodes)]
        numbers = iter(range(options.puts))

        def sample() -> None:
            samples.append({"puts": len(acknowledged), "rss_mb": rss_mb(cluster)})
            report.line(f"{kind}: {samples[-1]}")

        async def caller(client: AsyncClient) -> None:
            nonlocal errors
            for number in numbers:
                if time.monotonic() > until:
                    return
                key = b"memory/%08d" % number
                try:
                    acknowledged[key] = (await client.put(key, b"v" * options.value_bytes)).revision
                except RaftkvError:
                    errors += 1

        sample()
        before = time.monotonic()
        until = before + options.limit_s
        callers = [asyncio.create_task(caller(clients[n % len(clients)])) for n in range(options.callers)]
        working = asyncio.gather(*callers)
        next_at = step = max(1, options.puts // 5)
        while not working.done():
            await asyncio.wait([working], timeout=0.2)
            if len(acknowledged) >= next_at:
                sample()
                next_at += step
        await working
        passed = time.monotonic() - before
        await asyncio.sleep(options.scaled(2.0))
        sample()
        found = {item.key: item.mod_revision async for item in clients[0].scan("memory/", keys_only=True, timeout=60.0)}
    lost = sum(found.get(key) != revision for key, revision in acknowledged.items())
    return {
        "rss_mb_max": max(samples[-1]["rss_mb"]),
        "puts_per_s": round(len(acknowledged) / passed),
        "errors": errors,
        "acknowledged": len(acknowledged),
        "lost": lost,
        "samples": samples,
    }


async def run(options: Options, report: Report) -> None:
    found = {}
    for kind in kinds(options):
        found[kind] = await measure(kind, options, report)
        report.add(kind, found[kind])
    most, puts = found["raftkv"]["rss_mb_max"], found["raftkv"]["acknowledged"]
    if "etcd" in found:
        report.add("ratio", round(most / found["etcd"]["rss_mb_max"], 2))
    report.goal(f"at most 100 MB per node after {puts} puts: {most}", most <= 100 and puts == options.puts)
