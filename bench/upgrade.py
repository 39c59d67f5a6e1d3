"""How long a cluster accepts no writes while its nodes are upgraded or restarted, one by one.

    python -m bench upgrade                         a rolling upgrade to the installed code, five times
                            --from 0.1.0            from this released version, each time in a new cluster
                            --mode restart          restart the nodes in the order of their names, whichever leads

The gap is the longest time in which no writer got an acknowledgement while one node was replaced. The load is that of
`failover`. At the end, every acknowledged write is read back.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from bench.kit.clusters import make_cluster
from bench.kit.load import steady_load, steady_options
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv.local import UpgradeStep
from raftkv.local.load import Load
from raftkv.local.supervisor import NODE_COMMAND
from tests.support.released import RELEASED, unpack

GOAL_MS = 200
AFTERMATH_S = 0.5  # a gap that begins within this time after the last node's start still counts
OPTIONS = [
    *steady_options(pause_ms=5.0),
    Option("--mode", "upgrade", "how the nodes are replaced", choices=["upgrade", "restart"]),
    Option("--times", 5, "how often all nodes are replaced", quick=1),
    Option("--from", None, "start the nodes with this released version", dest="version", choices=RELEASED),
]


class Gaps:
    """Adds the longest gap of each step to `gap_ms`, by what happened in the step."""

    def __init__(self, load: Load, report: Report, gap_ms: dict[str, list[float]]) -> None:
        self._gap_ms = gap_ms
        self._load = load
        self._report = report
        self._since = time.monotonic()

    def end_step(self, what: str, node: str) -> None:
        """End a step, and begin the next."""
        until = time.monotonic()
        gap = self._load.longest_gap(self._since, until)
        self._gap_ms.setdefault(what, []).append(gap.length_ms)
        self._report.line(
            f"{what:>18} {node}: {gap.length_ms:7.1f} ms, after {1000 * (gap.start - self._since):7.0f} ms"
        )
        self._since = until

    def end_upgrade_step(self, step: UpgradeStep) -> None:
        """A step of `AsyncLocalCluster.upgrade` has ended."""
        self.end_step("leader hands over" if step.event == "handed_over" else step.event, step.node)


async def measure(
    options: Options, report: Report, command: Sequence[str], times: int, gap_ms: dict[str, list[float]]
) -> dict[str, Any]:
    """Start a cluster with this command, and replace all its nodes this many times."""
    figures: dict[str, Any] = {}
    async with (
        make_cluster("raftkv", options, command=command) as cluster,
        steady_load(cluster, options, figures) as load,
    ):
        gaps = Gaps(load, report, gap_ms)
        for _ in range(times):
            await asyncio.sleep(options.scaled(2.0))
            gaps.end_step("calm", "  ")
            if options.mode == "upgrade":
                await cluster.upgrade(NODE_COMMAND, report=gaps.end_upgrade_step)
            else:
                for name in cluster.names:
                    leads = await cluster.wait_leader() == name
                    await cluster.restart(name, command=NODE_COMMAND)
                    gaps.end_step("leader restarts" if leads else "follower restarts", name)
            await asyncio.sleep(AFTERMATH_S)
            gaps.end_step("afterwards", "  ")
    return figures


async def run(options: Options, report: Report) -> None:
    gap_ms: dict[str, list[float]] = {}
    if options.version is None:
        clusters = [await measure(options, report, NODE_COMMAND, options.times, gap_ms)]
    else:
        # Once all nodes run the new code, they may write data that the old code cannot read. So each upgrade needs a
        # new cluster.
        with tempfile.TemporaryDirectory(prefix="raftkv-old-") as directory:
            old = unpack(options.version, Path(directory)).command
            clusters = [await measure(options, report, old, 1, gap_ms) for _ in range(options.times)]
    longest = round(max(max(found) for what, found in gap_ms.items() if what != "calm"), 1)
    report.add("raftkv", {"gap_ms": {what: summary(found) for what, found in gap_ms.items()}, "gap_max_ms": longest})
    report.add("clusters", clusters)
    report.goal(f"no gap above {GOAL_MS} ms: {longest}", longest <= GOAL_MS)
    report.goal("no error for a caller", not any(each["errors"] for each in clusters))
    report.goal("no acknowledged write lost", not any(each["lost"] for each in clusters))
