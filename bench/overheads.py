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
import time

from common import Report, make_parser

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
NUMBERS = itertools.count()


async def scrape(cluster: AsyncLocalCluster, endpoint: str) -> None:
    """Read the metrics of one node."""
    context = cluster.tls.secured().context if cluster.tls else None
    reader, writer = await asyncio.open_connection(*endpoint.split(":"), ssl=context)
    writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
    assert b"etcd_server_has_leader" in await reader.read()
    writer.close()


async def put_for(client: AsyncClient, seconds: float) -> int:
    """One caller; returns how many puts it has made."""
    count, until = 0, time.monotonic() + seconds
    while time.monotonic() < until:
        await client.put(b"load/%09d" % next(NUMBERS), bytes(256))
        count += 1
    return count


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--callers", type=int, default=100, help="number of concurrent callers")
    parser.add_argument("--rounds", type=int, default=150, help="rounds of each way")
    parser.add_argument("--seconds", type=float, default=0.2, help="length of a round")
    options = parser.parse_args()
    report = Report("overheads", options)
    rates: dict[str, list[float]] = {way: [] for way in WAYS}
    async with contextlib.AsyncExitStack() as stack:
        running, command = {}, (sys.executable, "-c", SWITCHABLE_NODE, "node")
        for tls in (False, True):
            cluster = AsyncLocalCluster(options.nodes, arguments=options.node_argument, command=command, tls=tls)
            await stack.enter_async_context(cluster)
            client = await stack.enter_async_context(AsyncClient(cluster.endpoints, tls=cluster.tls, timeout=30))
            await put_for(client, 0.5)
            running[tls] = cluster, client
        rounds_per_scrape = max(1, round(SCRAPE_EVERY_S / options.seconds / options.nodes))
        for number, order in zip(range(options.rounds), itertools.cycle(itertools.permutations(WAYS))):
            for way in order:
                cluster, client = running[way == "tls"]
                for name in cluster.names:
                    os.kill(cluster.process(name).pid, signal.SIGUSR2 if way == "unmeasured" else signal.SIGUSR1)
                began = time.monotonic()
                puts = asyncio.gather(*(put_for(client, options.seconds) for _ in range(options.callers)))
                if way != "unmeasured" and number % rounds_per_scrape == 0:
                    await scrape(cluster, cluster.endpoints[number // rounds_per_scrape % options.nodes])
                rates[way].append(sum(await puts) / (time.monotonic() - began))
    report.add("puts_per_s", rates)
    report.line(", ".join(f"{way}: {statistics.median(each):.0f} puts/s" for way, each in rates.items()))
    for text, way, without, most in GOALS:
        usual = statistics.mean(rates[without])
        costs = [(other - rate) / usual for rate, other in zip(rates[way], rates[without], strict=True)]
        cost, error = statistics.mean(costs), statistics.stdev(costs) / len(costs) ** 0.5
        report.goal(f"{text} at most {most:.0%} of the puts: {cost:.1%}, give or take {error:.1%}", cost <= most)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
