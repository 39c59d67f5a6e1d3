"""How much processor time the nodes of an idle cluster use, compared with etcd's at the same time."""

from __future__ import annotations

import asyncio

from bench.kit.clusters import (
    cpu_s,
    rss_mb,
    side_by_side,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient
from raftkv import AsyncClient

SETTLE_S = 3.0
OPTIONS = [Option("--seconds", 30.0, "how long to measure", quick=0.2)]


async def run(options: Options, report: Report) -> None:
    async with side_by_side(options) as clusters:
        for cluster in clusters.values():
            async with AsyncClient(cluster.endpoints) as client:
                await client.put("idle", "")
        await asyncio.sleep(options.scaled(SETTLE_S))
        before = {kind: cpu_s(cluster) for kind, cluster in clusters.items()}
        await asyncio.sleep(options.seconds)
        shares = {kind: (cpu_s(cluster) - before[kind]) / options.seconds for kind, cluster in clusters.items()}
        for kind, share in shares.items():
            report.add(kind, {"share_of_a_core": round(share, 3), "rss_mb": rss_mb(clusters[kind])})
    if "etcd" in shares:
        ratio = quotient(shares["raftkv"], shares["etcd"])
        report.goal(f"at most etcd's processor time: {ratio:.2f}", ratio <= 1)
