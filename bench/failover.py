"""How long a cluster accepts no writes after its leader has failed.

    python bench/failover.py --mode kill            SIGKILL
                             --mode stop            SIGSTOP: the process is paused, and its connections stay open
                             --mode cut             the leader is cut off from the other nodes, but not from clients
                             --mode term            SIGTERM: a planned stop, so leadership is handed over
                             --mode rejoin          a killed follower restarts, which should not disturb the leader

The gap is the longest time around the event in which no writer got an acknowledgement. Several clients of the SDK keep
writing, each with the endpoints of all nodes. At the end, every acknowledged write is read back.

Writes have a short deadline, because one that etcd's failed leader has taken cannot be retried. With a long deadline,
the gap would be that deadline, not the time of etcd's failover. In the mode `cut`, etcd's gap mostly shows how
long the SDK stays with the old leader.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

from common import Report, kinds, make_cluster, make_parser, summary
from proxies import PeerProxies, proxied_cluster

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import Gap, Load

GOALS_MS = {"kill": (45, 150), "stop": (250, 600), "cut": (250, 600), "term": (None, 100), "rejoin": (None, None)}
"""The median and the 99th percentile of the gaps may be at most this long."""
TUNED_ETCD = "tuned etcd"
ETCD_TUNING = ("--heartbeat-interval", "50", "--election-timeout", "250")
"""raftkv's heartbeat interval, and the shortest election timeout that etcd allows with it."""
AFTERMATH_S = 0.5
"""A gap that begins within this time after the event still belongs to it."""


async def measure(name: str, options: argparse.Namespace, report: Report) -> dict[str, object]:
    """Let the event happen again and again on one cluster."""
    kind, tuning = ("etcd", ETCD_TUNING) if name == TUNED_ETCD else (name, ())
    gaps: list[Gap] = []
    calm_ms: list[float] = []  # the longest gap before each event, for comparison
    deadline = time.monotonic() + options.limit_s
    async with contextlib.AsyncExitStack() as stack:
        if options.mode == "cut":
            arguments = options.node_argument if kind == "raftkv" else tuning
            cluster, proxies = await stack.enter_async_context(proxied_cluster(kind, options.nodes, arguments))
            EVENTS["cut"] = partial(cut, proxies)
        else:
            cluster = await stack.enter_async_context(make_cluster(kind, options, tuning))
        clients = [
            await stack.enter_async_context(AsyncClient(cluster.endpoints, timeout=options.deadline_s))
            for _ in range(options.clients)
        ]
        load = Load(*clients, writers=options.writers, readers=0, pause_s=options.pause_ms / 1000, prefix="bench/")
        async with load:
            await load.wait_writes(200, timeout_s=20)
            for number in range(options.times):
                if time.monotonic() > deadline:
                    report.line(f"{name}: stopped after {number} of {options.times} events: the time limit is reached")
                    break
                calm_since = time.monotonic()
                await asyncio.sleep(options.settle_s)
                calm_ms.append(load.longest_gap(calm_since, time.monotonic()).length_ms)
                gap = await EVENTS[options.mode](cluster, load)
                gaps.append(gap)
                report.line(f"{name} {number + 1:3d}: {gap.length_ms:8.1f} ms")
        verdict = await load.verify(clients[0])
        latencies = [(done - sent) * 1000 for sent, done in load.writes]
    return {
        "gap_ms": summary([gap.length_ms for gap in gaps]),
        "calm_gap_ms": summary(calm_ms),
        "write_latency_ms": summary(latencies),
        "writes": len(load.writes),
        "errors": dict(load.errors),
        "error_texts": load.error_texts[:5],
        "acknowledged": verdict.acknowledged,
        "found": verdict.found,
        "lost": len(verdict.lost),
        "lost_lines": verdict.lost[:20],
        "unknown": verdict.unknown,
        "gaps_ms": [round(gap.length_ms, 1) for gap in gaps],
    }


async def _wait_failover(cluster: AsyncLocalCluster, load: Load, since: float, old_leader: str) -> Gap:
    """Wait until another leader acknowledges writes; returns the longest gap since then."""
    await cluster.wait_leader(other_than=old_leader, timeout_s=30)
    await load.wait_writes(30, timeout_s=30)
    await asyncio.sleep(AFTERMATH_S)
    return load.longest_gap(since, time.monotonic())


