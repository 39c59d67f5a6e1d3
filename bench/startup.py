"""How long a new cluster of five nodes takes from the start of its processes to the first acknowledged write."""

from __future__ import annotations

import time

from bench.kit.clusters import kinds, make_cluster
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv import AsyncClient

OPTIONS = [Option("--times", 5, "number of starts of each cluster", quick=1)]


async def run(options: Options, report: Report) -> None:
    first_write_s: dict[str, list[float]] = {kind: [] for kind in kinds(options)}
    lost = 0
    for number in range(options.times):
        for kind, durations in first_write_s.items():
            before = time.monotonic()
            async with make_cluster(kind, options) as cluster:
                healthy = time.monotonic() - before
                async with AsyncClient(cluster.endpoints, timeout=20.0) as client:
                    put = await client.put("first", "write")
                    durations.append(time.monotonic() - before)
                    item = await client.get("first")
                    lost += item is None or item.mod_revision != put.revision
            report.line(
                f"{number + 1} {kind:>6}: healthy after {healthy:.2f} s, first write after {durations[-1]:.2f} s"
            )
    for kind, durations in first_write_s.items():
        report.add(kind, {"first_write_s": summary(durations)})
    report.add("lost", lost)
    ours = summary(first_write_s["raftkv"])
    if "etcd" in first_write_s:
        report.add("ratio_p50", round(ours["p50"] / summary(first_write_s["etcd"])["p50"], 2))
    report.goal(f"five nodes up and first write done in at most 3 s: {ours['max']} at worst", ours["max"] <= 3)
