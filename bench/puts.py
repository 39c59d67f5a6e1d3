"""How many puts per second a client of etcd gets from raftkv and from etcd: aetcd, with 100 concurrent callers."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import AsyncIterator
from functools import partial

import aetcd

from bench.kit.clusters import (
    aetcd_client,
    rss_mb,
    side_by_side,
)
from bench.kit.load import (
    CALLERS,
    PutCall,
    PutRounds,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient
from raftkv.local import AsyncLocalCluster

OPTIONS = [
    CALLERS,
    Option("--rounds", 3, "rounds on each cluster", quick=1),
    Option("--seconds", 5.0, "length of a round", quick=0.1),
    Option("--value-bytes", 128, "length of a value"),
    Option("--to", "leader", "nodes that get the puts", choices=["leader", "followers", "all"]),
]


@contextlib.asynccontextmanager
async def connect(to: str, cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[list[PutCall]]:
    async def put(client: aetcd.Client, key: bytes, value: bytes) -> int:
        return (await client.put(key, value)).header.revision

    names = [name for name in cluster.names if to == "all" or (name == leader) == (to == "leader")]
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(aetcd_client(cluster.endpoint(name))) for name in names]
        for client in clients:  # connect now, so that the first put is not slower than the others
            await client.get(b"warm")
        yield [partial(put, client) for client in clients]


async def run(options: Options, report: Report) -> None:
    async with side_by_side(options) as clusters:
        callers = {
            kind: PutRounds(cluster, options, "puts/", partial(connect, options.to), aetcd.ClientError)
            for kind, cluster in clusters.items()
        }
        for each in callers.values():
            await each.round(options.scaled(1.0), count=False)
        for number in range(options.rounds):
            for kind, each in callers.items():
                report.line(f"round {number + 1} {kind:>6}: {await each.round(options.seconds):8.0f} puts/s")
        for kind, each in callers.items():
            report.add(kind, {**await each.figures(), "rss_mb": rss_mb(clusters[kind])})
    if "etcd" in callers:
        ratio = quotient(statistics.median(callers["raftkv"].rates), statistics.median(callers["etcd"].rates))
        report.add("ratio", round(ratio, 3))
        report.goal(f"at least 0.45 of etcd's puts: {ratio:.2f}", ratio >= 0.45)
