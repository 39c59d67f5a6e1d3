"""How long a caller beyond a limit waits for its refusal, while 100 callers of the SDK put as fast as they may.

Each limit gets its own cluster. One more caller puts every 10 ms without retrying, and times its refusals. It
alternates between the SDK's stream and unary calls, as etcd's clients make them. `overload` times the refusals of a
cluster that has far more callers than it can serve.

    rate       the address exceeds --client-requests-per-s
    inflight   the node has reached --inflight-requests-max
    quota      the prefix is full
"""

from __future__ import annotations

import asyncio
import math
import time

from bench.kit.clusters import make_cluster
from bench.kit.load import put_rate, turns_until
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv import AsyncClient, Overloaded, QuotaExceeded, Retry

NODE_ARGUMENTS = {"rate": ["--client-requests-per-s=2000"], "inflight": ["--inflight-requests-max=20"], "quota": []}
GOAL_MS = 50
OPTIONS = [
    Option("--seconds", 15.0, "length of the run for each limit", quick=0.1),
    Option("--callers", 100, "number of callers that keep the cluster busy", quick=30),
    Option("--limits", list(NODE_ARGUMENTS), "what to measure", quick=["quota"], choices=list(NODE_ARGUMENTS)),
]


async def time_refusals(limit: str, options: Options) -> dict[str, list[float]]:
    """Return the latencies of the refusals in milliseconds, by the way of calling."""
    async with make_cluster("raftkv", options, NODE_ARGUMENTS[limit]) as cluster:
        leader = [cluster.endpoint(await cluster.wait_leader())]
        async with (
            AsyncClient(leader, timeout=None) as busy_client,
            AsyncClient(leader, retry=Retry(attempts_max=1)) as client,
            asyncio.TaskGroup() as group,
        ):
            await client.put("full/a", "")
            if limit == "quota":
                await client.quotas.set("full/", max_keys=1)
            callers = group.create_task(put_rate(busy_client, b"load/", 128, options.callers, math.inf))
            clients = {"stream": client, "unary": client.with_options(retry=None)}
            latencies_ms: dict[str, list[float]] = {way: [] for way in clients}
            for _ in turns_until(time.monotonic() + options.seconds):
                for way, timed_client in clients.items():
                    await asyncio.sleep(0.01)
                    sent_at = time.monotonic()
                    try:
                        await timed_client.put("full/b", "")
                    except (Overloaded, QuotaExceeded):
                        latencies_ms[way].append((time.monotonic() - sent_at) * 1000)
            callers.cancel()
    return latencies_ms


async def run(options: Options, report: Report) -> None:
    for limit in options.limits:
        for way, latencies_ms in (await time_refusals(limit, options)).items():
            figures = summary(latencies_ms)
            report.add(f"{limit}_{way}", figures)
            report.goal(f"{limit}, {way}: 99 % within {GOAL_MS} ms", 0 < figures["p99"] <= GOAL_MS)
