"""How membership changes of a cluster with much data disturb its clients.

    replace     the data directory of a follower is deleted; the member gets the data again, until it votes
    add         a sixth node joins with --join, as a learner
    promote     the new node catches up, and the cluster makes it a voter
    remove      the new node is removed, and its process ends

Writers put at a steady rate, which leaves the machine idle for some of the time. The latency of their puts is compared
with that of the undisturbed time just before, so other work on the machine affects both alike. The gap is the longest
time in which no writer got an acknowledgement. At the end, every acknowledged write is read back.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench.kit.clusters import NEW_NODE, make_cluster, new_node, votes, wait_member
from bench.kit.load import fill, steady_load, steady_options
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, median_ratio, summary
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import Load

RATIO_GOAL = 2.0
"""While a member is replaced, the 99th percentile of latency may be this many times that of undisturbed time."""
GAP_GOAL_MS = 100
CALM_REPLACE, CALM_GROW = "calm before replace", "calm before grow"
OPTIONS = [
    nodes(quick=3),
    *steady_options(pause_ms=20.0),
    Option("--keys", 1_000_000, "number of keys before the first change", quick=200),
    Option("--value-bytes", 100, "length of a value"),
    Option("--times", 3, "how often each change is made", quick=1),
    Option("--calm-s", 10.0, "how long the undisturbed latency is measured", quick=0.1),
    Option("--settle-s", 3.0, "pause before this measurement", quick=0.0),
    Option("--limit-s", 300.0, "longest time that a change may take"),
    Option("--logs", None, "save the nodes' logs and the time of each put in DIR", type=Path, metavar="DIR"),
]


class LoadWindows:
    """Measures what the writers notice during each change."""

    def __init__(self, load: Load, report: Report) -> None:
        self.windows: dict[str, list[dict[str, float]]] = {}  # by the change that was made in them
        self._load = load
        self._report = report

    @contextlib.contextmanager
    def during(self, change: str) -> Iterator[None]:
        """Measure while the block runs."""
        since = time.monotonic()
        yield
        until = time.monotonic()
        # A put belongs to the window in which it was sent: if the change stalls it, it may return only afterwards.
        latency_ms = summary([(done - sent) * 1000 for sent, done in self._load.writes if since <= sent < until])
        gap_ms = round(self._load.longest_gap(since, until).length_ms, 1)
        window = {"seconds": round(until - since, 2), **latency_ms, "gap_ms": gap_ms}
        self.windows.setdefault(change, []).append(window)
        self._report.line(f"{change}: {window}")


async def replace(cluster: AsyncLocalCluster, client: AsyncClient, windows: LoadWindows, options: Options) -> None:
    """Delete the data directory of a follower, restart it, and have the cluster accept its new disk."""
    name = (await cluster.resolve("followers"))[0]
    await cluster.kill(name)
    await asyncio.to_thread(shutil.rmtree, cluster.layout.data(name))  # in a thread, so that the writers continue
    with windows.during("replace"):
        await cluster.restart(name, wait=False)
        await wait_member(client, name, lambda member: member.standing, options.limit_s)
        await client.cluster.replace(name)
        await wait_member(client, name, votes, options.limit_s)


async def grow(cluster: AsyncLocalCluster, client: AsyncClient, windows: LoadWindows, options: Options) -> None:
    """Add a sixth node, wait until it is a voter, and remove it."""
    async with new_node(cluster) as process:
        with windows.during("add"):
            process.start()
            await wait_member(client, NEW_NODE, lambda member: True, options.limit_s)
        with windows.during("promote"):
            await wait_member(client, NEW_NODE, votes, options.limit_s)
            await asyncio.sleep(options.scaled(1.0))  # the node votes now, and this may disturb the writers, too
        with windows.during("remove"):
            await client.cluster.remove(NEW_NODE)
            await asyncio.sleep(options.scaled(2.0))


def save_logs(cluster: AsyncLocalCluster, load: Load, directory: Path) -> None:
    """Save what can explain slow puts: the nodes' logs, and for each put when it was sent and how long it took."""
    directory.mkdir(parents=True, exist_ok=True)
    for name in cluster.names:
        shutil.copy(cluster.log(name), directory / f"{name}.log")
    offset = time.time() - time.monotonic()
    lines = (f"{sent + offset:.3f} {(done - sent) * 1000:.1f}\n" for sent, done in load.writes)
    (directory / "puts.txt").write_text("".join(lines))


def compare(found: list[dict[str, float]], calm: list[dict[str, float]]) -> dict[str, float]:
    """The medians over the windows of one change, its p99 relative to the calm before, and the longest gap."""
    medians = {key: round(statistics.median(each[key] for each in found), 2) for key in ("seconds", "p50", "p99")}
    ratio = median_ratio([each["p99"] for each in found], [each["p99"] for each in calm])
    return {**medians, "ratio": round(ratio, 2), "gap_ms": max(each["gap_ms"] for each in found)}


async def run(options: Options, report: Report) -> None:
    found: dict[str, Any] = {}
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints) as client:
        began = time.monotonic()
        await fill(client, options)
        report.add("fill_s", round(time.monotonic() - began, 1))
        async with steady_load(cluster, options, found) as load:
            windows = LoadWindows(load, report)
            try:
                for change, calm in ((replace, CALM_REPLACE), (grow, CALM_GROW)):
                    for _ in range(options.times):
                        await asyncio.sleep(options.settle_s)
                        with windows.during(calm):
                            await asyncio.sleep(options.calm_s)
                        await change(cluster, client, windows, options)
            finally:
                if options.logs:
                    save_logs(cluster, load, options.logs)
    report.add("raftkv", found)
    report.content["windows"], rows = windows.windows, {}
    for what, each in windows.windows.items():
        rows[what] = compare(each, windows.windows[CALM_REPLACE if what.endswith("replace") else CALM_GROW])
        report.add(what, rows[what])
    ratio = rows["replace"]["ratio"]
    report.goal(
        f"p99 within {RATIO_GOAL:g} times the undisturbed one while a member is replaced: {ratio}", ratio <= RATIO_GOAL
    )
    for what in ("add", "promote", "remove"):
        gap = rows[what]["gap_ms"]
        report.goal(f"{what}: no gap above {GAP_GOAL_MS} ms: {gap}", gap <= GAP_GOAL_MS)
    report.goal("no error for a caller", not found["errors"])
    report.goal("no acknowledged write lost", found["lost"] == 0)