async def kill(cluster: AsyncLocalCluster, load: Load) -> Gap:
    """Kill the leader, and restart it afterwards."""
    leader = await cluster.wait_leader()
    since = time.monotonic()
    cluster.process(leader).kill()
    gap = await _wait_failover(cluster, load, since, leader)
    await cluster.restart(leader)
    return gap


async def stop(cluster: AsyncLocalCluster, load: Load) -> Gap:
    """Pause the leader, and let it continue afterwards."""
    leader = await cluster.wait_leader()
    since = time.monotonic()
    await cluster.pause(leader)
    gap = await _wait_failover(cluster, load, since, leader)
    await cluster.resume(leader)
    await cluster.wait_healthy()
    return gap


async def cut(proxies: PeerProxies, cluster: AsyncLocalCluster, load: Load) -> Gap:
    """Cut the leader off from the other nodes, and reconnect it afterwards."""
    leader = await cluster.wait_leader()
    since = time.monotonic()
    proxies.cut(leader)
    gap = await _wait_failover(cluster, load, since, leader)
    proxies.heal()
    await cluster.wait_healthy()
    return gap


async def term(cluster: AsyncLocalCluster, load: Load) -> Gap:
    """Stop the leader in the regular way, and restart it afterwards."""
    leader = await cluster.wait_leader()
    since = time.monotonic()
    await cluster.stop(leader)
    gap = await _wait_failover(cluster, load, since, leader)
    await cluster.restart(leader)
    return gap


async def rejoin(cluster: AsyncLocalCluster, load: Load) -> Gap:
    """Kill a follower, and measure the gap while it restarts."""
    follower = (await cluster.resolve("followers"))[0]
    await cluster.kill(follower)
    await asyncio.sleep(1.0)
    since = time.monotonic()
    await cluster.restart(follower)
    await asyncio.sleep(AFTERMATH_S)
    return load.longest_gap(since, time.monotonic())


EVENTS: dict[str, Callable[[AsyncLocalCluster, Load], Awaitable[Gap]]] = {
    "kill": kill,
    "stop": stop,
    "term": term,
    "rejoin": rejoin,
}


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--mode", choices=[*EVENTS, "cut"], default="kill", help="what happens to the leader")
    parser.add_argument("--times", type=int, default=15, help="number of events on each cluster")
    parser.add_argument("--deadline-s", type=float, default=0.3, help="deadline of each write")
    parser.add_argument("--writers", type=int, default=10, help="number of concurrent writers")
    parser.add_argument("--clients", type=int, default=5, help="number of clients that the writers share")
    parser.add_argument("--pause-ms", type=float, default=5.0, help="pause between two writes of a writer")
    parser.add_argument("--settle-s", type=float, default=0.7, help="undisturbed time before each event")
    parser.add_argument("--limit-s", type=float, default=400.0, help="start no event after this time, on each cluster")
    options = parser.parse_args()
    report = Report(f"failover, {options.mode}", options)
    results = {}
    installed = kinds(options)
    for kind in [*installed, TUNED_ETCD] if "etcd" in installed else installed:
        results[kind] = await measure(kind, options, report)
        report.add(kind, results[kind])
    for kind, figures in results.items():
        report.line(f"{kind}: gap {figures['gap_ms']} ms; without events {figures['calm_gap_ms']} ms")
        report.line(f"{kind}: {figures['writes']} writes, latency {figures['write_latency_ms']} ms")
        report.line(f"{kind}: errors of callers: {figures['errors'] or 'none'}, lost {figures['lost']}")
    ours = results["raftkv"]["gap_ms"]
    if "etcd" in results:
        ratio = round(ours["p50"] / max(0.01, results["etcd"]["gap_ms"]["p50"]), 3)
        report.add("ratio_p50", ratio)
        report.line(f"ratio of the medians, raftkv to etcd: {ratio}")
    for name, goal in zip(("p50", "p99"), GOALS_MS[options.mode], strict=True):
        if goal is not None:
            report.goal(f"{name} of the gap at most {goal} ms: {ours[name]}", ours[name] <= goal)
    if options.mode == "rejoin":
        calm = results["raftkv"]["calm_gap_ms"]["max"]
        reached = ours["p99"] <= max(50, 2 * calm)
        report.goal(f"no gap: {ours['p99']} ms while a node rejoins, at most {calm} ms without events", reached)
    report.goal("no acknowledged write lost", results["raftkv"]["lost"] == 0)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
