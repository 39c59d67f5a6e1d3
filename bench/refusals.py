"""How long a caller beyond a limit waits for its refusal, while 100 callers of the SDK put as fast as they may.

Each limit gets its own cluster. One more caller puts every 10 ms without retrying, and times its refusals. It
alternates between the SDK's stream and unary calls, as etcd's clients make them. `overload.py` times the refusals of a
cluster that has far more callers than it can serve.

    rate       the address exceeds --client-requests-per-s
    inflight   the node has reached --inflight-requests-max
    quota      the prefix is full
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import sys
import time

from common import Report, make_parser, summary

from raftkv import AsyncClient, Overloaded, QuotaExceeded, Retry
from raftkv.local import AsyncLocalCluster

NODE_ARGUMENTS = {"rate": ["--client-requests-per-s=2000"], "inflight": ["--inflight-requests-max=20"], "quota": []}
GOAL_MS = 50
NUMBERS = itertools.count()


async def put_forever(client: AsyncClient) -> None:
    while True:
        await client.put(b"load/%09d" % next(NUMBERS), bytes(128))


async def time_refusals(limit: str, options: argparse.Namespace) -> dict[str, list[float]]:
    """Return the latencies of the refusals in milliseconds, by the way of calling."""
    arguments = [*options.node_argument, *NODE_ARGUMENTS[limit]]
    async with AsyncLocalCluster(options.nodes, arguments=arguments) as cluster:
        leader = [cluster.endpoint(await cluster.wait_leader())]
        async with (
            AsyncClient(leader, timeout=None) as busy_client,
            AsyncClient(leader, retry=Retry(attempts_max=1)) as client,
            asyncio.TaskGroup() as group,
        ):
            await client.put("full/a", "")
            if limit == "quota":
                await client.quotas.set("full/", max_keys=1)
            callers = [group.create_task(put_forever(busy_client)) for _ in range(options.callers)]
            clients = {"stream": client, "unary": client.with_options(retry=None)}
            latencies_ms: dict[str, list[float]] = {way: [] for way in clients}
            deadline = time.monotonic() + options.seconds
            while time.monotonic() < deadline:
                for way, timed_client in clients.items():
                    await asyncio.sleep(0.01)
                    sent_at = time.monotonic()
                    try:
                        await timed_client.put("full/b", "")
                    except (Overloaded, QuotaExceeded):
                        latencies_ms[way].append((time.monotonic() - sent_at) * 1000)
            for caller in callers:
                caller.cancel()
    return latencies_ms


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=15.0, help="length of the run for each limit")
    parser.add_argument("--callers", type=int, default=100, help="number of callers that keep the cluster busy")
    parser.add_argument("--limits", nargs="+", choices=list(NODE_ARGUMENTS), default=list(NODE_ARGUMENTS))
    options = parser.parse_args()
    report = Report("refusals", options)
    for limit in options.limits:
        for way, latencies_ms in (await time_refusals(limit, options)).items():
            figures = summary(latencies_ms)
            report.add(f"{limit}_{way}", figures)
            report.goal(f"{limit}, {way}: 99 % within {GOAL_MS} ms: {figures}", 0 < figures["p99"] <= GOAL_MS)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
