"""What mutual TLS and metrics cost 100 callers of the SDK in puts a second.

Many short rounds alternate, so other work on the machine affects all ways alike.

    plain        as by default, and each node is scraped every 5 s, as in cluster/observe
    unmeasured   the same cluster, not scraped, with histograms that do nothing; only the plain counters remain
    tls          as plain, on a cluster with mutual TLS on all ports
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import statistics
import sys

from bench.kit.clusters import make_cluster
from bench.kit.load import CALLERS, put_rate
from bench.kit.options import Option, Options
from bench.kit.report import Report, paired_cost
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

SWITCHABLE_NODE = """
import signal
from raftkv.__main__ import main
from raftkv.server.observe.measures import Histogram
ways = {signal.SIGUSR1: Histogram.observe, signal.SIGUSR2: id}  # `id` takes one argument, at the least cost
for number in ways:
    signal.signal(number, lambda number, _: setattr(Histogram, "observe", ways[number]))
main()
"""
WAYS = ("unmeasured", "plain", "tls")
SCRAPE_EVERY_S = 5
GOALS = (("metrics cost", "plain", "unmeasured", 0.02), ("mutual TLS costs", "tls", "plain", 0.15))
OPTIONS = [
    CALLERS,
    Option("--rounds", 150, "rounds of each way", quick=2),
    Option("--seconds", 0.2, "length of a round", quick=0.05),
]


async def scrape(cluster: AsyncLocalCluster, endpoint: str) -> None:
    """Read the metrics of one node."""
    context = cluster.tls.secured().context if cluster.tls else None
    reader, writer = await asyncio.open_connection(*endpoint.split(":"), ssl=context)
    writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
    assert b"etcd_server_has_leader" in await reader.read()
    writer.close()


async def run(options: Options, report: Report) -> None:
    rates: dict[str, list[float]] = {way: [] for way in WAYS}
    async with contextlib.AsyncExitStack() as stack:
        running, command = {}, (sys.executable, "-c", SWITCHABLE_NODE, "node")
        for tls in (False, True):
            cluster = await stack.enter_async_context(make_cluster("raftkv", options, command=command, tls=tls))
            client = await stack.enter_async_context(AsyncClient(cluster.endpoints, tls=cluster.tls, timeout=30))
            await put_rate(client, b"load/", 256, 1, options.scaled(0.5))
            running[tls] = cluster, client
        rounds_per_scrape = max(1, round(SCRAPE_EVERY_S / options.seconds / options.nodes))
        for number, order in zip(range(options.rounds), itertools.cycle(itertools.permutations(WAYS))):
            for way in order:
                cluster, client = running[way == "tls"]
                for name in cluster.names:
                    os.kill(cluster.process(name).pid, signal.SIGUSR2 if way == "unmeasured" else signal.SIGUSR1)
                rate = asyncio.create_task(put_rate(client, b"load/", 256, options.callers, options.seconds))
                if way != "unmeasured" and number % rounds_per_scrape == 0:
                    await scrape(cluster, cluster.endpoints[number // rounds_per_scrape % options.nodes])
                rates[way].append(await rate)
    report.add("puts_per_s", rates)
    report.line(", ".join(f"{way}: {statistics.median(each):.0f} puts/s" for way, each in rates.items()))
    for text, way, without, most in GOALS:
        cost, error = paired_cost(rates[way], rates[without])
        report.goal(f"{text} at most {most:.0%} of the puts: {cost:.1%}, give or take {error:.1%}", cost <= most)
