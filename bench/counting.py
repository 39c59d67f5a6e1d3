"""How long other callers wait while the leader counts a million keys."""

from __future__ import annotations

import asyncio
import time

from bench.kit.clusters import make_cluster
from bench.kit.load import fill, turns_until
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv import AsyncClient
from raftkv.local.load import Load

OPTIONS = [
    Option("--keys", 1_000_000, "number of keys to count", quick=500),
    Option("--value-bytes", 16, "size of a value"),
    Option("--seconds", 10.0, "length of each phase", quick=0.1),
]


async def run(options: Options, report: Report) -> None:
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=60) as client:
        await fill(client, options)
        await asyncio.sleep(options.seconds)  # LevelDB is still merging tables
        lost = 0
        for phase in ("calm", "counting"):
            count_s = []
            async with Load(client, prefix=f"{phase}/", readers=0) as load:
                end = time.monotonic() + options.seconds
                for began in turns_until(end) if phase == "counting" else ():
                    lost += options.keys - (await client.range("members/", prefix=True, count_only=True)).count
                    count_s.append(time.monotonic() - began)
                await asyncio.sleep(end - time.monotonic())
            lost += len((await load.verify(client)).lost)
            put_ms = summary([(done - sent) * 1000 for sent, done in load.writes])
            report.add(phase, {"put_ms": put_ms, "count_s": summary(count_s)})
        report.add("lost", lost)
