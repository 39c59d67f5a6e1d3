"""What mutual TLS and metrics cost 100 callers of the SDK in puts a second.

Three clusters run all the time, and short rounds alternate, so other work on the machine affects them alike.

    plain        as by default; in each round one of its nodes is scraped
    tls          the same with mutual TLS on all ports
    unmeasured   never scraped, and its histograms do nothing; only the plain counters remain
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import statistics
import sys
import time

from common import Report, make_parser

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

UNMEASURED = """
from raftkv.__main__ import main
from raftkv.server.measures import Histogram
Histogram.observe = id  # takes one argument, at the least cost
main()
"""
WAYS = {"unmeasured": {"command": (sys.executable, "-c", UNMEASURED, "node")}, "plain": {}, "tls": {"tls": True}}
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
    parser.add_argument("--rounds", type=int, default=20, help="rounds with each cluster")
    parser.add_argument("--seconds", type=float, default=1.0, help="length of a round")
    options = parser.parse_args()
    report = Report("overheads", options)
    rates: dict[str, list[float]] = {way: [] for way in WAYS}
    async with contextlib.AsyncExitStack() as stack:
        running = []
        for way, settings in WAYS.items():
            cluster = AsyncLocalCluster(options.nodes, arguments=options.node_argument, **settings)
            await stack.enter_async_context(cluster)
            client = await stack.enter_async_context(AsyncClient(cluster.endpoints, tls=cluster.tls, timeout=30))
            await put_for(client, 0.5)
            running.append((way, cluster, client))
        for number, order in zip(range(options.rounds), itertools.cycle(itertools.permutations(running))):
            for way, cluster, client in order:
                began = time.monotonic()
                puts = asyncio.gather(*(put_for(client, options.seconds) for _ in range(options.callers)))
                if way != "unmeasured":
                    await scrape(cluster, cluster.endpoints[number % options.nodes])
                rates[way].append(sum(await puts) / (time.monotonic() - began))
    report.add("puts_per_s", rates)
    report.line(", ".join(f"{way}: {statistics.median(each):.0f} puts/s" for way, each in rates.items()))
    for text, way, without, most in GOALS:
        costs = [1 - rate / other for rate, other in zip(rates[way], rates[without], strict=True)]
        cost, error = statistics.median(costs), statistics.stdev(costs) / len(costs) ** 0.5
        report.goal(f"{text} at most {most:.0%} of the puts: {cost:.1%}, give or take {error:.1%}", cost <= most)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
