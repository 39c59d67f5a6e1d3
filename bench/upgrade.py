"""How long a cluster accepts no writes while its nodes are upgraded or restarted, one by one.

    python bench/upgrade.py                         a rolling upgrade to the installed code, five times
                            --from bc06375          from this commit of the repository, each time in a new cluster
                            --mode restart          restart the nodes in the order of their names, whichever leads

The gap is the longest time in which no writer got an acknowledgement while one node was replaced. The load is that of
failover.py. At the end, every acknowledged write is read back.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from common import Report, make_parser, summary

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster, UpgradeStep
from raftkv.local.load import Load
from raftkv.local.supervisor import NODE_COMMAND

GOAL_MS = 200
AFTERMATH_S = 0.5  # a gap that begins within this time after the last node's start still counts


class Gaps:
    """Adds the longest gap of each step to `gap_ms`, by what happened in the step."""

    def __init__(self, load: Load, report: Report, gap_ms: dict[str, list[float]]) -> None:
        self._gap_ms = gap_ms
        self._load = load
        self._report = report
        self._since = time.monotonic()

    def end_step(self, what: str, node: str) -> None:
        """A step has ended, which began with the last call of this method or `begin`."""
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

    def begin(self) -> None:
        """Begin the first step."""
        self._since = time.monotonic()


async def upgrade(cluster: AsyncLocalCluster, gaps: Gaps, command: Sequence[str]) -> None:
    """Upgrade all nodes, like `raftkv cluster upgrade`."""
    await cluster.upgrade(command, report=gaps.end_upgrade_step)


async def restart(cluster: AsyncLocalCluster, gaps: Gaps, command: Sequence[str]) -> None:
    """Restart each node in the order of their names, whichever leads."""
    for name in cluster.names:
        leads = await cluster.wait_leader() == name
        await cluster.restart(name, command=command)
        gaps.end_step("leader restarts" if leads else "follower restarts", name)


MODES = {"upgrade": upgrade, "restart": restart}


def old_command(commit: str, directory: Path) -> Sequence[str]:
    """The command that runs a node with the code of this commit, which is unpacked into `directory`."""
    root = Path(__file__).parents[1]
    archive = subprocess.run(["git", "archive", commit, "raftkv"], cwd=root, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "x"], cwd=directory, input=archive.stdout, check=True)
    return ("env", f"PYTHONPATH={directory}", sys.executable, "-P", "-m", "raftkv", "node")


async def measure(
    options: argparse.Namespace, report: Report, command: Sequence[str], times: int, gap_ms: dict[str, list[float]]
) -> dict[str, Any]:
    """Start a cluster with this command, and replace all its nodes this many times."""
    async with (
        AsyncLocalCluster(options.nodes, arguments=options.node_argument, command=command) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        clients = [await stack.enter_async_context(AsyncClient(cluster.endpoints)) for _ in range(options.clients)]
        load = Load(*clients, writers=options.writers, readers=0, pause_s=options.pause_ms / 1000, prefix="bench/")
        async with load:
            await load.wait_writes(200, timeout_s=20)
            gaps = Gaps(load, report, gap_ms)
            for _ in range(times):
                gaps.begin()
                await asyncio.sleep(2.0)
                gaps.end_step("calm", "  ")
                await MODES[options.mode](cluster, gaps, NODE_COMMAND)
                await asyncio.sleep(AFTERMATH_S)
                gaps.end_step("afterwards", "  ")
        verdict = await load.verify(clients[0])
    return {
        "write_latency_ms": summary([(done - sent) * 1000 for sent, done in load.writes]),
        "writes": len(load.writes),
        "errors": dict(load.errors),
        "error_texts": load.error_texts[:5],
        "acknowledged": verdict.acknowledged,
        "found": verdict.found,
        "lost": len(verdict.lost),
        "lost_lines": verdict.lost[:20],
    }


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--mode", choices=list(MODES), default="upgrade", help="how the nodes are replaced")
    parser.add_argument("--times", type=int, default=5, help="how often all nodes are replaced")
    parser.add_argument("--from", dest="commit", metavar="COMMIT", help="start the nodes with the code of this commit")
    parser.add_argument("--writers", type=int, default=10, help="number of concurrent writers")
    parser.add_argument("--clients", type=int, default=5, help="number of clients that the writers share")
    parser.add_argument("--pause-ms", type=float, default=5.0, help="pause between two writes of a writer")
    options = parser.parse_args()
    report = Report(f"rolling {options.mode}", options)
    gap_ms: dict[str, list[float]] = {}
    if options.commit is None:
        clusters = [await measure(options, report, NODE_COMMAND, options.times, gap_ms)]
    else:
        # Once all nodes run the new code, they may write data that the old code cannot read. So each upgrade needs a
        # new cluster.
        with tempfile.TemporaryDirectory(prefix="raftkv-old-") as directory:
            old = old_command(options.commit, Path(directory))
            clusters = [await measure(options, report, old, 1, gap_ms) for _ in range(options.times)]
    longest = round(max(max(found) for what, found in gap_ms.items() if what != "calm"), 1)
    report.add("raftkv", {"gap_ms": {what: summary(found) for what, found in gap_ms.items()}, "gap_max_ms": longest})
    report.add("clusters", clusters)
    for what, found in gap_ms.items():
        report.line(f"{what}: {summary(found)} ms")
    for each in clusters:
        report.line(f"{each['writes']} writes, latency {each['write_latency_ms']} ms")
        report.line(f"errors of callers: {each['errors'] or 'none'}, lost {each['lost']}")
    report.goal(f"no gap above {GOAL_MS} ms: {longest}", longest <= GOAL_MS)
    report.goal("no error for a caller", not any(each["errors"] for each in clusters))
    report.goal("no acknowledged write lost", not any(each["lost"] for each in clusters))
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
