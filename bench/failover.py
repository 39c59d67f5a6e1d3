"""How long a cluster accepts no writes after its leader has failed.

    python -m bench failover --mode kill            SIGKILL
                             --mode stop            SIGSTOP: the process is paused, and its connections stay open
                             --mode cut             the leader is cut off from the other nodes, but not from clients
                             --mode term            SIGTERM: a planned stop, so leadership is handed over
                             --mode rejoin          a killed follower restarts, which should not disturb the leader

The gap is the longest time around the event in which no writer got an acknowledgement. Several clients of the SDK keep
writing, each with the endpoints of all nodes. At the end, every acknowledged write is read back.

With `--idle-s`, the writers pause for that long before each event and go on at its moment, from which the gap counts.

Writes have a short deadline, because one that etcd's failed leader has taken cannot be retried. With a long deadline,
the gap would be that deadline, not the time of etcd's failover.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from bench.kit.clusters import (
    kinds,
    make_cluster,
)
from bench.kit.load import (
    steady_load,
    steady_options,
)
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, summary
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import Gap, Load
from tests.support.proxies import PeerProxies, proxied_cluster

GOALS_MS = {"kill": (45, 150), "stop": (250, 600), "cut": (250, 600), "term": (None, 100), "rejoin": (None, None)}
"""The median and the 99th percentile of the gaps may be at most this long."""
TUNED_ETCD = "tuned etcd"
ETCD_TUNING = ("--heartbeat-interval", "50", "--election-timeout", "250")
"""raftkv's heartbeat interval, and the shortest election timeout that etcd allows with it."""
AFTERMATH_S = 0.5
"""A gap that begins within this time after the event still belongs to it."""
OPTIONS = [
    nodes(quick=3),
    *steady_options(pause_ms=5.0),
    Option("--mode", "kill", "what happens to the leader", choices=list(GOALS_MS)),
    Option("--times", 15, "number of events on each cluster", quick=1),
    Option("--deadline-s", 0.3, "deadline of each write"),
    Option("--settle-s", 0.7, "undisturbed time before each event", quick=0.1),
    Option("--idle-s", 0.0, "time without any request, directly before each event"),
    Option("--limit-s", 400.0, "start no event after this time, on each cluster"),
]


async def measure(name: str, options: Options, report: Report) -> dict[str, object]:
    """Let the event happen again and again on one cluster."""
    kind, tuning = ("etcd", ETCD_TUNING) if name == TUNED_ETCD else (name, ())
    gaps_ms: list[float] = []
    calm_ms: list[float] = []  # the longest gap before each event, for comparison
    deadline, figures, proxies = time.monotonic() + options.limit_s, {}, None
    async with contextlib.AsyncExitStack() as stack:
        if options.mode == "cut":
            arguments = options.node_argument if kind == "raftkv" else tuning
            cluster, proxies = await stack.enter_async_context(proxied_cluster(kind, options.nodes, arguments))
        else:
            cluster = await stack.enter_async_context(make_cluster(kind, options, tuning))
        async with steady_load(cluster, options, figures, timeout=options.deadline_s) as load:
            for number in range(options.times):
                if time.monotonic() > deadline:
                    report.line(f"{name}: stopped after {number} of {options.times} events: the time limit is reached")
                    break
                calm_since = time.monotonic()
                await asyncio.sleep(options.settle_s)
                calm_ms.append(load.longest_gap(calm_since, time.monotonic()).length_ms)
                gaps_ms.append((await disturb(options.mode, options.idle_s, cluster, proxies, load)).length_ms)
                report.line(f"{name} {number + 1:3d}: {gaps_ms[-1]:8.1f} ms")
    each_ms = [round(gap, 1) for gap in gaps_ms]
    return {"gap_ms": summary(gaps_ms), "calm_gap_ms": summary(calm_ms), "gaps_ms": each_ms, **figures}


async def disturb(mode: str, idle_s: float, cluster: AsyncLocalCluster, proxies: PeerProxies | None, load: Load) -> Gap:
    """Let the event of this mode happen, and repair the cluster afterwards. Returns the longest gap."""
    if mode == "rejoin":
        follower = (await cluster.resolve("followers"))[0]
        await cluster.kill(follower)
        await asyncio.sleep(1.0)
        since = await idle(load, idle_s)
        await cluster.restart(follower)
        await asyncio.sleep(AFTERMATH_S)
        return longest_gap(load, since, idle_s)
    leader = await cluster.wait_leader()
    since = await idle(load, idle_s)
    if mode == "kill":
        cluster.process(leader).kill()
    elif mode == "cut":
        proxies.cut(leader)
    else:
        await (cluster.pause if mode == "stop" else cluster.stop)(leader)
    await cluster.wait_leader(other_than=leader, timeout_s=30)
    await load.wait_writes(30, timeout_s=30)
    await asyncio.sleep(AFTERMATH_S)
    gap = longest_gap(load, since, idle_s)
    if mode in ("kill", "term"):
        await cluster.restart(leader)
    else:
        proxies.heal() if mode == "cut" else await cluster.resume(leader)
        await cluster.wait_healthy()
    return gap


async def idle(load: Load, idle_s: float) -> float:
    """Pause the writers for `idle_s`. Returns the time at which they go on."""
    if idle_s:
        load.pause_writers()
        await asyncio.sleep(idle_s)
        load.resume_writers()
    return time.monotonic()


def longest_gap(load: Load, since: float, idle_s: float) -> Gap:
    """The longest gap from `since` until now, without the pause of the writers."""
    if not idle_s:
        return load.longest_gap(since, time.monotonic())
    first_at = min((at for _, at in load.writes if at > since), default=time.monotonic())
    return max(Gap(since, first_at), load.longest_gap(first_at, time.monotonic()), key=lambda gap: gap.length_ms)


async def run(options: Options, report: Report) -> None:
    results = {}
    installed = kinds(options)
    for kind in [*installed, TUNED_ETCD] if "etcd" in installed else installed:
        results[kind] = await measure(kind, options, report)
        report.add(kind, results[kind])
    ours = results["raftkv"]["gap_ms"]
    if "etcd" in results:
        ratio = round(ours["p50"] / max(0.01, results["etcd"]["gap_ms"]["p50"]), 3)
        report.add("ratio_p50", ratio)
    for name, goal in zip(("p50", "p99"), GOALS_MS[options.mode], strict=True):
        if goal is not None:
            report.goal(f"{name} of the gap at most {goal} ms: {ours[name]}", ours[name] <= goal)
    if options.mode == "rejoin":
        calm = results["raftkv"]["calm_gap_ms"]["max"]
        reached = ours["p99"] <= max(50, 2 * calm)
        report.goal(f"no gap: {ours['p99']} ms while a node rejoins, at most {calm} ms without events", reached)
    report.goal("no acknowledged write lost", results["raftkv"]["lost"] == 0)
